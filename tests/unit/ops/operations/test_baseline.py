"""An `up` is left out only if nothing that it goes by changed, and nothing that the last one left."""

from __future__ import annotations

import contextlib
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import footprint
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.operations import baseline, prepare, up
from clusterkit.ops.operations.baseline import Baseline
from clusterkit.ops.operations.credentials import Keys
from clusterkit.ops.operations.prepare import Prepared
from clusterkit.ops.remote import playbook, session, status
from clusterkit.ops.remote.models import Hosts, NodeStatus
from clusterkit.ops.remote.playbook import Outcome
from clusterkit.ops.state import app_environment, variable_changes
from clusterkit.ops.state.releases import Record
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE
from tests.unit.ops.operations.test_playbook_variables import FACTS, QUIET, for_release

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


@pytest.fixture
def private(inventory: Inventory) -> Cluster:
    """A cluster of this machine with the files that services read, and one that they write."""
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    playbook = inventory.root / "ansible" / "up.yml"
    playbook.parent.mkdir()
    playbook.write_text("---\n")
    cluster = inventory.load()
    for name in ("worker/cluster.json", "valkey/settings.conf", "valkey/dump.rdb", "rabbitmq/data/queue"):
        path = cluster.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("as it was")
    return cluster


def listed(cluster: Cluster) -> list[str]:
    done = subprocess.run(
        ["/bin/sh", "-c", footprint.command(cluster)], capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()


def change_and_set_the_time_back(path: Path) -> None:
    path.write_text("something ")
    subprocess.run(["touch", "--date=2020-01-01", str(path)], check=True)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (lambda home: change_and_set_the_time_back(home / "worker/cluster.json"), "worker/cluster.json"),
        (lambda home: (home / "worker/cluster.json").chmod(0o604), "worker/cluster.json"),
        (lambda home: (home / "valkey/settings.conf").unlink(), "valkey/settings.conf"),
        (lambda home: (home / "worker").chmod(0o777), "worker"),
        (lambda home: (home / "rabbitmq/override.conf").touch(), "rabbitmq/override.conf"),
        (lambda home: (home / "valkey/dump.rdb").write_text("new results"), ""),
        (lambda home: (home / "rabbitmq/data/queue").write_text("new messages"), ""),
        (lambda _: None, ""),
    ],
)
def test_what_somebody_did_to_the_kits_files_is_found(
    private: Cluster, change: Callable[[Path], Any], told: str
) -> None:
    before = {"localhost": listed(private)}
    change(private.home)
    found = baseline.difference(before, {"localhost": listed(private)})
    assert found == (f"localhost: {told}" if told else "")


def test_a_host_that_says_nothing_is_a_difference() -> None:
    before = {"h1": ["cores: 2"], "h2": ["cores: 2"]}
    assert baseline.difference(before, {"h1": ["cores: 2"]}) == "h2: cores"


def test_a_run_goes_by_the_inventory_the_secrets_and_the_playbooks(
    inventory: Inventory, private: Cluster
) -> None:
    def order() -> str:
        return baseline.order(private, for_release(private))

    orders = [order()]
    assert order() == orders[0]
    (inventory.root / "ansible" / "up.yml").write_text("--- # other\n")
    orders.append(order())
    inventory.write("h: {ansible_python_interpreter: /opt/python}", "host_vars/localhost.yml")
    orders.append(order())
    (private.state_dir / "secrets.yml").unlink()
    orders.append(order())
    assert len({*orders}) == len(orders)


def test_another_certificate_is_another_order(inventory: Inventory) -> None:
    file = inventory.directory / "hosts.yml"
    file.write_text(file.read_text().replace("{h1: }", "{h1: {ansible_host: 192.0.2.1}}", 1))
    (inventory.root / "ansible").mkdir()
    cluster = inventory.load()
    variables = for_release(cluster)
    first = baseline.order(cluster, variables)
    pki = Keys.load(cluster).pki
    assert pki
    other = {**variables["cluster_pki"], "ca": f"{pki.ca}\n"}
    assert baseline.order(cluster, {**variables, "cluster_pki": other}) != first


def test_a_baseline_is_kept_for_the_owner_alone_until_it_is_forgotten(private: Cluster) -> None:
    kept = Baseline(
        "digest", {"localhost": HostFacts(**FACTS)}, {"localhost": ["cores: 2"]}, ["users app: 1"]
    )
    private.state_dir.mkdir(exist_ok=True)
    kept.save(private)
    assert (private.state_dir / "baseline.json").stat().st_mode & 0o777 == 0o600
    assert Baseline.load(private) == kept
    assert Baseline.load(private) != replace(kept, order="other")
    baseline.forget(private)
    assert Baseline.load(private) is None


