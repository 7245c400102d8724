"""Unsafe settings of existing servers: refused before a deployment, and reported when they are set later.

The broker's login is only a `policymaker`, and the store denies CONFIG and ACL. Nothing is deployed.
"""

from __future__ import annotations

import io
import json
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from rich.console import Console

from clusterkit.ops.cli import views
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import cluster_files
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight import store as store_checks
from clusterkit.ops.health.preflight.report import Report
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.deploy import existing_servers, up
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.servers import provider

pytestmark = pytest.mark.alone
QUIET = Console(file=io.StringIO())
MONTH = 28 * 86_400_000
#: Words of the refusal -> the API's kind of object, its name and its content.
BROKER_FAULTS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "`expires`": ("operator-policies", "idle", {"pattern": "delayed", "definition": {"expires": MONTH}}),
    "`message-ttl`": (
        "policies",
        "old",
        {"pattern": "", "priority": -1, "definition": {"message-ttl": MONTH}},
    ),
    "outranks": ("policies", "top", {"pattern": "^default$", "priority": 1, "definition": {"max-length": 9}}),
    "`max-queues`": ("vhost-limits", "max-queues", {"value": 20}),
}
FAULTS = [*BROKER_FAULTS, "volatile-lru", "denies EVAL"]

Describe = Callable[..., Cluster]


@pytest.fixture(scope="module")
def amazon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[provider.Broker]:
    with provider.broker(tmp_path_factory.mktemp("provider")) as site:
        yield site


@pytest.fixture
def broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[provider.Broker]:
    """The run's shared broker, or one with Amazon MQ's limits if the test uses the fixture `amazon`."""
    if "amazon" in request.fixturenames:
        site: provider.Broker = request.getfixturevalue("amazon")
        yield site
        site.api.request("DELETE", f"vhosts/{site.vhosts.pop()}")  # the broker allows 100 exchanges
    else:
        with provider.shared_broker(tmp_path) as site:
            yield site


@pytest.fixture
def store(tmp_path: Path) -> Iterator[provider.Store]:
    with provider.store(tmp_path) as site:
        yield site


@pytest.fixture
def describe(broker: provider.Broker, store: provider.Store, tmp_path: Path) -> Describe:
    """A function that returns a cluster in a new virtual host, with these further inventory keys."""
    urls = broker.settings(uuid.uuid4().hex[:8], "policymaker") | store.settings(1)
    (folder := tmp_path / "shop" / "group_vars").mkdir(parents=True)
    groups = {name: {"hosts": {"localhost": None}} for name in ("workers", "schedulers", "monitors")}
    (folder.parent / "hosts.yml").write_text(yaml.safe_dump(groups))

    def load(**keys: object) -> Cluster:
        settings = {"celery_app": "none:app", "service_backend": "supervisor", "queues": {"default": {}}}
        (folder / "all.yml").write_text(yaml.safe_dump(settings | urls | keys))
        return loader.load(folder.parent, tmp_path)

    return load


def add_fault(name: str, broker: provider.Broker, store: provider.Store) -> None:
    with store.admin() as admin:
        if name in BROKER_FAULTS:
            kind, key, body = BROKER_FAULTS[name]
            broker.api.request("PUT", f"{kind}/{broker.vhosts[-1]}/{key}", body)
        elif name == "volatile-lru":
            admin.config_set("maxmemory-policy", name)
        else:
            admin.execute_command("ACL SETUSER", "default", "-@scripting")


def preflight(cluster: Cluster, *, probe: bool = True) -> Report:
    return checks.of_servers(existing_servers.resolved(cluster), own=False, probe=probe)


