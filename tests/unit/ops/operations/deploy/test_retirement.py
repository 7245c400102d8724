"""The files that a host loses with a group. A temporary folder stands for the cluster's home."""

from __future__ import annotations

import sqlite3
import subprocess
import time
from contextlib import closing
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.operations.deploy import retirement
from clusterkit.ops.remote import session
from clusterkit.ops.state.records import deployed
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.history import schema

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster, Group
    from tests.unit.ops.conftest import Inventory

HISTORY, METRICS = "flower/state/history.db", "prometheus/data"
#: The fact of a monitor that has recorded without a gap.
WHOLE = {"last-gap": 0}
FILES = {
    *(
        "worker/cluster.json",
        "worker/sizes/cpu.json",
        "worker/state/report.pdf",
        "hook",
        "releases/r1/app.py",
    ),
    *("scheduler/cluster.json", "scheduler/state/celerybeat-schedule"),
    *("flower/logins.json", "flower/retry.json", HISTORY, "proxy/tls/key.pem"),
    *(
        "prometheus/prometheus.yml",
        f"{METRICS}/wal",
        "alertmanager/alertmanager.yml",
        "alertmanager/data/log",
    ),
    *("rabbitmq/.erlang.cookie", "rabbitmq/data/queue", "bin/rabbitmqctl"),
    *("valkey/settings.conf", "valkey/appendonlydir/1.aof", "bin/valkey-cli"),
}
MONITORS_SECRETS = {
    *("flower/logins.json", "flower/retry.json", "proxy/tls/key.pem"),
    *("prometheus/prometheus.yml", "alertmanager/alertmanager.yml"),
}
RECORDINGS = {HISTORY, f"{METRICS}/wal", "alertmanager/data/log"}


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """A cluster with every group on h1, and the further worker host h2."""
    return inventory.load()


@pytest.fixture
def home(tmp_path: Path) -> Path:
    for name in FILES:
        (path := tmp_path / "home" / name).parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return tmp_path / "home"


def run(job: retirement.Job, home: Path) -> str:
    return subprocess.check_output(["sh", "-ec", "\n".join(job.commands)], cwd=home, text=True)


def deleted(job: retirement.Job, home: Path) -> set[str]:
    run(job, home)
    run(job, home)  # as after a failed deployment
    return {name for name in FILES if not (home / name).exists()}


def was_deployed(monkeypatch: pytest.MonkeyPatch, group: Group, *hosts: str) -> None:
    record = deployed.Deployed(hosts=dict.fromkeys(hosts, deployed.Machine(groups=(group,), login={})))
    monkeypatch.setattr(deployed, "load", lambda _: record)


@pytest.fixture
def monitors(monkeypatch):
    was_deployed(monkeypatch, "monitors", "h1", "h2", "h9")


def test_a_removed_host_keeps_only_the_files_that_the_app_wrote(cluster: Cluster, home: Path) -> None:
    job = retirement.of_groups(cluster, "h9", ["workers", "schedulers"], {})
    assert job.sets == ["scheduler", "workers"]
    assert deleted(job, home) == {
        *("worker/cluster.json", "worker/sizes/cpu.json", "hook", "releases/r1/app.py"),
        "scheduler/cluster.json",
    }


def test_a_host_keeps_the_files_of_its_other_groups(cluster: Cluster, home: Path) -> None:
    assert deleted(retirement.of_groups(cluster, "h2", ["schedulers"], {}), home) == {
        "scheduler/cluster.json"
    }


@pytest.mark.usefixtures("monitors")
@pytest.mark.parametrize(
    ("own_days", "other_days", "lost"),
    [
        (3, 3, RECORDINGS),
        (3, 5, RECORDINGS),
        (400, 31, RECORDINGS),
        (400, 8, {HISTORY}),  # the history is kept for 7 days, and the metrics for 30
        (400, 1, set()),
        (3, None, set()),
    ],
)
def test_a_monitor_loses_its_recordings_only_if_another_has_their_period(
    cluster: Cluster, home: Path, own_days: int, other_days: int | None, lost: set[str]
) -> None:
    known = {
        host: dict.fromkeys((HISTORY, METRICS), int(time.time()) - days * 86_400) | WHOLE
        for host, days in (("h2", own_days), ("h1", other_days))
        if days
    }
    job = retirement.of_groups(cluster, "h2", ["monitors"], known)
    assert deleted(job, home) == MONITORS_SECRETS | lost
    assert ("sudo rm -r /opt/clusterkit/flower" in str(job.remarks)) is (HISTORY not in lost)


@pytest.mark.usefixtures("monitors")
@pytest.mark.parametrize(
    "others",
    [{"h1": {HISTORY: 0} | WHOLE}, {"h9": {HISTORY: 1} | WHOLE}, {"h1": {HISTORY: 1}}],
    ids=["undated", "leaving", "unreadable"],
)
def test_keeps_the_history_without_evidence_of_a_lasting_copy(
    cluster: Cluster, home: Path, others: dict[str, dict[str, int]]
) -> None:
    known = {"h2": {HISTORY: int(time.time())}, **others}
    assert deleted(retirement.of_groups(cluster, "h2", ["monitors"], known), home) == MONITORS_SECRETS


