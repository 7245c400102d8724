"""Planning of the Compose project, without a Docker engine."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import stat
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from rich.console import Console

from clusterkit.ops.build import project as app_project
from clusterkit.ops.build.images import ComposeRelease
from clusterkit.ops.cli import compose as cli
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.compose import compose, dockerignore, export, folder, images
from clusterkit.ops.compose import plan as composeplan
from clusterkit.ops.compose.plan import Project, Service
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.credentials.secrets import Secrets
from clusterkit.runtime.errors import BadInputError, NoClusterError
from clusterkit.runtime.release.environment import VARIABLE, packed

ROOT = Path(__file__).resolve().parents[4]
FOLDER = ROOT / "compose"
SOURCES = images.Sources("trixie", {"worker/wheels/app/a.whl": b""}, {name: {} for name in images.CONTEXTS})


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return loader.load("compose", ROOT)


@pytest.fixture(scope="module")
def passwords() -> Secrets:
    return secrets.generate()


@pytest.fixture(scope="module")
def planned(cluster: Cluster, passwords: Secrets) -> dict[str, Service]:
    return plan(cluster, passwords)


def plan(cluster: Cluster, passwords: Secrets, *variants: str, brokers: int = 1) -> dict[str, Service]:
    project = composeplan.project(cluster, list(variants), brokers)
    services = composeplan.services(project, passwords, app_environment.load(cluster), "trixie")
    return {service.name: service for service in services}


def files_of(project: Project, passwords: Secrets) -> dict[str, bytes]:
    planned = composeplan.services(project, passwords, app_environment.load(project.cluster), "trixie")
    return folder.contents(project, planned, SOURCES, {})


def exported(cluster: Cluster, passwords: Secrets) -> dict[str, bytes]:
    return files_of(replace(composeplan.project(cluster, []), exported=True), passwords)


def compose_services(cluster: Cluster, brokers: int = 1) -> dict[str, dict[str, Any]]:
    files = files_of(composeplan.project(cluster, [], brokers), secrets.generate())
    return dict(yaml.safe_load(files["compose.yaml"])["services"])


def test_default_project_has_one_broker_and_the_inventory_nodes(cluster: Cluster) -> None:
    project = composeplan.project(cluster, [])
    assert project.cluster.group("brokers") == ("broker1",)
    assert project.cluster.worker_nodes == cluster.worker_nodes
    assert [name for name, _ in project.cluster.expected_nodes()] == [
        "cpu@worker",
        "io@worker",
        "default@worker",
    ]


@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads"])
def test_variant_changes_only_the_pool_of_the_io_node(pool: str, cluster: Cluster) -> None:
    varied = composeplan.project(cluster, [pool]).cluster
    changed = [
        (new.name, new.pool)
        for new, old in zip(varied.worker_nodes, cluster.worker_nodes, strict=True)
        if new != old
    ]
    assert changed == [("io", pool)]


def test_variant_drops_the_keys_that_its_pool_refuses(cluster: Cluster) -> None:
    keys = {"pool": "prefork", "max_wait": 0.5, "max_tasks_per_child": 9, "time_limit": 7}
    io = next(node for node in cluster.worker_nodes if node.name == "io").model_copy(update=keys)
    [node] = composeplan.project(
        cluster.model_copy(update={"worker_nodes": (io,)}), ["threads"]
    ).cluster.worker_nodes
    assert (node.max_wait, node.max_tasks_per_child, node.time_limit) == (None, None, 7)


def test_three_brokers_are_known_to_clients_and_services(cluster: Cluster, passwords: Secrets) -> None:
    project = composeplan.project(cluster, [], 3)
    assert project.cluster.group("brokers") == ("broker1", "broker2", "broker3")
    services = plan(cluster, passwords, brokers=3)
    for name in ("broker1", "broker2", "broker3"):
        members = services[name].files["rabbitmq/conf.d/members.conf"]
        assert all(f"@{broker}.compose.internal" in members for broker in ("broker1", "broker2", "broker3"))


def test_unknown_variant_suggests_a_known_one(cluster: Cluster) -> None:
    with pytest.raises(BadInputError, match="Did you mean 'gevent'"):
        composeplan.project(cluster, ["gvent"])


def test_each_node_of_the_inventory_becomes_a_service(cluster: Cluster) -> None:
    node = cluster.worker_nodes[0].model_copy(update={"name": "mail"})
    changed = cluster.model_copy(update={"worker_nodes": (node,)})
    assert list(compose_services(changed)) == ["broker1", "store", "worker-mail", "scheduler", "flower"]
    with pytest.raises(BadInputError, match="worker-io, but the inventory has no such worker node"):
        composeplan.project(changed, ["gevent"])


def test_publishes_inventory_ports_on_loopback(cluster: Cluster) -> None:
    for name, service in compose_services(cluster, 3).items():
        for port in service.get("ports", ()):
            address = port.split(":")[0]
            assert ipaddress.ip_address(address).is_loopback
            assert address == cluster.listen_address(name)


def test_services_run_with_least_privilege(cluster: Cluster) -> None:
    common = yaml.safe_load((FOLDER / "services.yaml").read_text())["services"]
    for name, service in compose_services(cluster, 3).items():
        inherited = common[service["extends"]["service"]]
        assert (inherited["read_only"], inherited["cap_drop"]) == (True, ["ALL"]), name
        assert inherited["security_opt"] == ["no-new-privileges:true"], name
        assert inherited["restart"] == "unless-stopped", name
        assert inherited["logging"] == {"driver": "local"}, f"{name} may fill the disk with its log"
        assert inherited["healthcheck"], name
        assert service["stop_grace_period"], name
        assert not {"privileged", "cap_add", "network_mode", "pid"} & service.keys(), name


@pytest.mark.parametrize("image", ["broker", "results", "worker"])
def test_no_image_runs_as_root(image: str) -> None:
    users = [
        line.split()[1]
        for line in (FOLDER / "images" / image / "Dockerfile").read_text().splitlines()
        if line.startswith("USER")
    ]
    assert len(users) == list(images.CONTEXTS.values()).count(image)
    assert all(user.startswith("clusterkit-") for user in users)


def test_services_get_files_and_command_from_their_role(planned: dict[str, Service]) -> None:
    broker, store = planned["broker1"], planned["store"]
    assert broker.environment["CLUSTERKIT_COMMAND"].endswith("/rabbitmq-server")
    assert broker.environment["CLUSTERKIT_BESIDE"].startswith("/usr/bin/epmd")
    assert "listeners.tcp.1 = 0.0.0.0:26672" in broker.files["rabbitmq/rabbitmq.conf"]
    assert "port 26379" in store.files["valkey/settings.conf"]
    command = planned["worker-cpu"].environment["CLUSTERKIT_COMMAND"]
    assert command.startswith("/opt/clusterkit/releases/current/venv/bin/clusterkit-worker run ")
    assert "--hostname cpu@worker$(replica) --pool $CLUSTERKIT_POOL" in command
    assert planned["worker-cpu"].environment["CLUSTERKIT_CONCURRENCY"] == "1 * cores + 0"
    assert "/clusterkit-worker run --pidfile= " in planned["scheduler"].environment["CLUSTERKIT_COMMAND"]
    assert " flower " in planned["flower"].environment["CLUSTERKIT_COMMAND"]


def test_other_pools_drop_prefork_options(cluster: Cluster, passwords: Secrets) -> None:
    nodes = tuple(node.model_copy(update={"max_tasks_per_child": 9}) for node in cluster.worker_nodes)
    cluster = cluster.model_copy(update={"worker_nodes": nodes})
    assert "--max-tasks-per-child" in plan(cluster, passwords)["worker-io"].environment["CLUSTERKIT_COMMAND"]
    varied = plan(cluster, passwords, "gevent")["worker-io"].environment
    assert "--max-tasks-per-child" not in varied["CLUSTERKIT_COMMAND"]
    assert (varied["CLUSTERKIT_POOL"], varied["CLUSTERKIT_CONCURRENCY"]) == ("gevent", "100")


def test_the_asyncio_pool_is_celerys_custom_pool(cluster: Cluster, passwords: Secrets) -> None:
    nodes = tuple(node.model_copy(update={"pool": "asyncio"}) for node in cluster.worker_nodes)
    found = plan(cluster.model_copy(update={"worker_nodes": nodes}), passwords)["worker-io"].environment
    assert found["CLUSTERKIT_POOL"] == "custom"
    assert found["CELERY_CUSTOM_WORKER_POOL"] == "clusterkit.runtime.worker.execute.asyncio_pool:TaskPool"


def test_services_use_host_names_and_one_name_for_all_brokers(planned: dict[str, Service]) -> None:
    for name, role in (("worker-io", "worker"), ("scheduler", "scheduler"), ("flower", "flower")):
        file = planned[name].files[f"{role}/cluster.json"]
        assert "@brokers.compose.internal:26672//" in file
        assert "@store.compose.internal:26379/0" in file
        assert "127.0.0.1" not in file
    assert "@brokers.compose.internal:26674/api/" in planned["flower"].files["flower/flower.py"]


def test_no_password_is_in_an_environment_or_a_command(
    planned: dict[str, Service], passwords: Secrets
) -> None:
    known = {*passwords.broker.values(), *passwords.results.values(), *passwords.flower.values()}
    known.add(passwords.erlang_cookie)
    for service in planned.values():
        for value in service.environment.values():
            assert not [secret for secret in known if secret in value], service.name


def test_fingerprint_covers_all_files_except_the_definitions(
    cluster: Cluster, passwords: Secrets, planned: dict[str, Service]
) -> None:
    limit = cluster.queues["cpu"].model_copy(update={"delivery_limit": 5})
    longer = cluster.worker_nodes[0].model_copy(update={"time_limit": 9_000_000})
    queues = plan(cluster.model_copy(update={"queues": {**cluster.queues, "cpu": limit}}), passwords)
    nodes = plan(cluster.model_copy(update={"worker_nodes": (longer, *cluster.worker_nodes[1:])}), passwords)

    def fingerprint(services: dict[str, Service]) -> str:
        return services["broker1"].environment["CLUSTERKIT_FINGERPRINT"]

    assert queues["broker1"].files != planned["broker1"].files
    assert fingerprint(queues) == fingerprint(planned)
    assert fingerprint(nodes) != fingerprint(planned)  # consumer_timeout follows the longest task


def test_an_export_restarts_the_broker_to_apply_a_changed_policy(
    cluster: Cluster, passwords: Secrets
) -> None:
    limit = cluster.queues["cpu"].model_copy(update={"delivery_limit": 5})
    changed = exported(cluster.model_copy(update={"queues": {**cluster.queues, "cpu": limit}}), passwords)
    assert changed["secrets/broker1.env"] != exported(cluster, passwords)["secrets/broker1.env"]


@pytest.mark.parametrize("brokers", [1, 3])
def test_only_a_single_broker_declares_queues_at_boot(
    brokers: int, cluster: Cluster, passwords: Secrets
) -> None:
    imported = json.loads(plan(cluster, passwords, brokers=brokers)["broker1"].files["rabbitmq/users.json"])
    assert ("queues" in imported) == (brokers == 1)


def test_generated_files_are_readable_only_by_containers_and_owner(
    cluster: Cluster, passwords: Secrets, tmp_path: Path
) -> None:
    project = composeplan.project(cluster.model_copy(update={"root": tmp_path}), ["gevent"])
    folder.write_own(project, files_of(project, passwords), "trixie")
    assert stat.S_IMODE((project.folder / "secrets").stat().st_mode) == 0o700
    assert stat.S_IMODE((project.folder / "secrets/broker1/rabbitmq/.erlang.cookie").stat().st_mode) == 0o644
    assert composeplan.variants_in(project.environment_file) == ["gevent"]


def test_mounts_writable_directories(cluster: Cluster, tmp_path: Path) -> None:
    own = cluster.worker_nodes[0].model_copy(update={"writable": ("/srv/reports",)})
    moved = cluster.model_copy(update={"root": tmp_path, "worker_nodes": (own, *cluster.worker_nodes[1:])})
    folder.write_own(Project(moved), {}, "trixie")
    assert stat.S_IMODE((moved.state_dir / "data/srv/reports").stat().st_mode) == 0o777
    services = compose_services(moved)
    assert services["worker-cpu"]["volumes"][2:] == ["../data/srv/reports:/srv/reports"]
    assert services["worker-io"]["volumes"][2:] == []


def test_no_password_or_local_path_of_an_export_reaches_git_or_a_release(
    cluster: Cluster, passwords: Secrets, tmp_path: Path
) -> None:
    folder.write(tmp_path / "cluster", exported(cluster, passwords), "trixie")
    assert list(app_project.files(tmp_path)) == []
    staged = subprocess.check_output(
        ["sh", "-c", "git init -q && git add . && git diff --cached"], cwd=tmp_path
    )
    assert b"worker-cpu" in staged
    for text in (*passwords.broker.values(), *passwords.results.values(), str(ROOT), str(tmp_path), ".whl"):
        assert text.encode() not in staged


def test_a_second_export_keeps_an_edit_or_refuses_to_replace_it(tmp_path: Path) -> None:
    files = {"compose.yaml": b"1", "secrets/a.env": b"1"}
    folder.write(tmp_path, files | {"obsolete": b""}, "trixie")
    for name in (*files, "own"):
        (tmp_path / name).write_text("edited")
    folder.write(tmp_path, files, "trixie", export._edits_to_keep(tmp_path, files))
    assert {(tmp_path / name).read_text() for name in (*files, "own")} == {"edited"}
    assert not (tmp_path / "obsolete").exists()
    with pytest.raises(PreflightError) as caught:
        export._edits_to_keep(tmp_path, {"compose.yaml": b"2", "own": b"2"})
    assert set(caught.value.problems) == {str(tmp_path / name) for name in (*files, "own")}


@pytest.mark.parametrize("name", ["../own", "{top}/own", "/{top}/own", "link/own", "secrets", "."])
def test_an_edited_record_deletes_nothing_outside_of_the_export(tmp_path: Path, name: str) -> None:
    target = tmp_path / "cluster"
    folder.write(target, {}, "trixie")
    (target / "link").symlink_to(tmp_path)
    (tmp_path / "own").touch()
    record = {"files": {name.format(top=tmp_path): hashlib.sha256().hexdigest()}}
    (target / app_project.EXPORT_RECORD).write_text(json.dumps(record))
    folder.write(target, {}, "trixie", export._edits_to_keep(target, {}))
    assert (tmp_path / "own").exists()


@pytest.mark.parametrize("name", ["secrets", "images", app_project.EXPORT_RECORD])
def test_an_export_writes_nothing_through_a_symbolic_link(tmp_path: Path, name: str) -> None:
    for each in ("cluster", "own"):
        (tmp_path / each).mkdir()
    (tmp_path / "cluster" / name).symlink_to(tmp_path / "own" / ("new" if name.startswith(".") else ""))
    with pytest.raises(BadInputError, match="symbolic link"):
        folder.write(tmp_path / "cluster", {"secrets/a": b"", "images/a": b""}, "trixie")
    assert not list((tmp_path / "own").iterdir())


def test_export_refuses_a_folder_with_other_files_passwords_or_debian(
    cluster: Cluster, passwords: Secrets, tmp_path: Path
) -> None:
    folder.write(tmp_path / "cluster", exported(cluster, passwords), "trixie")
    moved = cluster.model_copy(update={"root": tmp_path})
    with pytest.raises(BadInputError, match="not from an earlier export"):
        export.export(moved, tmp_path, Console(quiet=True))
    with pytest.raises(PreflightError, match="other passwords"):
        export.export(moved, tmp_path / "cluster", Console(quiet=True))
    with pytest.raises(PreflightError, match="uses Debian trixie"):
        export.export(moved, tmp_path / "cluster", Console(quiet=True), debian="forky")


def test_rejects_value_that_compose_cannot_parse() -> None:
    with pytest.raises(BadInputError, match="CLUSTERKIT_COMMAND"):
        folder._env_file({"CLUSTERKIT_COMMAND": "it's"})


@pytest.fixture
def project_with_data(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], compose._Compose]:
    """A factory for projects with data from a given Debian release, from an unknown one, or with no data.

    With `forky, by its containers`, `.cluster` was deleted and only the containers record the release.
    """

    def project(data: str) -> compose._Compose:
        moved = Project(cluster.model_copy(update={"root": tmp_path}))
        containers = [{"Config": {"Image": "clusterkit-worker:forky-0123456789ab"}}]
        monkeypatch.setattr(compose, "_containers", lambda _: containers if "containers" in data else [])
        if data in {"", "trixie", "forky"}:
            folder.write_own(moved, {}, data or "forky")
        monkeypatch.setattr(compose, "_with_data", lambda _: {"store"} if data else set())
        return compose._Compose(moved, [], Progress("", [], Console(quiet=True)))

    return project


@pytest.mark.parametrize(
    ("data", "requested", "made_of"),
    [
        ("", None, "trixie"),
        ("", "forky", "forky"),
        ("forky", None, "forky"),
        ("forky", "forky", "forky"),
        ("forky, by its containers", None, "forky"),
        ("of nobody knows which", None, "trixie"),
        ("of nobody knows which", "forky", "forky"),
    ],
)
def test_images_use_the_debian_release_of_the_existing_data(
    data: str,
    requested: ComposeRelease | None,
    made_of: str,
    project_with_data: Callable[[str], compose._Compose],
) -> None:
    assert project_with_data(data).release(requested) == made_of


@pytest.mark.parametrize(
    ("data", "requested"), [("trixie", "forky"), ("forky", "trixie"), ("forky, by its containers", "trixie")]
)
def test_rejects_debian_release_that_differs_from_the_data(
    data: str, requested: ComposeRelease, project_with_data: Callable[[str], compose._Compose]
) -> None:
    with pytest.raises(PreflightError, match=f"the server versions in {requested} may not read it") as caught:
        project_with_data(data).release(requested)
    assert "clusterkit compose down --volumes" in str(caught.value.next_step)


def test_two_checkouts_have_two_projects(cluster: Cluster, tmp_path: Path) -> None:
    here, there = Project(cluster), Project(cluster.model_copy(update={"root": tmp_path}))
    assert here.name.startswith("compose-")
    assert here.name != there.name


def test_status_fails_for_a_project_that_was_never_started(cluster: Cluster, tmp_path: Path) -> None:
    with pytest.raises(NoClusterError, match="never been started"):
        compose.current(cluster.model_copy(update={"root": tmp_path}))


@pytest.mark.parametrize(
    ("container", "shown"),
    [
        ({"Status": "running", "Running": True, "Health": {"Status": "healthy"}}, "running"),
        ({"Status": "running", "Running": True, "Health": {"Status": "unhealthy"}}, "unhealthy"),
        ({"Status": "running", "Running": True, "Health": {"Status": "starting"}}, "starting"),
        ({"Status": "exited", "Running": False, "Health": {"Status": "unhealthy"}}, "exited"),
    ],
)
def test_service_is_running_only_when_its_container_is_healthy(
    container: dict[str, Any], shown: str, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = {"Pid": 7, "StartedAt": "2026-01-02T03:04:05.123456789Z", **container}
    labels = {"com.docker.compose.service": "worker-io"}
    monkeypatch.setattr(compose, "_containers", lambda _: [{"Config": {"Labels": labels}, "State": state}])
    found = {service.name: service for service in compose.services(composeplan.project(cluster, []))}
    assert (found["worker-io"].host, found["worker-io"].state) == ("worker", shown)
    assert found["broker1"].state == "missing"


def test_project_can_have_its_own_variants(cluster: Cluster, tmp_path: Path) -> None:
    own = tmp_path / "compose/variants/database.yaml"
    own.parent.mkdir(parents=True)
    own.write_text("services: {db: {image: postgres}}")
    assert composeplan.project(cluster.model_copy(update={"root": tmp_path}), ["database"]).variants == (own,)


def test_rejects_cluster_that_is_not_a_compose_project() -> None:
    with pytest.raises(BadInputError, match="not a Compose project") as caught:
        cli._load("local")
    assert "clusterkit up --cluster local" in str(caught.value.next_step)


def test_app_containers_get_the_app_environment(cluster: Cluster, passwords: Secrets) -> None:
    nodes = [node.model_copy(update={"environment": {"A": node.name}}) for node in cluster.worker_nodes]
    varied = cluster.model_copy(update={"environment": {"A": "all"}, "worker_nodes": tuple(nodes)})
    found = {name: service.environment.get(VARIABLE) for name, service in plan(varied, passwords).items()}
    assert {name: text for name, text in found.items() if text} == {
        "scheduler": packed({"A": "all"}),
        **{f"worker-{node.name}": packed({"A": node.name}) for node in nodes},
    }


@pytest.mark.parametrize("patterns", [None, "secrets", "cluster/secrets\n*\n!cluster"])
def test_an_export_keeps_its_passwords_out_of_the_apps_images(tmp_path, patterns):
    app = tmp_path / "app"
    (app / "docker").mkdir(parents=True)
    (app / "docker/Dockerfile.dockerignore").write_text("*.log")
    if patterns:
        (app / ".dockerignore").write_text(patterns)
    files = [app / ".dockerignore", app / "docker/Dockerfile.dockerignore"]
    assert dockerignore.exclude(app / "cluster/secrets", {app}) == files
    for file in files:
        assert file.read_text().split()[-3:] == [
            "cluster/secrets",
            ".cluster/",
            "deploy/clusters/*/secrets.yml",
        ]
    assert files[0].read_text().startswith(f"{patterns}\n" if patterns else "#")
    assert dockerignore.exclude(app / "cluster/secrets", {app}) == []
    assert dockerignore.exclude(tmp_path / "outside/secrets", {app}) == []