@pytest.mark.usefixtures("amazon")
def test_ends_with_the_guarantees_and_the_budget(describe: Describe, broker: provider.Broker) -> None:
    tenant, report = broker.tenant(), preflight(describe(max_message_size=524_288))
    assert {(flaw.name, flaw.verdict) for flaw in report.flaws} == {
        *((name, "weaker") for name in ("quorum-queues", "store-restart", "store-failover", "separation")),
        *((name, "unknown") for name in ("delays-on-restart", "node-limits")),
    }, report.flaws
    assert report.store_replicas == 1
    assert broker.tenant() == tenant
    assert [broker.api.query(f"{kind}/{broker.vhosts[-1]}") for kind in ("queues", "policies")] == [[], []]
    views.show_guarantees(report, Console(file=(shown := io.StringIO()), width=400))
    for text in (shown.getvalue(), json.dumps(report.to_json())):
        assert all(words in text for words in ("524,288 bytes", "exchanges", "is no administrator"))
        assert not any(password in text for password in broker.passwords)


@pytest.mark.gate
@pytest.mark.parametrize("name", FAULTS)
def test_up_refuses_before_any_change(
    name: str, describe: Describe, broker: provider.Broker, store: provider.Store
) -> None:
    add_fault(name, broker, store)
    with pytest.raises(PreflightError) as refusal:
        up.up(describe(), QUIET)
    assert [name in str(problem) for problem in refusal.value.problems] == [True]
    assert broker.api.query(f"queues/{broker.vhosts[-1]}") == []
    with store.admin(1) as admin:
        assert admin.keys() == []


@pytest.mark.gate
def test_status_reports_what_a_provider_sets_later(
    describe: Describe, broker: provider.Broker, store: provider.Store
) -> None:
    cluster = existing_servers.resolved(describe()).with_existing(store_replicas=1)
    with Progress("", [], QUIET) as progress:
        existing_servers.converge(cluster, progress)
    cluster_files.write_here(cluster, secrets.of(cluster), {})
    for name in FAULTS:
        add_fault(name, broker, store)
    with store.admin() as admin:
        (unused,) = store_checks.check(cluster, admin, 0).flaws[1:]
    assert "do not wait for the result store's replicas" in unused.what
    with store.without_replica():
        found = checks.status_of(describe(), lambda: Hosts(())).problems
    for words in (*FAULTS, "lost its last replica"):
        assert sum(words in line for line in found) == 1, (words, found)


@pytest.mark.parametrize(
    ("queues", "words"),
    [(1, "set `max_message_size: 524288`"), (11, "consumers per channel"), (70, "queue limit")],
)
@pytest.mark.usefixtures("amazon")
def test_probes_find_the_limits_that_the_api_does_not_report(
    describe: Describe, queues: int, words: str
) -> None:
    names = ["default", *(f"q{number}" for number in range(1, queues))]
    cluster = describe(queues={name: {} for name in names}, worker_nodes=[{"name": "all", "queues": names}])
    (refused,) = preflight(cluster).refused
    assert words in str(refused)


@pytest.mark.usefixtures("amazon")
def test_refuses_a_broker_without_room_for_the_exchanges(describe: Describe, broker: provider.Broker) -> None:
    (refused,) = preflight(describe(app_exchanges=[f"x{number}" for number in range(60)])).refused
    assert "exchange limit" in refused.what
    assert "preflight" not in str(broker.api.query(f"exchanges/{broker.vhosts[-1]}"))


def test_a_store_that_hides_its_settings_is_never_said_to_hold(describe: Describe, tmp_path: Path) -> None:
    with provider.store(tmp_path, denied=("config", "acl", "info", "wait")) as hiding:
        report = preflight(describe(**hiding.settings()), probe=False)
    verdicts = {check.name: check.verdict for check in report.checks}
    assert [verdicts[name] for name in ("no-eviction", "store-restart", "store-failover")] == [
        *("unknown", "unknown", "weaker")
    ]
    assert report.store_replicas == 0


def test_refuses_cluster_mode(describe: Describe, tmp_path: Path) -> None:
    # Without INFO, as behind a provider's proxy, only the store's behaviour shows it.
    with provider.store(tmp_path, replica=False, denied=("info",), cluster_enabled="yes") as sharded:
        with pytest.raises(PreflightError, match="runs in cluster mode or is sharded"):
            up.up(describe(**sharded.settings()), QUIET)
        with pytest.raises(ClusterUnreachableError, match="cluster mode is not supported"):
            up.up(describe(**sharded.settings(1)), QUIET)