@pytest.mark.usefixtures("monitors")
@pytest.mark.parametrize(
    ("gap_days", "stopped_days", "lost"),
    [(None, 0, RECORDINGS), (4, 0, RECORDINGS), (2, 0, set()), (None, 1, set())],
    ids=["no gap", "an earlier gap", "a gap", "stopped"],
)
def test_a_monitor_keeps_its_recordings_if_the_other_has_a_gap_in_their_period(
    cluster, home, gap_days, stopped_days, lost
):
    now = int(time.time())
    with closing(sqlite3.connect(home / HISTORY, autocommit=True)) as database:
        database.executescript(f"PRAGMA journal_mode = WAL; {schema.TABLES}")
        database.execute("UPDATE progress SET until = ?", (time.time() - stopped_days * 86_400,))
        if gap_days:
            database.execute("INSERT INTO gaps VALUES (0, ?, 'down')", (time.time() - gap_days * 86_400,))
        other = retirement.facts(run(retirement.inspection(cluster, "h1"), home))
    known = {
        "h1": other | {HISTORY: 1, METRICS: 1},
        "h2": dict.fromkeys((HISTORY, METRICS), now - 3 * 86_400),
    }
    assert deleted(retirement.of_groups(cluster, "h2", ["monitors"], known), home) == MONITORS_SECRETS | lost


def test_the_old_files_of_a_returning_monitor_are_no_copy(cluster, home, monkeypatch):
    hosts = {"h1": ("workers",), "h2": ("monitors",)}
    record = deployed.Deployed(
        hosts={name: deployed.Machine(groups=groups, login={}) for name, groups in hosts.items()}
    )
    monkeypatch.setattr(deployed, "load", lambda _: record)
    known = {
        "h2": dict.fromkeys((HISTORY, METRICS), int(time.time())),
        "h1": {HISTORY: 1, METRICS: 1} | WHOLE,
    }
    assert deleted(retirement.of_groups(cluster, "h2", ["monitors"], known), home) == MONITORS_SECRETS


@pytest.mark.usefixtures("monitors")
def test_a_monitor_keeps_the_tasks_that_were_dropped_on_its_pages(cluster: Cluster, home: Path) -> None:
    (home / "flower/state/dropped").mkdir()
    (undo := home / "flower/state/dropped/1.jsonl").touch()
    own = retirement.facts(run(retirement.inspection(cluster, "h2"), home))
    job = retirement.of_groups(
        cluster, "h2", ["monitors"], {"h2": own, "h1": {HISTORY: 1, METRICS: 1} | WHOLE}
    )
    assert deleted(job, home) == MONITORS_SECRETS | RECORDINGS
    assert undo.exists()
    (remark,) = job.remarks
    assert remark.endswith("sudo rm -r /opt/clusterkit/flower/state/dropped")


def test_an_inspection_finds_the_recordings_and_only_the_hosts_own_broker(
    cluster: Cluster, home: Path
) -> None:
    (home / "bin/rabbitmqctl").write_text(f"rabbit-test@{cluster.internal_name('h2')}")
    found = {host: retirement.facts(run(retirement.inspection(cluster, host), home)) for host in ("h2", "h9")}
    assert found["h2"].keys() == {HISTORY, METRICS, "broker"}
    assert found["h9"].keys() == {HISTORY, METRICS}
    assert retirement.facts(run(retirement.inspection(cluster, "h2"), home / "proxy")) == {}


@pytest.mark.parametrize(
    ("members", "is_deleted"), [(["h1"], True), (["h1", "h2"], False), (["new"], False), (None, False)]
)
def test_deletes_a_broker_only_after_the_cluster_has_forgotten_it(
    cluster: Cluster,
    home: Path,
    monkeypatch: pytest.MonkeyPatch,
    members: list[str] | None,
    *,
    is_deleted: bool,
) -> None:
    def nodes() -> list[SimpleNamespace]:
        if members is None:
            raise ClusterUnreachableError("the only broker is being replaced")
        return [SimpleNamespace(name=f"rabbit-test@{cluster.internal_name(host)}") for host in members]

    was_deployed(monkeypatch, "brokers", "h1", "h2")
    monkeypatch.setattr(session, "monitor", lambda _: SimpleNamespace(nodes=nodes))
    job = retirement.of_groups(cluster, "h2", ["brokers"], {"h2": {"broker": 1}})
    assert deleted(job, home) == {name for name in FILES if is_deleted and "rabbitmq" in name}
    assert (job.sets, len(job.remarks)) == ((["rabbitmq"], 0) if is_deleted else ([], 1))


@pytest.mark.parametrize(
    ("printed", "staying", "is_deleted"),
    [
        ("192.0.2.2 slave 192.0.2.1 6379 connected 1000", ("h1", "h3"), True),
        ("192.0.2.2 slave 192.0.2.1 6379 connected 1000", ("h1",), False),
        ("192.0.2.2 slave 192.0.2.1 6379 connect -1", ("h1", "h3"), False),
        ("192.0.2.2 master 1000 192.0.2.1 6379 1000", ("h1", "h3"), False),
        ("192.0.2.2 slave 192.0.2.9 6379 connected 1000", ("h1", "h3"), False),
        ("192.0.2.3 slave 192.0.2.1 6379 connected 1000", ("h1", "h3"), False),
        ("192.0.2.2", ("h1", "h3"), False),
        ("", ("h1", "h3"), False),
    ],
)
def test_deletes_only_a_replica_that_the_store_can_do_without(  # noqa: PLR0913 - fixtures and parameters
    cluster: Cluster,
    home: Path,
    monkeypatch: pytest.MonkeyPatch,
    printed: str,
    staying: tuple[str, ...],
    *,
    is_deleted: bool,
) -> None:
    was_deployed(monkeypatch, "results", "h1", "h2", "h3")
    hosts = {
        name: cluster.hosts["h1"].model_copy(update={"address": f"192.0.2.{name[1]}"}) for name in staying
    }
    cluster, job = (
        cluster.model_copy(update={"hosts": hosts, "members": {"results": staying}}),
        retirement.Job(),
    )
    retirement.delete_store(cluster, "h2", printed.replace(" ", "\n"), job)
    assert deleted(job, home) == {name for name in FILES if is_deleted and "valkey" in name}
    assert bool(job.sets) is is_deleted
