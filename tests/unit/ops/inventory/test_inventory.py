"""Loading an inventory: defaults, derived values, and errors with file, line and a suggestion."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from pydantic import BaseModel, ValidationError

from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory.loader import clusters, load
from clusterkit.ops.inventory.model import (
    GROUPS,
    AutoConcurrency,
    Cluster,
    Host,
    Ports,
    QueueSettings,
    WorkerNode,
)
from clusterkit.ops.inventory.schema import descriptions
from clusterkit.runtime.errors import BadInputError, NoClusterError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).parents[4]


# A correct inventory


def test_defaults_are_filled_in(inventory: Inventory) -> None:
    cluster = inventory.load()
    assert cluster.name == "test"
    assert cluster.directory == inventory.directory
    assert cluster.home == Path("/opt/clusterkit")
    assert cluster.state_dir == inventory.root / ".cluster" / "test"
    assert (cluster.result_expires, cluster.log_level) == (86_400, "INFO")
    assert (cluster.on_hosts, cluster.sentinel, cluster.firewall) == (True, False, True)
    assert cluster.default_queue == "default"
    assert cluster.queues["cpu"] == QueueSettings(delivery_limit=20, max_length=1_000_000)
    cpu, io = cluster.worker_nodes
    assert (cpu.pool, cpu.concurrency, cpu.prefetch_multiplier, cpu.time_limit) == (
        "prefork",
        "auto",
        1,
        None,
    )
    assert (cpu.max_tasks_per_child, io.max_tasks_per_child) == (None, None)
    assert cluster.warnings == ()


def test_a_pool_override_is_validated_and_needs_a_local_cluster(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="--pool is only for a local cluster"):
        load("test", inventory.root, pool="gevent")
    local = ROOT / "deploy/clusters/local"
    inventory.hosts((local / "hosts.yml").read_text())
    inventory.write(
        "celery_app: tasks.app:app\nservice_backend: supervisor\n"
        "worker_nodes: [{name: cpu, max_tasks_per_child: 5}]\n"
    )
    assert load("test", inventory.root, pool="prefork").worker_nodes[0].max_tasks_per_child == 5
    with pytest.raises(InventoryError, match="requires the prefork pool, but this node uses gevent"):
        load("test", inventory.root, pool="gevent")


ONE_HOST = "".join(
    f"{group}: {{hosts: {{h1: }}}}\n" for group in ("brokers", "results", "workers", "schedulers", "monitors")
)
PRIVATE = {"service_backend": "service_backend: supervisor"}


def test_private_cluster_is_one_host_without_tls(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load()
    assert cluster.home == inventory.root / ".cluster" / "test"
    assert not cluster.on_hosts
    assert cluster.listen_address("h1") == "127.0.0.1"
    assert cluster.ports == Ports(
        amqp=24_672,
        distribution=24_673,
        management=24_674,
        epmd=24_369,
        results=24_379,
        sentinel=24_380,
        flower=24_555,
        flower_backend=24_556,
        metrics=24_558,
        prometheus=24_559,
        alertmanager=24_560,
        alertmanager_peers=24_561,
    )


def test_devices_require_systemd(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.nodes("name: n, queues: [cpu, io, default], devices: [/dev/nvidia0], stop_first: true")
    assert inventory.load().worker_nodes[0].gpus == 1
    file = inventory.directory / "group_vars" / "all.yml"
    file.write_text(file.read_text().replace("systemd", "supervisor"))
    (problem,) = inventory.problems
    assert problem.endswith("worker_nodes[0].devices: only works with service_backend: systemd")


def test_rejects_private_cluster_with_two_hosts(inventory: Inventory) -> None:
    inventory.settings(**PRIVATE)
    assert inventory.problems == [
        (
            "group_vars/all.yml:2: service_backend: supervisor supports only one host, but hosts.yml has"
            " h1, h2: use systemd"
        )
    ]


def test_hosts_have_internal_names_and_listen_on_their_own_address(
    inventory: Inventory,
) -> None:
    cluster = inventory.load()
    assert cluster.internal_name("h2") == "h2.test.internal"
    assert cluster.listen_address("h2") == "192.0.2.2"


def test_cluster_address_overrides_ansible_host(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST.replace("h1: ", "h1: {ansible_host: 192.0.2.1, cluster_address: 10.0.0.1}", 1))
    assert inventory.load().hosts["h1"].address == "10.0.0.1"


@pytest.mark.parametrize(
    ("limits", "most", "auto"),
    [
        ("", None, 8),
        (", cpu_affinity: 0-2", 3, 3),
        (", cpu_affinity: '0,2,4-5'", 4, 4),
        (", cpu_quota: 250%", 2, 2),
        (", cpu_quota: 50%", 1, 1),
        (", cpu_quota: 600%, cpu_affinity: 0-3", 4, 4),
    ],
)
def test_auto_concurrency_counts_the_cores_a_node_may_use(
    inventory: Inventory, limits: str, most: int | None, auto: int
) -> None:
    inventory.nodes(f"name: n, queues: [cpu, io, default]{limits}")
    node = inventory.load().worker_nodes[0]
    assert node.max_cores == most
    assert node.concurrency_on(8) == auto


def test_stop_timeout_defaults_to_time_limit_plus_margin(inventory: Inventory) -> None:
    inventory.nodes("name: n, queues: [cpu, io, default], time_limit: 600")
    cluster = inventory.load()
    assert cluster.stop_timeout_of(cluster.worker_nodes[0]) == 630
    inventory.settings(stop_timeout="stop_timeout: 5")
    cluster = inventory.load()
    assert cluster.stop_timeout_of(cluster.worker_nodes[0]) == 5


def test_ports_are_standard_or_derived_from_port_base_unless_overridden(inventory: Inventory) -> None:
    ports = inventory.load().ports
    assert (ports.amqp, ports.management, ports.results, ports.flower) == (5_671, 15_671, 6_379, 443)
    inventory.settings(port_base="port_base: 5000", ports="ports: {flower: 8080}")
    ports = inventory.load().ports
    assert (ports.amqp, ports.flower) == (5_672, 8_080)


def test_maps_hosts_to_groups_and_groups_to_hosts(inventory: Inventory) -> None:
    cluster = inventory.load()
    assert cluster.group("workers") == ("h1", "h2")
    assert cluster.hosts["h2"] == Host(name="h2", groups=("workers",), address="192.0.2.2")
    assert cluster.hosts["h1"].groups == ("brokers", "results", "workers", "schedulers", "monitors")
    assert cluster.hosts["h1"].address == "h1"


def test_node_runs_on_all_workers_unless_it_lists_hosts(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, queues: [cpu, default]", "name: io, queues: [io], hosts: [h2]")
    cluster = inventory.load()
    assert [name for name, _ in cluster.expected_nodes()] == ["cpu@h1", "cpu@h2", "io@h2"]
    assert [node.name for node in cluster.nodes_on("h1")] == ["cpu"]
    assert [node.name for node in cluster.nodes_on("h2")] == ["cpu", "io"]


def test_supports_a_helper_group_below_a_role(inventory: Inventory) -> None:
    helpers = "{children: {zone_a: {hosts: {h1: }}, zone_b: }}\nzone_b: {hosts: {h3: , h4: }}"
    hosts = (inventory.directory / "hosts.yml").read_text()
    inventory.hosts(hosts.replace("brokers: {hosts: {h1: }}", f"brokers: {helpers}"))
    assert inventory.load().group("brokers") == ("h1", "h3", "h4")


def test_supports_child_groups_and_host_ranges(inventory: Inventory) -> None:
    inventory.hosts(
        "all:\n"
        "  vars: {ansible_user: admin}\n"
        "  children:\n"
        "    brokers: {hosts: {b1: }}\n"
        "    results: {children: {brokers: }}\n"
        "    workers: {hosts: {'w[08:10]': , 'x[1:5:2]': }}\n"
        "    schedulers: {children: {brokers: }}\n"
        "monitors: {hosts: {b1: }}\n"
    )
    cluster = inventory.load()
    assert cluster.group("workers") == ("w08", "w09", "w10", "x1", "x3", "x5")
    assert cluster.group("results") == cluster.group("schedulers") == ("b1",)


def test_later_files_replace_whole_keys_as_ansible_does(inventory: Inventory) -> None:
    (inventory.directory / "group_vars" / "all.yml").rename(inventory.directory / "group_vars" / "x")
    (inventory.directory / "group_vars" / "all").mkdir()
    (inventory.directory / "group_vars" / "x").rename(inventory.directory / "group_vars" / "all" / "10.yml")
    inventory.write("queues: {default: {}, io: {}, cpu: {delivery_limit: 3}}\n", "group_vars/all/20.yml")
    inventory.write("ansible_user: admin\n", "group_vars/all/30.yml")
    assert inventory.load().queues["cpu"].delivery_limit == 3
    inventory.write("queues: {default: {}, io: {}, cpu: {delivery_limit: 0}}\n", "group_vars/all/20.yml")
    assert inventory.problems == [
        "group_vars/all/20.yml:1: queues.cpu.delivery_limit: must be at least 1, got 0"
    ]


def test_key_without_value_is_an_empty_mapping(inventory: Inventory) -> None:
    inventory.settings(queues="queues: {default: , cpu: , io: }", ports="ports:")
    assert inventory.load().queues["io"].delivery_limit == 20


def test_supports_yaml_anchors_and_merge_keys(inventory: Inventory) -> None:
    inventory.write(
        "celery_app: a:b\n"
        "queues: {default: &limits {delivery_limit: 5}, io: {<<: *limits, max_length: 9}}\n"
        "worker_nodes: [{name: n, queues: [default, io]}]\n"
    )
    assert inventory.load().queues["io"] == QueueSettings(delivery_limit=5, max_length=9)


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        (".", "path"),
        ("app-1-py3-none-any.whl", "wheel"),
        ("git+https://git.example/app@v1", "git"),
        ("git+ssh://git@git.example/app", "git"),
        ("git+https://git.example/app@v1#subdirectory=jobs", "git"),
    ],
)
def test_app_source_is_a_path_wheel_or_git_url(inventory: Inventory, source: str, kind: str) -> None:
    (inventory.root / "app-1-py3-none-any.whl").touch()
    inventory.settings(app_source=f"app_source: {source}")
    app = inventory.load().app
    assert app.kind == kind
    assert app.location == source if kind == "git" else Path(app.location).is_absolute()


@pytest.mark.parametrize("name", ["mysite", "mysite.celery", "mycompany.worker:app"])
def test_accepts_app_names_in_celery_syntax(inventory: Inventory, name: str) -> None:
    inventory.settings(celery_app=f"celery_app: {name}")
    assert inventory.load().celery_app == name


@pytest.mark.parametrize(
    ("source", "kind", "requirements"),
    [
        ("apache-superset==6.1.0", "index", ("apache-superset==6.1.0",)),
        ("['shop[a,b] >=1,<2', celery<5.7]", "index", ("shop[a,b] >=1,<2", "celery<5.7")),
        ("[shop==1+local, deploy]", "path", ("shop==1+local",)),
        ("['git+https://git.example/app#subdirectory=jobs', shop~=1.2]", "git", ("shop~=1.2",)),
    ],
)
def test_app_source_may_list_requirements(
    inventory: Inventory, source: str, kind: str, requirements: tuple[str, ...]
) -> None:
    inventory.settings(app_source=f"app_source: {source}")
    app = inventory.load().app
    assert (app.kind, app.requirements) == (kind, requirements)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("app_source: [shop==1, setings]", "'setings' not found"),
        ("app_source: [./deploy, psycopg]", "add a version: psycopg==VERSION"),
        ("app_source: shop==one", "invalid requirement 'shop==one'"),
        ("app_source: []", "is empty"),
        ("environment: {CACHE: $CLUSTERKIT_RESULT_URL/1}", "the whole value must be"),
        ("app_setup: nautobot.setup", "use the form module:function"),
        ("dependency_groups: [--no-index]", "use no version and no extras"),
        ("exclude_packages: [uwsgi==2.0]", "use no version and no extras"),
        ("dependency_overrides: [--no-index]", "invalid requirement"),
        ("dependency_overrides: ['a @ https://me:secret@example.org/a.whl']", "must not contain credentials"),
    ],
)
def test_refuses_invalid_requirements(inventory: Inventory, line: str, problem: str) -> None:
    inventory.settings(x=line)
    assert [problem in actual for actual in inventory.problems] == [True]


def test_parses_extras_in_app_source(inventory: Inventory) -> None:
    inventory.settings(app_source="app_source: ./[worker,reports]")
    app = inventory.load().app
    assert (app.location, app.extras) == (str(inventory.root), "[worker,reports]")


def test_home_is_relative_to_the_checkout(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE, home="home: .cluster/elsewhere")
    assert inventory.load().home == inventory.root / ".cluster" / "elsewhere"
    inventory.settings(**PRIVATE, home="home: /srv/celery")
    assert inventory.load().home == Path("/srv/celery")


@pytest.mark.parametrize(
    ("pool", "auto"),
    [("prefork", 4), ("threads", 20), ("asyncio", 100), ("gevent", 100), ("eventlet", 100), ("solo", 1)],
)
def test_auto_concurrency_depends_on_the_pool(inventory: Inventory, pool: str, auto: int) -> None:
    inventory.nodes(f"name: n, pool: {pool}, queues: [cpu, io, default], concurrency: auto")
    node = inventory.load().worker_nodes[0]
    assert node.concurrency == "auto"
    assert node.concurrency_on(4) == auto
    assert node.auto_concurrency.on(4) == auto


def test_fixed_concurrency_is_the_same_on_every_host(inventory: Inventory) -> None:
    inventory.nodes("name: n, pool: gevent, queues: [cpu, io, default], concurrency: 7")
    assert inventory.load().worker_nodes[0].concurrency_on(64) == 7


def test_ansible_variables_are_json_serializable(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, hosts: [h2]")
    assert json.loads(json.dumps(inventory.load().to_ansible())) == {
        "name": "test",
        "home": "/opt/clusterkit",
        "systemd": True,
        "on_hosts": True,
        "has_ca": True,
        "sentinel": False,
        "broker_name": "brokers.test.internal",
        "working_hosts": ["h2"],
    }


def test_cluster_is_immutable(inventory: Inventory) -> None:
    with pytest.raises(ValidationError):
        inventory.load().stop_timeout = 1  # type: ignore[misc]


def test_every_field_is_described() -> None:
    models: list[type[BaseModel]] = [Cluster, WorkerNode, QueueSettings, Ports, Host, AutoConcurrency]
    assert not [
        f"{model.__name__}.{name}"
        for model in models
        for name in model.model_fields.keys() - descriptions(model).keys()
    ]


# Which inventory


def test_loads_inventory_by_path(inventory: Inventory) -> None:
    for cluster in (inventory.directory, str(inventory.directory), "deploy/clusters/test"):
        assert load(cluster, inventory.root) == inventory.load()


def test_unknown_cluster_suggests_a_similar_name(inventory: Inventory) -> None:
    assert clusters(inventory.root) == ["test"]
    with pytest.raises(NoClusterError, match=r"no cluster 'tset' .*Did you mean 'test'\?"):
        load("tset", inventory.root)
    with pytest.raises(NoClusterError, match="Clusters: test"):
        load("nowhere/at/all", inventory.root)


def test_rejects_directory_name_that_is_not_a_valid_cluster_name(inventory: Inventory) -> None:
    renamed = inventory.directory.rename(inventory.directory.parent / "My Cluster")
    with pytest.raises(InventoryError, match="invalid cluster name: rename the directory"):
        load(renamed, inventory.root)


# Mistakes in group_vars


def invalid_date_message() -> str:
    """Return the error message for an invalid date, which differs between Python versions."""
    with pytest.raises(ValueError) as caught:
        date(2025, 2, 30)
    return str(caught.value)


MISTAKES = {
    "a misspelt key at the top": (
        {"stop_timeout": "stop_timout: 5"},
        "7: stop_timout: unknown key. Did you mean 'stop_timeout'?",
    ),
    "a key like nothing known": (
        {"x": "zzz: 5"},
        (
            "7: zzz: unknown key. Keys: celery_app, app_source, app_setup, dependency_groups,"
            " dependency_files, exclude_packages, dependency_overrides, python, environment,"
            " secrets, env_file, system_packages,"
            " writable, umask, working_directory, include_ignored,"
            " hooks, canary, service_backend, compose_networks, home, bind_address, port_base, ports,"
            " broker_url, broker_api_url, broker_ca_file, result_url, result_ca_file, max_message_size,"
            " default_queue, queues, worker_nodes, external_scheduler, producers,"
            " app_queues, app_exchanges, stop_timeout,"
            " serializers, result_backend,"
            " beat_scheduler, schedule_from_tasks, result_expires, result_memory, unknown_task_timeout,"
            " defer_calls_by_name,"
            " priority_order, force_acks_late, logins, single_sign_on, flower_certificate,"
            " history_days, history_max_mib, history_arguments, masked_keys,"
            " failed_max_days, failed_max_length, failed_max_mib,"
            " log_level, log_format,"
            " traces, client_networks, worker_networks, client_certificates, operator_networks,"
            " firewall, prometheus,"
            " prometheus_disk, alerts, rabbitmq_packages, rabbitmq_series,"
            " rabbitmq_settings, rabbitmq_plugins, valkey_settings, accepted_findings,"
            " ignored_start_errors,"
            " ignored_advisories, allow_untested,"
            " drills, celery_settings, hosts_from, extends, min_clusterkit_version"
        ),
    ),
    "a reserved name as the app's exchange": (
        {"x": "app_exchanges: [celery]"},
        "7: app_exchanges[0]: 'celery' is reserved by the cluster: use another name in the app",
    ),
    "a task queue as the app's queue": (
        {"x": "app_queues: [cpu]"},
        "7: app_queues[0]: 'cpu' is the name of a task queue: remove it here",
    ),
    "a producer's permission without app queues": (
        {"x": "producers: [{name: web, app_queues: true}]"},
        "7: producers[0].app_queues: grants nothing: list the names in the top-level `app_queues`",
    ),
    "an invalid second scheduler": (
        {"x": "beat_scheduler: [cluster, jobs]"},
        (
            "7: beat_scheduler: invalid scheduler 'jobs': use cluster, app, or a class such as"
            " myapp.schedulers:Scheduler"
        ),
    ),
    "a repeated scheduler": ({"x": "beat_scheduler: [app, app]"}, "7: beat_scheduler: 'app' is listed twice"),
    "an unknown profile": (
        {"queues": "queues: {default: {profile: troughput}, cpu: {}, io: {}}"},
        (
            "3: queues.default.profile: must be one of default, throughput, long-tasks; got 'troughput'."
            " Did you mean 'throughput'?"
        ),
    ),
    "a misspelt key of a queue": (
        {"queues": "queues:\n  default: {}\n  cpu: {delivery_limt: 3}\n  io: {}"},
        "5: queues.cpu.delivery_limt: unknown key. Did you mean 'delivery_limit'?",
    ),
    "a misspelt port": (
        {"ports": "ports: {amqpp: 5000}"},
        "7: ports.amqpp: unknown key. Did you mean 'amqp'?",
    ),
    "the wrong type": (
        {"stop_timeout": "stop_timeout: soon"},
        "7: stop_timeout: must be an integer, not the string 'soon'",
    ),
    "a number in quotes": (
        {"stop_timeout": 'stop_timeout: "60"'},
        "7: stop_timeout: must be an integer, not the string '60': write 60",
    ),
    "a number that YAML takes for text": (
        {"stop_timeout": "stop_timeout: 08"},
        "7: stop_timeout: must be an integer, not the string '08': write 8",
    ),
    "a time for a number of seconds": (
        {"stop_timeout": "stop_timeout: 12:30"},
        "7: stop_timeout: YAML reads 12:30 as 750 (base 60): write 750, or '12:30' for a string",
    ),
    "a number that starts with 0": (
        {"port_base": "port_base: 036000"},
        "7: port_base: YAML reads 036000 as 15360 (base 8): write 36000, or '036000' for a string",
    ),
    "true for a number": (
        {"stop_timeout": "stop_timeout: yes"},
        "7: stop_timeout: must be an integer, not true",
    ),
    "nothing for a number": (
        {"result_expires": "result_expires:"},
        "7: result_expires: has no value: write an integer, or delete the line",
    ),
    "a list for a mapping": (
        {"queues": "queues: [default]"},
        "3: queues: must be a mapping, not a list",
    ),
    "a number for text": (
        {"default_queue": "default_queue: 5"},
        "7: default_queue: must be a string, not the number 5",
    ),
    "too small a number": (
        {"result_expires": "result_expires: 0"},
        "7: result_expires: must be at least 1, got 0",
    ),
    "a port base that is too high": (
        {"port_base": "port_base: 65000"},
        "7: port_base: must be at most 64861, got 65000",
    ),
    "a port out of range": (
        {"ports": "ports: {flower: 70000}"},
        "7: ports.flower: must be at most 65535, got 70000",
    ),
    "a port that another service has": (
        {"ports": "ports: {flower: 5671}"},
        "7: ports.flower: port 5671 is also used by amqp",
    ),
    "an app by its file": (
        {"celery_app": "celery_app: tasks/app.py"},
        "1: celery_app: invalid app name 'tasks/app.py'. Did you mean 'tasks.app'?",
    ),
    "an app that is no name": (
        {"celery_app": "celery_app: my-company"},
        "1: celery_app: invalid app name 'my-company'. Use the value you pass to celery -A",
    ),
    "a collector without its scheme": (
        {"celery_app": "celery_app: tasks.app\ntraces: collector:4318"},
        "2: traces: invalid collector URL 'collector:4318': use the form http://collector:4318",
    ),
    "a collector with a password": (
        {"celery_app": "celery_app: tasks.app\ntraces: https://me:secret@collector"},
        "2: traces: must not contain credentials: set OTEL_EXPORTER_OTLP_HEADERS in `secrets` instead",
    ),
    "an app that is not there": (
        {"app_source": "app_source: nowhere"},
        (
            "7: app_source: 'nowhere' not found: {root}/nowhere does not exist."
            " For a package from the index, add a version: nowhere==VERSION"
        ),
    ),
    "packages of the operator's own that are not there": (
        {"x": "rabbitmq_packages: debs"},
        "7: rabbitmq_packages: no rabbitmq-server_*.deb found in {root}/debs",
    ),
    "a file that is no wheel": (
        {"app_source": "app_source: deploy/clusters/test/hosts.yml"},
        "7: app_source: 'deploy/clusters/test/hosts.yml' must be a project directory or a wheel (.whl)",
    ),
    "a URL that is not git's": (
        {"app_source": "app_source: https://git.example/app"},
        (
            "7: app_source: invalid git URL 'https://git.example/app': use git+https://server/project@tag"
            " (or git+ssh)"
        ),
    ),
    "git's address for SSH": (
        {"app_source": "app_source: git@git.example:company/app.git"},
        (
            "7: app_source: 'git@git.example:company/app.git' is not a path or URL."
            " Did you mean 'git+ssh://git@git.example/company/app.git'?"
        ),
    ),
    "a URL with a password": (
        {"app_source": "app_source: git+https://me:secret@git.example/app"},
        (
            "7: app_source: must not contain credentials, because the URL is recorded and copied to hosts."
            " Use a git credential helper or ~/.netrc"
        ),
    ),
    "a misspelt part of a git URL": (
        {"app_source": "app_source: git+https://git.example/app#subdir=jobs"},
        (
            "7: app_source: 'git+https://git.example/app#subdir=jobs': unknown option 'subdir' after #."
            " Did you mean 'subdirectory'?"
        ),
    ),
    "a misspelt back end": (
        {"service_backend": "service_backend: systmd"},
        (
            "2: service_backend: must be one of systemd, supervisor, compose; got 'systmd'."
            " Did you mean 'systemd'?"
        ),
    ),
    "an address range that is none": (
        {"client_networks": "client_networks: [10.0.0.1/8]"},
        (
            "7: client_networks[0]: 10.0.0.1/8 has host bits set: specify a network such as 10.0.0.0/24,"
            " or a single address"
        ),
    ),
    "a listening address under systemd": (
        {"bind_address": "bind_address: 127.0.0.1"},
        (
            "7: bind_address: only works with service_backend: supervisor; hosts listen on their own address"
            " (cluster_address in hosts.yml)"
        ),
    ),
    "a home under systemd": (
        {"service_backend": "service_backend: systemd", "home": "home: here"},
        "7: home: only works with service_backend: supervisor; other backends use fixed paths",
    ),
    "a log level in lower case": (
        {"log_level": "log_level: info"},
        (
            "7: log_level: must be one of DEBUG, INFO, WARNING, ERROR, CRITICAL; got 'info'."
            " Did you mean 'INFO'?"
        ),
    ),
    "no IP address": (
        {"bind_address": "bind_address: everywhere"},
        "7: bind_address: 'everywhere' is not an IPv4 address",
    ),
    "an unknown default queue": (
        {"default_queue": "default_queue: defualt"},
        "7: default_queue: unknown queue 'defualt'. Did you mean 'default'?",
    ),
    "a queue that nobody consumes": (
        {"queues": "queues: {default: {}, cpu: {}, io: {}, spare: {}}"},
        ("3: queues.spare: no worker node consumes this queue. Add it to a node's `queues`, or remove it"),
    ),
    "a template": (
        {"log_level": 'log_level: "{{ level }}"'},
        "7: log_level: Jinja templates are not supported in clusterkit settings: use a literal value",
    ),
    "an encrypted value": (
        {"log_level": "log_level: !vault secret"},
        (
            "7: log_level: must be one of DEBUG, INFO, WARNING, ERROR, CRITICAL;"
            " got a value tagged !vault (tags are not supported here)"
        ),
    ),
    "a key twice": (
        {"log_level": "log_level: INFO\nlog_level: DEBUG"},
        "8: log_level: duplicate key, first defined on line 7",
    ),
    "a key that is no text": (
        {"x": "on: 5"},
        "7: the key on is not a string: put it in quotes",
    ),
    "a date that is none": (
        {"log_level": "log_level: 2025-02-30"},
        f"7: log_level: cannot be read as timestamp: {invalid_date_message()}",
    ),
}


@pytest.mark.parametrize(("replaced", "problem"), MISTAKES.values(), ids=MISTAKES)
def test_reports_invalid_setting(inventory: Inventory, replaced: dict[str, str], problem: str) -> None:
    inventory.settings(**replaced)
    assert inventory.problems == [f"group_vars/all.yml:{problem.format(root=inventory.root)}"]


NO_SOURCE = (
    "must name the source of the secret, not its value. Use"
    " {file: secrets.yml}, {variable: NAME} or {command: pass show NAME}"
)


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        (
            "environment: {a-b: x}",
            (
                "environment.a-b: invalid variable name 'a-b': use letters, digits and _,"
                " not starting with a digit"
            ),
        ),
        (
            "environment: {PYTHONPATH: x}",
            "environment.PYTHONPATH: PYTHONPATH is reserved by clusterkit: choose another name",
        ),
        (
            "environment: {PATH: $HOME/bin}",
            "environment: PATH contains '$HOME/bin': use absolute paths and $PATH, as in /opt/bin:$PATH",
        ),
        ("umask: 22", 'umask: must be three octal digits in quotes, starting with 0, such as "027"'),
        (
            "secrets: {CLUSTERKIT_X: {variable: X}}",
            "secrets.CLUSTERKIT_X: CLUSTERKIT_X is reserved by clusterkit: choose another name",
        ),
        (
            "environment: {PORT: 8080}",
            "environment.PORT: must be a string, not the number 8080: put it in quotes",
        ),
        ("environment: {DEBUG: no}", "environment.DEBUG: must be a string, not false: put it in quotes"),
        (
            'environment: {A: "x\\0"}',
            "environment.A: contains a NUL character, which is not allowed in environment variables",
        ),
        ("secrets: {TOKEN: hunter2}", f"secrets.TOKEN: {NO_SOURCE}"),
        ("secrets: {TOKEN: }", f"secrets.TOKEN: {NO_SOURCE}"),
        ("secrets: {TOKEN: {}}", f"secrets.TOKEN: {NO_SOURCE}"),
        (
            "secrets: {TOKEN: {variable: A, command: b}}",
            "secrets.TOKEN: has 2 sources (variable, command): keep one",
        ),
        (
            "secrets: {TOKEN: {comand: hunter2}}",
            "secrets.TOKEN.comand: unknown key. Did you mean 'command'?",
        ),
        (
            "secrets: {TOKEN: {variable: A}}\nenvironment: {TOKEN: x}",
            "environment.TOKEN: is also defined in `secrets`: remove one of the two",
        ),
    ],
)
def test_reports_invalid_environment_variable_or_secret(
    inventory: Inventory, written: str, problem: str
) -> None:
    inventory.settings(x=written)
    line = 7 + written.count("\n")
    assert inventory.problems == [f"group_vars/all.yml:{line}: {problem}"]


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ("before_relase: [a]", "hooks.before_relase: unknown key. Did you mean 'before_release'?"),
        (
            "before_release: [a, ' ']",
            "hooks.before_release[1]: is empty: specify a command, or remove the entry",
        ),
        ("on_failure: python -m x", "hooks.on_failure: must be a list, not the string 'python -m x'"),
        ("notify: [yes]", "hooks.notify[0]: must be a string, not true"),
        ("time_limit: 0", "hooks.time_limit: must be at least 1, got 0"),
    ],
)
def test_reports_invalid_hook(inventory: Inventory, written: str, problem: str) -> None:
    inventory.settings(x=f"hooks:\n  {written}")
    assert inventory.problems == [f"group_vars/all.yml:8: {problem}"]


def test_validates_per_node_variables(inventory: Inventory) -> None:
    inventory.nodes("name: all, queues: [cpu, io, default], secrets: {A: {}}, environment: {1A: x}")
    assert [problem.split(" ")[1] for problem in inventory.problems] == [
        "worker_nodes[0].environment.1A:",
        "worker_nodes[0].secrets.A:",
    ]


def test_app_variables_and_hooks_may_contain_jinja_and_are_not_passed_to_ansible(
    inventory: Inventory,
) -> None:
    inventory.settings(
        x='environment: {A: "{{ b }}"}\nsecrets: {B: {command: "echo {{ c }}"}}\n'
        'hooks: {notify: ["echo {{ d }}"]}'
    )
    cluster = inventory.load()
    assert cluster.environment == {"A": "{{ b }}"}
    assert cluster.secret_places == {"secrets.B": "deploy/clusters/test/group_vars/all.yml:8"}
    assert "{{" not in json.dumps(cluster.to_ansible())


NO_PATH = "must be an absolute path of letters, digits and ./+@,=~-_, such as /srv/reports"
SYSTEM_DIRECTORY = "is a system directory: use a dedicated one, such as /srv/reports"


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ("writable: [reports]", f"writable[0]: 'reports' {NO_PATH}"),
        ("writable: [/srv/../etc]", f"writable[0]: '/srv/../etc' {NO_PATH}"),
        ("writable: [/srv/reports, /]", f"writable[1]: '/' {SYSTEM_DIRECTORY}"),
        ("writable: [/etc/ssl]", f"writable[0]: '/etc/ssl' {SYSTEM_DIRECTORY}"),
        ("writable: [/srv/]", f"writable[0]: '/srv/' {SYSTEM_DIRECTORY}"),
        (
            "system_packages: [libpq5=15.1]",
            (
                "system_packages[0]: invalid package name 'libpq5=15.1': use the apt package name,"
                " without a version"
            ),
        ),
    ],
)
def test_reports_invalid_package_or_writable_directory(
    inventory: Inventory, written: str, problem: str
) -> None:
    inventory.settings(x=written)
    assert inventory.problems == [f"group_vars/all.yml:7: {problem}"]


def test_writable_combines_node_and_cluster_directories(inventory: Inventory) -> None:
    nodes = "[{name: a, queues: [cpu, io], writable: [/data]}, {name: b, queues: [default]}]"
    inventory.write(
        "celery_app: a\nqueues: {default: , cpu: , io: }\n"
        f"writable: [/srv/reports/]\nworker_nodes: {nodes}\n"
    )
    cluster = inventory.load()
    assert [cluster.writable_by(node) for node in cluster.worker_nodes] == [
        ["/data", "/srv/reports"],
        ["/srv/reports"],
    ]


@pytest.mark.parametrize("name", ["a.*", "a,b", "1st", "a b", "x" * 101, ""])
def test_rejects_invalid_queue_name(inventory: Inventory, name: str) -> None:
    inventory.settings(queues=f"queues: {{default: {{}}, cpu: {{}}, io: {{}}, '{name}': {{}}}}")
    assert inventory.problems[0] == (
        f"group_vars/all.yml:3: queues.{name}: invalid name {name!r}: use up to 100 letters, digits, dots,"
        " - and _, starting with a letter"
    )


def test_rejects_queue_whose_tasks_another_queue_would_receive(inventory: Inventory) -> None:
    inventory.write("celery_app: a\nqueues: {default: , Mail.high: , default.low: , mail.default: }")
    [problem] = inventory.problems
    assert "queue 'default' would also receive the tasks of 'mail.default'" in problem


@pytest.mark.parametrize(
    "name", ["celeryev", "celery.dead", "celery.failed", "celery_delayed_3", "celery_delayed_delivery"]
)
def test_rejects_queue_name_reserved_by_celery(inventory: Inventory, name: str) -> None:
    inventory.settings(queues=f"queues: {{default: {{}}, cpu: {{}}, io: {{}}, {name}: {{}}}}")
    assert (
        f"group_vars/all.yml:3: queues.{name}: {name!r} is reserved by Celery: choose another name"
        in inventory.problems
    )


def test_reports_missing_required_keys(inventory: Inventory) -> None:
    inventory.write("stop_timeout: 5\n")
    assert inventory.problems == [
        "group_vars/all.yml: celery_app: is required but missing",
    ]


def test_validates_the_implicit_default_queue(inventory: Inventory) -> None:
    inventory.write("celery_app: a:b\nqueues: {cpu: {}}\nworker_nodes: [{name: n, queues: [cpu]}]\n")
    assert inventory.problems == [
        (
            "group_vars/all.yml:2: queues: has no queue 'default': add it, or set default_queue to another."
            " Queues: cpu"
        )
    ]


# Mistakes in worker_nodes


NODE = "queues: [cpu, io, default]"
NO_CONCURRENCY = "must be auto, an integer of at least 1, or bounds such as {min: 2, max: 16}"
NODE_MISTAKES = {
    "a misspelt key": (
        f"name: n, {NODE}, concurrncy: 5",
        "concurrncy: unknown key. Did you mean 'concurrency'?",
    ),
    "a negative concurrency": (
        f"name: n, {NODE}, concurrency: -1",
        f"concurrency: {NO_CONCURRENCY}, not the number -1",
    ),
    "a concurrency that is neither": (
        f"name: n, {NODE}, concurrency: all",
        f"concurrency: {NO_CONCURRENCY}, not the string 'all'",
    ),
    "an unknown queue": (
        "name: n, queues: [cpuu, io, default]",
        "queues[0]: unknown queue 'cpuu'. Did you mean 'cpu'?",
    ),
    "a queue like no other": (
        "name: n, queues: [cpu, io, default, zzz]",
        "queues[3]: unknown queue 'zzz'. Queues: default, cpu, io",
    ),
    "a queue twice": (
        "name: n, queues: [cpu, io, default, io]",
        "queues[3]: 'io' is listed twice",
    ),
    "a misspelt pool": (
        f"name: n, {NODE}, pool: geven",
        (
            "pool: must be one of prefork, threads, asyncio, gevent, eventlet, solo; got 'geven'."
            " Did you mean 'gevent'?"
        ),
    ),
    "a pool that Celery does not have": (
        f"name: n, {NODE}, pool: xyz",
        "pool: must be one of prefork, threads, asyncio, gevent, eventlet, solo; got 'xyz'",
    ),
    "a bad name": (
        f"name: my node, {NODE}",
        "name: invalid name 'my node': use up to 40 of a-z, 0-9, - and _, starting with a letter",
    ),
    "a name that is a number": (f"name: 5, {NODE}", "name: must be a string, not the number 5"),
    "an unknown host": (
        f"name: n, {NODE}, hosts: [h3]",
        "hosts[0]: unknown host 'h3'. Hosts in workers: h1, h2",
    ),
    "a host twice": (f"name: n, {NODE}, hosts: [h1, h1]", "hosts[1]: 'h1' is listed twice"),
    "a GPU's index": (
        f"name: n, {NODE}, devices: ['0']",
        "devices[0]: invalid device '0': use a path such as /dev/nvidia0",
    ),
    "a device outside /dev": (
        f"name: n, {NODE}, devices: [/dev/../etc]",
        "devices[0]: invalid device '/dev/../etc': use a path such as /dev/nvidia0",
    ),
    "a GPU twice": (
        f"name: n, {NODE}, devices: [/dev/nvidia0, /dev/nvidia0]",
        "devices[1]: '/dev/nvidia0' is listed twice",
    ),
    "no hosts": (f"name: n, {NODE}, hosts: []", "hosts: is empty; add at least one entry"),
    "a soft limit above the hard one": (
        f"name: n, {NODE}, time_limit: 60, soft_time_limit: 60",
        "soft_time_limit: 60 s must be below time_limit (60 s)",
    ),
    "a number of seconds with a unit": (
        f"name: n, {NODE}, time_limit: 1h",
        "time_limit: must be an integer, not the string '1h'",
    ),
    "a part of a second with a unit": (
        f"name: n, {NODE}, max_wait: 100ms",
        "max_wait: must be a number, not the string '100ms'",
    ),
    "an option of prefork for threads": (
        f"name: n, {NODE}, pool: threads, max_tasks_per_child: 10",
        "max_tasks_per_child: requires the prefork pool, but this node uses threads",
    ),
    "another option of prefork for gevent": (
        f"name: n, {NODE}, pool: gevent, max_memory_per_child: 10M",
        "max_memory_per_child: requires the prefork pool, but this node uses gevent",
    ),
    "a concurrency for solo": (
        f"name: n, {NODE}, pool: solo, concurrency: 2",
        "concurrency: must be 1 or auto: the solo pool runs one task at a time",
    ),
    "bounds without a largest size": (
        f"name: n, {NODE}, concurrency: {{min: 2}}",
        "concurrency.max: is required but missing",
    ),
    "a misspelt bound": (
        f"name: n, {NODE}, concurrency: {{max: 4, target_wat: 5}}",
        "concurrency.target_wat: unknown key. Did you mean 'target_wait'?",
    ),
    "bounds in the wrong order": (
        f"name: n, {NODE}, concurrency: {{min: 5, max: 4}}",
        "concurrency: min (5) must not exceed max (4)",
    ),
    "bounds for threads": (
        f"name: n, {NODE}, pool: threads, concurrency: {{max: 4}}",
        "concurrency: the threads pool cannot be resized: use a number or auto",
    ),
    "no prefetching at all": (
        f"name: n, {NODE}, prefetch_multiplier: 0",
        "prefetch_multiplier: must be at least 1, got 0",
    ),
}


@pytest.mark.parametrize(("node", "problem"), NODE_MISTAKES.values(), ids=NODE_MISTAKES)
def test_reports_invalid_worker_node(inventory: Inventory, node: str, problem: str) -> None:
    inventory.nodes(node)
    assert inventory.problems == [f"group_vars/all.yml:5: worker_nodes[0].{problem}"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ("service_backend: compose", "nodes cannot be resized with Compose"),
        ("celery_settings: stock\ndrills: true", "nodes cannot be resized with celery_settings: stock"),
    ],
)
def test_rejects_concurrency_limits_where_nodes_cannot_resize(
    inventory: Inventory, settings: str, problem: str
) -> None:
    inventory.nodes(f"name: n, {NODE}, concurrency: {{max: 4}}")
    text = (inventory.directory / "group_vars/all.yml").read_text()
    inventory.write(text.replace("service_backend: systemd", settings))
    assert any(f"worker_nodes[0].concurrency: {problem}" in line for line in inventory.problems)


def test_node_inherits_defaults_from_its_queue_profile(inventory: Inventory) -> None:
    inventory.profiled("name: a, queues: [cpu]", "name: b, queues: [io]", "name: c, queues: [default]")
    cluster = inventory.load()
    found = [
        (cluster.profile_of(node), node.prefetch_multiplier, node.time_limit) for node in cluster.worker_nodes
    ]
    assert found == [("throughput", 60, 60), ("long-tasks", 1, 86_400), ("default", 1, None)]


def test_rejects_a_soft_limit_above_the_profiles_limit(inventory: Inventory) -> None:
    inventory.profiled("name: a, queues: [cpu]", "name: b, queues: [io], soft_time_limit: 90000")
    with pytest.raises(InventoryError, match=r"must be below time_limit \(86400 s, the default\)"):
        inventory.load()


def test_rejects_node_with_mixed_profiles(inventory: Inventory) -> None:
    inventory.profiled(
        "name: a, queues: [cpu], prefetch_multiplier: 8, time_limit: 7", "name: b, queues: [io, default]"
    )
    assert "worker_nodes[1].queues: have different profiles (long-tasks, default)" in inventory.problems[0]


@pytest.mark.parametrize(
    ("cpu", "io", "problem"),
    [
        (
            "queues: [cpu, default]",
            "queues: [io]",
            "queues: have different profiles (throughput, default): use a separate node for each profile",
        ),
        (
            "queues: [cpu]",
            "queues: [io], prefetch_multiplier: 2",
            (
                "prefetch_multiplier: must be 1 with the long-tasks profile, got 2:"
                " tasks would wait behind long ones"
            ),
        ),
        (
            "queues: [cpu]",
            "queues: [io], max_wait: 0.5",
            "max_wait: has no effect with the long-tasks profile: remove it",
        ),
        (
            "queues: [cpu], soft_time_limit: 60",
            "queues: [io]",
            "soft_time_limit: 60 s must be below time_limit (60 s, the default)",
        ),
    ],
)
def test_rejects_settings_that_contradict_the_profile(
    inventory: Inventory, cpu: str, io: str, problem: str
) -> None:
    inventory.profiled(f"name: a, {cpu}", f"name: b, {io}", "name: c, queues: [default]")
    assert len(inventory.problems) == 1
    assert inventory.problems[0].endswith(problem)


@pytest.mark.parametrize(
    ("producer", "problem"),
    [
        ("name: web, queues: [cqu]", "producers[0].queues[0]: unknown queue 'cqu'. Did you mean 'cpu'?"),
        ("name: web, queues: [cpu, cpu]", "producers[0].queues[1]: 'cpu' is listed twice"),
        ("name: web, revok: true", "producers[0].revok: unknown key. Did you mean 'revoke'?"),
        ("name: web, results: maybe", "producers[0].results: must be true or false, not the string 'maybe'"),
        (
            "name: Web App",
            (
                "producers[0].name: invalid name 'Web App': use up to 40 of a-z, 0-9, - and _,"
                " starting with a letter"
            ),
        ),
        (
            "name: client",
            (
                "producers[0].name: 'client' is already used by the built-in producer of client.json:"
                " choose a unique name"
            ),
        ),
    ],
    ids=["unknown queue", "a queue twice", "misspelt key", "no yes or no", "bad name", "a name of the kit's"],
)
def test_reports_invalid_producer(inventory: Inventory, producer: str, problem: str) -> None:
    inventory.settings(producers=f"producers:\n  - {{{producer}}}")
    assert inventory.problems == [f"group_vars/all.yml:8: {problem}"]


def test_rejects_duplicate_producer_name(inventory: Inventory) -> None:
    inventory.settings(producers="producers:\n  - {name: web}\n  - {name: web, revoke: true}")
    assert inventory.problems == [
        "group_vars/all.yml:9: producers[1].name: 'web' is already used by producers[0]: choose a unique name"
    ]


def test_rejects_duplicate_node_name(inventory: Inventory) -> None:
    inventory.nodes(f"name: n, {NODE}", "name: n, queues: [io]")
    assert inventory.problems == [
        (
            "group_vars/all.yml:6: worker_nodes[1].name: 'n' is already used by worker_nodes[0]:"
            " choose a unique name"
        )
    ]


def test_unknown_host_suggests_a_similar_name(inventory: Inventory) -> None:
    inventory.hosts((inventory.directory / "hosts.yml").read_text().replace("h2:", "worker-2:"))
    inventory.nodes(f"name: n, {NODE}, hosts: [worker2]")
    assert inventory.problems == [
        "group_vars/all.yml:5: worker_nodes[0].hosts[0]: unknown host 'worker2'. Did you mean 'worker-2'?"
    ]


def test_rejects_node_host_outside_the_workers_group(inventory: Inventory) -> None:
    hosts = (inventory.directory / "hosts.yml").read_text()
    inventory.hosts(hosts.replace("monitors: {hosts: {h1", "monitors: {hosts: {m1"))
    inventory.nodes(f"name: n, {NODE}, hosts: [m1]")
    assert inventory.problems == [
        "group_vars/all.yml:5: worker_nodes[0].hosts[0]: 'm1' is not in the group workers"
    ]


def test_rejects_empty_worker_nodes(inventory: Inventory) -> None:
    inventory.write("celery_app: a:b\nqueues: {default: {}}\nworker_nodes: []\n")
    assert inventory.problems == ["group_vars/all.yml:3: worker_nodes: is empty; add at least one entry"]


def test_rejects_worker_nodes_that_is_not_a_list(inventory: Inventory) -> None:
    inventory.write("celery_app: a:b\nqueues: {default: {}}\nworker_nodes: {name: cpu}\n")
    assert inventory.problems == ["group_vars/all.yml:3: worker_nodes: must be a list, not a mapping"]


def test_rejects_node_with_an_empty_list_of_queues(inventory: Inventory) -> None:
    inventory.nodes(f"name: a, {NODE}", "name: b, queues: []", "name: c")
    assert inventory.problems == [
        "group_vars/all.yml:6: worker_nodes[1].queues: is empty; add at least one entry",
    ]


def test_reports_non_mapping_node_once(inventory: Inventory) -> None:
    inventory.write("celery_app: a:b\nqueues: {default: {}}\nworker_nodes:\n  - cpu\n")
    assert inventory.problems == [
        "group_vars/all.yml:4: worker_nodes[0]: must be a mapping, not the string 'cpu'"
    ]


def test_reports_all_problems_of_all_files_together(inventory: Inventory) -> None:
    inventory.hosts((inventory.directory / "hosts.yml").read_text().replace("workers:", "worker:"))
    inventory.nodes("name: n, queues: [cpuu], concurrncy: 4", "name: n, pool: x, queues: [io], time_limit: 0")
    assert [problem.split(": ")[:2] for problem in inventory.problems] == [
        ["group_vars/all.yml:5", "worker_nodes[0].concurrncy"],
        ["group_vars/all.yml:5", "worker_nodes[0].queues[0]"],
        ["group_vars/all.yml:6", "worker_nodes[1].pool"],
        ["group_vars/all.yml:6", "worker_nodes[1].time_limit"],
        ["group_vars/all.yml:6", "worker_nodes[1].name"],
        [
            "hosts.yml",
            "the group workers is missing; a cluster needs brokers, results, workers, schedulers, monitors",
        ],
        ["hosts.yml:3", "worker"],
    ]


def test_error_counts_the_problems_and_states_that_nothing_changed(inventory: Inventory) -> None:
    inventory.settings(stop_timeout="stop_timout: 5")
    with pytest.raises(InventoryError) as caught:
        inventory.load()
    assert str(caught.value) == (
        "the inventory of the cluster 'test' has a problem:\n"
        "  deploy/clusters/test/group_vars/all.yml:7: stop_timout: unknown key. Did you mean 'stop_timeout'?"
    )
    assert caught.value.exit_code == 3
    assert "nothing was changed" in caught.value.next_step


def test_paths_are_relative_to_the_current_directory(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    inventory.settings(stop_timeout="stop_timout: 5")
    monkeypatch.chdir(inventory.directory)
    assert inventory.problems[0].startswith("group_vars/all.yml:7: ")
    monkeypatch.chdir("/")
    with pytest.raises(InventoryError) as caught:
        inventory.load()
    assert str(caught.value.problems[0]).startswith(str(inventory.directory).lstrip("/"))


# Settings without effect


@pytest.mark.parametrize(
    ("node", "keys"),
    [
        ("pool: prefork, time_limit: 60, soft_time_limit: 50", []),
        ("pool: gevent, time_limit: 60", []),
        ("pool: gevent, time_limit: 60, soft_time_limit: 50", ["soft_time_limit"]),
        ("pool: threads, time_limit: 60, soft_time_limit: 50", ["time_limit", "soft_time_limit"]),
        ("pool: eventlet, time_limit: 60", ["pool", "time_limit"]),
        ("pool: solo, time_limit: 60", ["time_limit"]),
        ("pool: solo", []),
    ],
)
def test_warns_about_time_limit_that_the_pool_ignores(
    inventory: Inventory, node: str, keys: list[str]
) -> None:
    inventory.nodes(f"name: n, {NODE}, {node}")
    place = "deploy/clusters/test/group_vars/all.yml:5: worker_nodes[0]."
    warnings = inventory.load().warnings
    assert [warning.removeprefix(place).partition(":")[0] for warning in warnings] == keys


def test_warns_that_eventlet_is_deprecated(inventory: Inventory) -> None:
    inventory.nodes(f"name: n, {NODE}, pool: eventlet")
    cluster = inventory.load()
    assert cluster.worker_nodes[0].pool == "eventlet"
    [warning] = cluster.warnings
    assert warning.startswith("deploy/clusters/test/group_vars/all.yml:5: worker_nodes[0].pool: ")
    assert "`pool: gevent`" in warning


# Mistakes in hosts.yml and around it


NO_WORKERS = "the group workers is missing; a cluster needs brokers, results, workers, schedulers, monitors"
HOSTS_MISTAKES = {
    "a misspelt group": (
        ("workers:", "wrokers:"),
        [
            f"hosts.yml: {NO_WORKERS}",
            "hosts.yml:3: wrokers: unknown group. Did you mean 'workers'?",
        ],
    ),
    "a group of one's own": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {h1: }}\nzzz: {hosts: {h1: }}"),
        [f"hosts.yml:6: zzz: unknown group. List it in the `children` of one of: {', '.join(GROUPS)}"],
    ),
    "an empty group": (
        ("monitors: {hosts: {h1: }}", "monitors:"),
        ["hosts.yml:5: monitors: the group has no hosts"],
    ),
    "a list of hosts": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: [h1]}"),
        [("hosts.yml:5: monitors.hosts: must be a mapping: write each entry as `name:`, without a dash")],
    ),
    "a misspelt section": (
        ("monitors: {hosts:", "monitors: {host:"),
        ["hosts.yml:5: monitors.host: unknown key. Did you mean 'hosts'?"],
    ),
    "a group that is a list": (
        ("monitors: {hosts: {h1: }}", "monitors: [h1]"),
        ["hosts.yml:5: monitors: must be a mapping with hosts, children or vars"],
    ),
    "an even number of brokers": (
        ("brokers: {hosts: {h1: }}", "brokers: {hosts: {h1: , h2: }}"),
        ["hosts.yml:1: brokers: has 2 hosts (h1, h2), but a quorum needs 1, 3, 5 or 7"],
    ),
    "an even number of result stores": (
        ("results: {hosts: {h1: }}", "results: {hosts: {'h[1:2]': }}"),
        ["hosts.yml:2: results: has 2 hosts (h1, h2), but a quorum needs 1, 3 or 5"],
    ),
    "a bad host name": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {'h1:22': }}"),
        [
            (
                "hosts.yml:5: monitors.hosts.h1:22: invalid host name: use letters, digits, dots, - and _,"
                " or a range such as h[1:3]"
            )
        ],
    ),
    "a range backwards": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {'h[3:1]': }}"),
        [
            (
                "hosts.yml:5: monitors.hosts.h[3:1]: expands to 0 hosts:"
                " use an ascending range of 1 to 1000 hosts, like h[1:3]"
            )
        ],
    ),
    "a range of letters": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {'h[a:c]': }}"),
        [
            (
                "hosts.yml:5: monitors.hosts.h[a:c]: invalid host name: use letters, digits, dots, - and _,"
                " or a range such as h[1:3]"
            )
        ],
    ),
    "a setting of the kit at a host": (
        ("h2: {ansible_host: 192.0.2.2}", "h2: {concurrency: 5}"),
        [
            (
                "hosts.yml:3: workers.hosts.h2.concurrency: has no effect in hosts.yml: only ansible_*"
                " variables are allowed here. Move it to group_vars/all.yml"
            )
        ],
    ),
    "a password that Ansible would read as an octal number": (
        ("h2: {ansible_host: 192.0.2.2}", "h2: {ansible_host: 192.0.2.2, ansible_password: 0123}"),
        [
            (
                "hosts.yml:3: workers.hosts.h2.ansible_password: YAML reads 0123 as 83 (base 8):"
                " write 123, or '0123' for a string"
            )
        ],
    ),
    "a host in no group": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {h1: }}\nall: {hosts: {spare: }}"),
        [
            (
                "hosts.yml:6: all.hosts.spare: is in none of the groups brokers, results, workers,"
                " schedulers, monitors: nothing would run on it"
            )
        ],
    ),
    "a group inside itself": (
        ("monitors: {hosts: {h1: }}", "monitors: {children: {monitors: }, hosts: {h1: }}"),
        ["hosts.yml:5: monitors: is a child of itself"],
    ),
    "not YAML": (
        ("monitors: {hosts: {h1: }}", "monitors: {hosts: {h1: }"),
        ["hosts.yml:6: not valid YAML: did not find expected ',' or '}' (while parsing a flow mapping)"],
    ),
}


@pytest.mark.parametrize(("change", "problems"), HOSTS_MISTAKES.values(), ids=HOSTS_MISTAKES)
def test_reports_invalid_hosts_file(
    inventory: Inventory, change: tuple[str, str], problems: list[str]
) -> None:
    text = (inventory.directory / "hosts.yml").read_text()
    assert change[0] in text
    inventory.hosts(text.replace(*change))
    assert inventory.problems == problems


def test_the_clusters_scheduler_comes_first_in_a_list(inventory: Inventory) -> None:
    inventory.settings(x="beat_scheduler: [jobs:Scheduler, cluster]")
    assert inventory.load().app_scheduler == "cluster, jobs:Scheduler"


def test_rejects_empty_or_missing_hosts_file(inventory: Inventory) -> None:
    inventory.hosts("")
    assert inventory.problems == ["hosts.yml: defines no groups"]
    inventory.hosts("- a\n")
    assert inventory.problems == ["hosts.yml: must be a mapping of groups"]
    (inventory.directory / "hosts.yml").unlink()
    assert inventory.problems == ["hosts.yml: cannot be read: No such file or directory"]


def test_rejects_missing_or_non_mapping_settings_file(inventory: Inventory) -> None:
    (inventory.directory / "group_vars" / "all.yml").unlink()
    assert inventory.problems == ["group_vars/all.yml: file not found: create it with the cluster's settings"]
    inventory.write("- a\n")
    assert inventory.problems == ["group_vars/all.yml: must be a mapping: `key: value` lines"]


def test_reports_yaml_syntax_error_in_settings(inventory: Inventory) -> None:
    inventory.settings(queues="queues:\n\t- default")
    assert inventory.problems == [
        (
            "group_vars/all.yml:4: not valid YAML: found character that cannot start any token"
            " (while scanning for the next token); indent with spaces, not tabs"
        )
    ]


def test_rejects_settings_outside_group_vars_all(inventory: Inventory) -> None:
    inventory.write("ansible_user: admin\nstop_timeout: 5\n", "group_vars/workers.yml")
    inventory.write("port_base: 5000\n", "host_vars/h1/main.yml")
    effect = (
        "has no effect in this file: only ansible_* variables are allowed here. Move it to group_vars/all.yml"
    )
    assert inventory.problems == [
        f"group_vars/workers.yml:2: stop_timeout: {effect}",
        f"host_vars/h1/main.yml:1: port_base: {effect}",
    ]


def test_rejects_extra_inventory_file(inventory: Inventory) -> None:
    inventory.write("# notes\n", "README.md")
    inventory.write("", ".hidden")
    assert inventory.load()
    inventory.write("workers: {}\n", "more.yml")
    assert inventory.problems == [
        "more.yml: Ansible would read this file, but clusterkit reads only hosts.yml: move it away"
    ]


def test_rejects_both_all_file_and_all_directory(inventory: Inventory) -> None:
    inventory.write("log_level: DEBUG\n", "group_vars/all/main.yml")
    assert "group_vars/all.yml: is ignored because group_vars/all exists: merge the two" in inventory.problems


def test_skips_vault_file_with_a_warning(inventory: Inventory) -> None:
    settings = (inventory.directory / "group_vars" / "all.yml").read_text()
    (inventory.directory / "group_vars" / "all.yml").unlink()
    inventory.write(settings, "group_vars/all/main.yml")
    inventory.write("$ANSIBLE_VAULT;1.1;AES256\n6162\n", "group_vars/all/vault.yml")
    assert inventory.load().warnings == (
        (
            "deploy/clusters/test/group_vars/all/vault.yml: is encrypted and was skipped;"
            " keep clusterkit settings out of it"
        ),
    )


def test_loading_does_not_import_ansible() -> None:
    code = (
        "import sys, clusterkit.ops.inventory.loader;"
        " print([m for m in sys.modules if m.startswith('ansible')])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={"PYTHONPATH": str(ROOT / "deploy")},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == "[]"


def test_commands_name_the_cluster_unless_it_is_the_default(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLUSTER", "production")
    assert load("local", ROOT).command("cluster up") == "clusterkit cluster up --cluster local"
    monkeypatch.delenv("CLUSTER")
    assert load("local", ROOT).command("cluster up") == "clusterkit cluster up"
    lab = load("example", ROOT)
    assert lab.command("host drain", "h4") == "clusterkit host drain h4 --cluster example"
    assert lab.command("submit", "t", "[1, 2]") == "clusterkit submit t '[1, 2]' --cluster example"
    elsewhere = inventory.load()
    assert elsewhere.command("cluster up") == f"clusterkit cluster up --cluster {elsewhere.typed}"


def test_accepts_only_supported_python_versions(inventory: Inventory) -> None:
    inventory.settings(python="python: 3.13")
    assert inventory.load().python == "3.13"
    inventory.settings(python="python: '3.10'")
    with pytest.raises(InventoryError, match=r"unsupported Python version '3\.10'"):
        inventory.load()


def test_a_local_cluster_may_take_the_number_of_a_port_that_it_does_not_use(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "deploy/clusters/local", folder := tmp_path / "deploy/clusters/local")
    settings = "celery_app: shop\nservice_backend: supervisor\nports: {flower: 24556, results: 24380}"
    (folder / "group_vars/all.yml").write_text(settings)
    assert load("local", tmp_path).ports.flower == 24556
