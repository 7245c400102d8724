"""The cluster lock and the audit log."""

from __future__ import annotations

import contextvars
import json
import os
import signal
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.state import audit, lock
from clusterkit.runtime.errors import InterruptedByUserError
from tests.support.fakes.statehosts import PREAMBLE
from tests.support.harness import eventually

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

#: Takes the lock, prints "held", and keeps it until it is killed.
_HOLDER = """
import sys, time
from pathlib import Path
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import lock
sys.argv = ["clusterkit", "cluster", "up", "--cluster", "test"]
with lock.cluster_lock(loader.load("test", Path({root!r}))):
    print("held", flush=True)
    time.sleep(1000)
"""


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """A cluster without any state."""
    return inventory.load()


@pytest.fixture(autouse=True)
def _command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["clusterkit", "cluster", "restart", "flower"])


def holder(root: Path) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", PREAMBLE + _HOLDER.format(root=str(root))], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout
    assert process.stdout.readline() == "held\n"
    return process


def test_second_command_is_refused_with_the_holders_details(cluster: Cluster, inventory: Inventory) -> None:
    process = holder(inventory.root)
    try:
        with pytest.raises(PreflightError) as refused, lock.cluster_lock(cluster):
            pass
        running = lock.holder(cluster)
    finally:
        process.kill()
        process.wait()
    message = str(refused.value)
    assert f"{audit.person()} since 20" in message
    assert f"process {process.pid}: clusterkit cluster up --cluster test" in message
    assert running
    assert (running.pid, running.outcome) == (process.pid, "running")
    assert audit.entries(cluster, 10) == [], "a refused command is not audited"


def test_a_command_is_not_advised_to_wait_for_make_dev(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def second_command() -> None:
        with lock.cluster_lock(cluster):
            pass

    monkeypatch.setattr(sys, "argv", ["clusterkit", "dev", "--allow-missing"])
    with (
        lock.cluster_lock(cluster),
        pytest.raises(PreflightError, match="`clusterkit dev` is running") as refused,
    ):
        contextvars.Context().run(second_command)  # the lock is re-entrant within one context
    assert refused.value.next_step == (
        "to restart its workers, save a source file; to run this command, first stop it with Ctrl-C in its"
        f" terminal or kill -INT {os.getpid()}"
    )


def test_a_killed_command_leaves_no_lock_and_the_next_one_records_it(
    cluster: Cluster, inventory: Inventory
) -> None:
    process = holder(inventory.root)
    process.send_signal(signal.SIGKILL)
    process.wait()
    eventually(lambda: lock.holder(cluster) is None, what="the hosts release the lock")
    with lock.cluster_lock(cluster):
        pass
    assert [(entry.command, entry.outcome) for entry in audit.entries(cluster, 10)] == [
        ("cluster up --cluster test", "killed"),
        ("cluster restart flower", "ok"),
    ]


@pytest.mark.parametrize(
    ("error", "outcome", "code"),
    [
        (DeployError("h1: no\nmore of it"), "failed", 5),
        (InterruptedByUserError("interrupted"), "interrupted", 130),
        (KeyboardInterrupt(), "interrupted", 130),
        (ZeroDivisionError("a bug"), "failed", 1),
    ],
)
def test_records_outcome_and_exit_code(
    cluster: Cluster, error: BaseException, outcome: str, code: int
) -> None:
    with pytest.raises(type(error)), lock.cluster_lock(cluster):
        raise error
    (entry,) = audit.entries(cluster, 10)
    assert (entry.outcome, entry.code, entry.pid) == (outcome, code, os.getpid())
    assert "more of it" not in entry.error


def test_records_changed_hosts_and_release(cluster: Cluster) -> None:
    with lock.cluster_lock(cluster):
        lock.add_to_audit(hosts=["h2"])
        lock.add_to_audit(hosts=["h1", "h2"], release="abc")
    (entry,) = audit.entries(cluster, 10)
    assert (entry.hosts, entry.release) == (["h1", "h2"], "abc")
    lock.add_to_audit(hosts=["h3"])  # ignored without the lock


def test_nested_locks_write_one_entry(cluster: Cluster) -> None:
    with lock.cluster_lock(cluster), lock.cluster_lock(cluster):
        pass
    assert len(audit.entries(cluster, 10)) == 1


def test_moving_messages_is_recorded_while_another_command_has_the_lock(
    cluster: Cluster, inventory: Inventory
) -> None:
    process = holder(inventory.root)
    try:
        with pytest.raises(InterruptedByUserError), lock.audited(cluster):
            raise InterruptedByUserError("interrupted")
        with lock.audited(cluster), pytest.raises(PreflightError), lock.cluster_lock(cluster):
            pass  # auditing does not take the lock
    finally:
        process.kill()
        process.wait()
    assert [entry.outcome for entry in audit.entries(cluster, 10)] == ["interrupted", "ok"]


def test_audit_log_is_outside_the_state_directory(cluster: Cluster) -> None:
    assert cluster.state_dir not in audit.path(cluster).parents


def test_returns_the_last_entries_and_skips_a_truncated_line(cluster: Cluster) -> None:
    for _ in range(3):
        with lock.cluster_lock(cluster):
            pass
    with audit.path(cluster).open("a") as file:
        file.write('{"since": "20')
    assert [len(audit.entries(cluster, last)) for last in (0, 2, 4)] == [3, 2, 3]
    assert audit.path(cluster).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        (["cluster", "up", "--bundle", "x.tar"], "cluster up --bundle x.tar"),
        (["--password", "open-sesame", "up"], "--password *** up"),
        (
            ["--from", "sentinel://:open@sesame@a;sentinel://:sesame@b?sentinel_password=sesame&sep=:"],
            "--from sentinel://:***@a;sentinel://:***@b?sentinel_password=***&sep=:",
        ),
        (["curl", "-H", "Authorization: Bearer open-sesame"], "curl -H 'Authorization: ***'"),
        (["python", "-c", "login(password='open-sesame')"], "python -c login(password=***)"),
        (["sh", "-c", "psql --password open-sesame db"], "sh -c 'psql --password *** db'"),
        (["env", "SECRETKEY=open sesame"], "env SECRETKEY=***"),
        (["--vault-token=open-sesame"], "--vault-token=***"),
        (["sh", "-c", "ls; exit 7", "--token", "open sesame"], "sh -c 'ls; exit 7' --token ***"),
        (
            ["--app-source", "git+https://me:open-sesame@example.org/app"],
            "--app-source git+https://me:***@example.org/app",
        ),
    ],
)
def test_a_secret_in_the_arguments_is_not_recorded(arguments: list[str], shown: str) -> None:
    assert audit.without_secrets(arguments) == shown


def test_a_line_is_plain_json(cluster: Cluster) -> None:
    with lock.cluster_lock(cluster):
        pass
    line = json.loads(audit.path(cluster).read_text())
    assert line["who"] == audit.person()
    assert line["seconds"] >= 0