@pytest.fixture
def deployed(private: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster with release `r1` as its last run left it; nothing of it runs."""
    built = release.Release("r1", {release.Target("3.11", "x86_64"): Path("r1.tar")})
    monkeypatch.setattr(release, "build", lambda *_: built)
    monkeypatch.setattr(baseline, "as_it_was", lambda *_: ())
    private.state_dir.mkdir(exist_ok=True)
    Record.load(private).deployed("r1", "up", "shop", {})
    order = baseline.order(private, for_release(private))
    Baseline(order, {"h1": HostFacts(**FACTS)}, {"h1": ["cores: 2"]}, []).save(private)
    return private


def look(cluster: Cluster) -> baseline.Unchanged | None:
    progress = Progress("", [], QUIET)
    return baseline.unchanged(cluster, app_environment.load(cluster), Record.load(cluster), "", progress)


def test_a_release_that_did_not_go_through_its_hooks_is_a_change(deployed: Cluster) -> None:
    assert look(deployed) is None
    Record.load(deployed).record_hooks([])
    assert look(deployed) == baseline.Unchanged("r1", ())


def test_an_app_for_the_python_that_hosts_have_by_now_is_not_refused(
    deployed: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise ReleaseError("not for Python 3.11")

    monkeypatch.setattr(release, "build", refuse)
    monkeypatch.setattr(baseline, "_ask_hosts", lambda _: (Hosts(()), {"h1": ["cores: 2"]}))
    with pytest.raises(ReleaseError):
        look(deployed)
    monkeypatch.setattr(baseline, "_ask_hosts", lambda _: (Hosts(()), {"h1": ["cores: 4"]}))
    assert look(deployed) is None


def test_a_broker_that_does_not_tell_ends_no_run_that_is_done(private: Cluster) -> None:
    baseline.keep(private, "digest", {}, Outcome(), ())
    assert Baseline.load(private) is None


def test_while_a_worker_node_that_was_replaced_has_a_task_there_is_no_baseline(
    private: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(baseline, "_at_broker", lambda _: [])
    node = NodeStatus("cpu@h1", "prefork", 2, ("cpu",), 2, 1, 0, 60, "", retiring=True)
    baseline.keep(private, "digest", {}, Outcome(), [node])
    assert Baseline.load(private) is None
    baseline.keep(private, "digest", {}, Outcome(), [replace(node, retiring=False)])
    assert Baseline.load(private)


def test_another_version_of_the_broker_is_a_difference(
    private: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Packages may be new for long before the broker is restarted; then there are feature flags to enable."""

    def of(version: str) -> list[str]:
        told = SimpleNamespace(
            version=lambda: version,
            definitions=lambda: dict.fromkeys(baseline._SECTIONS, ()),
            items=lambda *_: (),
        )
        monkeypatch.setattr(session, "administrator", lambda _: contextlib.nullcontext(told))
        return baseline._at_broker(private)

    assert baseline.difference({"broker": of("4.0.5")}, {"broker": of("4.1.0")}) == "broker: version"


def test_what_is_edited_while_a_run_is_under_way_is_a_change_for_the_next_one(
    inventory: Inventory, private: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, environment, variables = Keys.load(private), app_environment.load(private), for_release(private)
    ready = Prepared(
        {"h1": HostFacts(**FACTS)},
        keys,
        release.Release("r1", {}),
        variables,
        environment,
        variable_changes.compare(private, environment, keys.secrets),
    )
    before = baseline.order(private, variables)

    def run(*_: Any) -> Outcome:
        (inventory.root / "ansible" / "up.yml").write_text("--- # of the next version\n")
        return Outcome()

    monkeypatch.setattr(prepare, "prepare", lambda *_: ready)
    monkeypatch.setattr(prepare, "task_names", lambda *_, **__: {})
    monkeypatch.setattr(playbook, "phases", lambda *_: [])
    monkeypatch.setattr(playbook, "preloaded", lambda *_: contextlib.nullcontext(run))
    monkeypatch.setattr(up, "_prove", lambda *_: None)
    monkeypatch.setattr(session, "operator_app", lambda _: None)
    monkeypatch.setattr(status, "nodes", lambda *_: ())
    monkeypatch.setattr(baseline, "_at_broker", lambda _: [])
    up.up(private, QUIET)
    kept = Baseline.load(private)
    assert kept
    assert kept.order == before != baseline.order(private, variables)
