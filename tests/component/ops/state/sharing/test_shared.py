"""The lock and the state on the hosts, used from two checkouts. `cluster/test_team.py` adds SSH."""

from __future__ import annotations

import contextlib
import io
import json
import random
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError, InventoryError, PreflightError, ReleaseError
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.records import drain_marks, releases, scale_marks
from clusterkit.ops.state.sharing import layer, quorum, shared
from clusterkit.ops.state.sharing.host_ssh import commands as ssh_commands
from tests.support.fakes.statehosts import PREAMBLE, StateHosts
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.unit.ops.conftest import HOSTS, Inventory

BROKERS = ("h1", "h3", "h4")
THREE = HOSTS.replace("brokers: {hosts: {h1: }}", "brokers: {hosts: {h1: , h3: , h4: }}")
TARGET = release.Target("3.13", "x86_64")
#: Ben's command, which executes each line of its input while it has the lock.
COMMAND = """
from clusterkit.ops.cli import options, waiting
from clusterkit.ops.state.records import drain_marks
from clusterkit.ops.state.sharing import host_link, quorum
from clusterkit.ops.state import lock
os.environ["CLUSTERKIT_OPERATOR"] = "ben"
sys.argv = ["clusterkit", "host", "drain"]
quorum._HEARTBEAT = 0.1
{setup}

@waiting.locking
def command():
    global cluster
    cluster = options.load("test")
    with lock.cluster_lock(cluster):
        print("held", *cluster.worker_nodes[0].hosts, flush=True)
        for line in sys.stdin:
            exec(line, globals())
            print("done", flush=True)

command(wait=True)
"""


@pytest.fixture
def ann(inventory: Inventory) -> Inventory:
    inventory.hosts(THREE)
    return inventory


@pytest.fixture
def ben(ann: Inventory, tmp_path: Path) -> Inventory:
    other = Inventory(tmp_path / "ben")
    shutil.copytree(ann.directory, other.directory)
    return other


def pulled(inventory: Inventory) -> Cluster:
    """Load the cluster as a new command does."""
    shared.disconnect()
    shared.pull(inventory.load())
    return inventory.load()


@contextlib.contextmanager
def changing(inventory: Inventory) -> Iterator[Cluster]:
    cluster = pulled(inventory)
    with lock.cluster_lock(cluster):
        yield cluster


def drain(inventory: Inventory, host: str) -> None:
    with changing(inventory) as cluster:
        drain_marks.mark(cluster, host, "")


def drained(inventory: Inventory) -> list[str]:
    return [mark.host for mark in drain_marks.marks(pulled(inventory))]


@contextlib.contextmanager
def started(inventory: Inventory, setup: str = "") -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", PREAMBLE + COMMAND.format(setup=setup)],
        cwd=inventory.root,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout
    return str(process.stdout.readline().strip())


def run_in(process: subprocess.Popen[str], code: str) -> None:
    print(code, file=process.stdin, flush=True)
    assert line_of(process) == "done"


def last_words(process: subprocess.Popen[str]) -> str:
    assert process.wait(WAIT_TIMEOUT)
    return process.communicate()[0]


def test_refuses_another_checkout_until_the_holder_is_killed(ann: Inventory, ben: Inventory) -> None:
    with started(ben) as process:
        assert line_of(process) == "held h1 h2"
        run_in(process, "drain_marks.mark(cluster, 'h2', '')")
        with pytest.raises(lock.LockedError, match=r"ben since 20.*: clusterkit host drain"):
            drain(ann, "h1")
        assert drained(ann) == ["h2"], "reading needs no lock"
    eventually(lambda: not lock.holder(ann.load()), what="the lock ends")
    drain(ann, "h1")
    drain(ben, "h1")
    for operator in (ann, ben):
        found = [(entry.who == "ben", entry.outcome) for entry in audit.entries(pulled(operator), 10)]
        assert found == [(True, "killed"), (False, "ok"), (False, "ok")]


def test_waiting_command_starts_again_with_the_new_state(ann: Inventory, ben: Inventory) -> None:
    with contextlib.ExitStack() as stack:
        with changing(ann) as cluster:
            process = stack.enter_context(started(ben))
            assert line_of(process).startswith("waiting: another command is changing")
            drain_marks.mark(cluster, "h2", "")
        assert eventually(lambda: line_of(process).partition("held ")[2], what="Ben has the lock") == "h1"


def test_refuses_a_cluster_that_was_loaded_before_another_change(ann: Inventory, ben: Inventory) -> None:
    outdated = pulled(ben)
    with lock.cluster_lock(ann.load()):
        drain_marks.mark(ann.load(), "h2", "")
    with pytest.raises(shared.OutdatedError), lock.cluster_lock(outdated):
        pass


def test_silent_holder_loses_the_lock_and_stops_when_it_wakes(ann: Inventory, ben: Inventory) -> None:
    drain(ann, "h3")
    with started(ben, "host_link.LEASE = 4") as process:
        assert line_of(process) == "held h1 h2"
        process.send_signal(signal.SIGSTOP)
        eventually(lambda: not lock.holder(ann.load()), what="the lease expires")
        drain(ann, "h2")
        process.send_signal(signal.SIGCONT)
        assert "the lock of cluster 'test' was lost" in last_words(process)
    assert drained(ben) == ["h3", "h2"]


def test_holder_stops_without_a_majority(ben: Inventory, state_hosts: StateHosts) -> None:
    with started(ben) as process:
        assert line_of(process) == "held h1 h2"
        with state_hosts.down("h1", "h3"):
            print("host_link.TIMEOUT = 1", file=process.stdin, flush=True)
            assert "no majority of h1, h3, h4 has replied" in last_words(process)


def test_holder_keeps_the_lock_while_hosts_restart(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    with changing(ann) as cluster:
        for host in BROKERS:
            with state_hosts.down(host):
                drain_marks.mark(cluster, host, "")
        with shared.outage(cluster), state_hosts.down(*BROKERS):
            pass
        assert lock.holder(ben.load())
    assert drained(ben) == list(BROKERS)


def test_reads_the_newest_state_from_any_majority(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    drain(ann, "h1")
    with state_hosts.down("h1"), changing(ann) as cluster:
        drain_marks.unmark(cluster, "h1")
    with state_hosts.down("h3"):
        assert drained(ben) == []
        assert len(audit.entries(ben.load(), 10)) == 2


def test_a_minority_needs_the_override(
    ann: Inventory,
    ben: Inventory,
    state_hosts: StateHosts,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    drain(ann, "h1")
    with state_hosts.down("h1", "h3"), monkeypatch.context() as patch:
        assert drained(ann) == ["h1"]
        assert "may be out of date" in capsys.readouterr().err
        with pytest.raises(PreflightError, match="h3: No route to host"):
            drain(ben, "h2")
        patch.setenv(quorum.OVERRIDE, "h4")
        drain(ben, "h2")
    with state_hosts.down("h1"):
        assert drained(ann) == ["h1", "h2"]


def test_blank_hosts_do_not_outvote_an_unreachable_one(ann: Inventory, state_hosts: StateHosts) -> None:
    with state_hosts.down("h4"), pytest.raises(PreflightError, match="h4: No route"):
        drain(ann, "h1")


def test_a_reinstalled_broker_does_not_let_old_state_win(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts, capsys: pytest.CaptureFixture[str]
) -> None:
    drain(ann, "h1")
    with state_hosts.down("h4"):
        drain(ann, "h2")
    shutil.rmtree(state_hosts.state("h1"))
    with state_hosts.down("h3"):
        with pytest.raises(PreflightError, match="h1: has no deployment state") as caught:
            drain(ben, "h4")
        assert quorum.RECOVERY in caught.value.next_step
        assert "may be out of date" in capsys.readouterr().err
    drain(ben, "h4")
    assert drained(ann) == ["h1", "h2", "h4"]


def test_the_next_holder_learns_what_a_killed_command_left(
    ann: Inventory, ben: Inventory, capsys: pytest.CaptureFixture[str]
) -> None:
    with started(ben) as process:
        assert line_of(process) == "held h1 h2"
        run_in(process, "from clusterkit.ops.state.records import releases")
        run_in(process, "releases.Record.load(cluster).start(releases.new_entry('r2', 'up', '.', {}))")
        run_in(process, "drain_marks.mark(cluster, 'h2', '')")
    eventually(lambda: not lock.holder(ann.load()), what="the lock ends")
    drain(ann, "h1")
    warning = capsys.readouterr().err
    for part in ("ben since 20", "clusterkit host drain", "release r2", "h2 takes no tasks"):
        assert part in warning
    drain(ann, "h1")
    assert not capsys.readouterr().err


def test_fails_if_no_majority_can_write(ann: Inventory, state_hosts: StateHosts) -> None:
    drain(ann, "h1")
    (state_hosts.state("h1") / "partial").symlink_to("/dev/full")
    drain(ann, "h2")
    (state_hosts.state("h3") / "partial").symlink_to("/dev/full")
    with pytest.raises(DeployError, match=r"h3: .*No space left"):
        drain(ann, "h3")


def test_reads_a_standby_copy_only_on_request(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann.hosts(HOSTS)
    ben.hosts(HOSTS)
    drain(ann, "h1")
    shutil.rmtree(state_hosts.state("h1"))
    assert drained(ben) == []
    with pytest.raises(PreflightError, match="h2 has a copy"):
        drain(ben, "h2")
    monkeypatch.setenv(quorum.OVERRIDE, "h2")
    drain(ben, "h2")
    monkeypatch.delenv(quorum.OVERRIDE)
    assert drained(ann) == ["h1", "h2"]


def test_refuses_an_inventory_from_before_brokers_were_added(ann: Inventory, ben: Inventory) -> None:
    ben.hosts(HOSTS)
    drain(ben, "h1")
    with changing(ann) as cluster:
        shared.record_brokers(cluster)
    drain(ann, "h2")
    assert drained(ann) == ["h1", "h2"]
    with pytest.raises(PreflightError, match="has the brokers h1, h3, h4, but this inventory has h1"):
        drain(ben, "h1")


def test_a_failed_command_with_more_brokers_locks_nobody_out(ann: Inventory, ben: Inventory) -> None:
    ben.hosts(HOSTS)
    drain(ben, "h1")
    with pytest.raises(PreflightError, match="a check failed"), changing(ann):
        raise PreflightError("a check failed")
    drain(ben, "h2")
    assert drained(ann) == ["h1", "h2"]


def test_brokers_that_are_not_deployed_yet_cannot_outvote_the_deployed_one(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    ben.hosts(HOSTS)
    drain(ben, "h1")
    (state_hosts.state("h1") / "partial").symlink_to("/dev/full")
    with pytest.raises(DeployError, match=r"h1: .*No space left"):
        drain(ann, "h2")  # Ben, who reads only h1, would never see it


def test_refuses_a_cluster_that_a_newer_kit_changed(ann: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    drain(ann, "h1")
    monkeypatch.setattr(shared, "__version__", "99.0")
    with changing(ann):
        pass
    assert drained(ann) == ["h1"], "the newer kit has changed nothing yet"
    drain(ann, "h2")
    with pytest.raises(PreflightError, match=r"changed by clusterkit 99\.0"), lock.cluster_lock(ann.load()):
        pass


def test_only_the_checkout_with_the_hosts_ca_uploads_existing_state(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    for path in (state_hosts.folder / "h1/opt/clusterkit/ca.pem", ann.load().state_dir / "pki/ca.pem"):
        path.parent.mkdir(parents=True)
        path.write_text("-----BEGIN CERTIFICATE-----\nann\n-----END CERTIFICATE-----\n")
    drain_marks.mark(ann.load(), "h1", "before the upgrade of clusterkit")
    drain(ben, "h2")
    assert not list(state_hosts.folder.glob("*/var"))
    with changing(ann):
        pass
    assert drained(ben) == ["h1"]
    assert "h2" in (ben.load().state_dir / "unshared/drained.json").read_text()


def test_locking_leaves_the_disks_of_blank_hosts_alone(ann: Inventory, state_hosts: StateHosts) -> None:
    with changing(ann):
        pass
    assert {path.name for path in state_hosts.folder.glob("*/*")} == {"run"}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("../../Makefile", ""),
        ("ssh.json", "{}"),
        ("releases.json", '[{"id": "../r1"}]'),
        ("releases.json", r'[{"id": "r1", "tasks": {"\u007b{ 1 }}": null}}]'),
    ],
)
def test_ignores_a_host_with_unsafe_state(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts, name: str, text: str
) -> None:
    drain(ann, "h2")
    path = state_hosts.state("h1") / "state.json"
    path.write_text(
        json.dumps(json.loads(path.read_text()) | {"version": [2**60, 0], "files": {name: [text, 0]}})
    )
    with state_hosts.down("h3"):
        assert drained(ben) == ["h2"]


def test_shares_derived_queues(ann: Inventory, ben: Inventory) -> None:
    ben.write("celery_app: tasks.app:app\nservice_backend: systemd\n")
    with changing(ann) as cluster:
        shared.publish_routing(cluster, {"shop.pay": "io"})
    cluster = pulled(ben)
    assert set(cluster.queues) == {"default", "cpu", "io"}
    assert releases.tasks_of_clients(cluster) == {"shop.pay": "io"}


def test_a_scale_change_holds_until_another_value_is_deployed(ann: Inventory, ben: Inventory) -> None:
    with changing(ann) as cluster:
        scale_marks.forget_replaced(scale_marks.set_concurrency(cluster, "cpu", 8))
    assert not pulled(ann).warnings
    cluster = pulled(ben)
    assert cluster.worker_nodes[0].concurrency == 8
    assert "scaled this node to 8" in cluster.warnings[0]
    ben.nodes("name: cpu, concurrency: 3")
    with changing(ben) as cluster:
        assert cluster.worker_nodes[0].concurrency == 3
        scale_marks.forget_replaced(cluster)
    ben.nodes("name: cpu")
    assert pulled(ben).worker_nodes[0].concurrency == "auto"


def deploy(inventory: Inventory, release_id: str) -> dict[str, bytes]:
    """Record a release with a shared dependency of three chunks; return the files of its archive."""
    files = {"dependency.whl": random.Random(0).randbytes(1_200_000), "app.whl": release_id.encode()}  # noqa: S311
    with changing(inventory) as cluster:
        (cluster.state_dir / "builds").mkdir(exist_ok=True)
        with tarfile.open(cluster.state_dir / f"builds/{release_id}-{TARGET}.tar", "w") as tar:
            for name, content in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
        releases.Record.load(cluster).deployed(release_id, "up", ".", {})
    return files


def test_archives_survive_the_replacement_of_every_host(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    files = deploy(ann, "r1")
    deploy(ann, "r2")
    for host in BROKERS:
        shutil.rmtree(state_hosts.state(host))
        drain(ben, host)
    assert len(list(state_hosts.state("h1").glob("chunks/*"))) == 4 + 2 * 2, "each release adds app and index"
    assert release.targets_of(pulled(ben), "r1") == {TARGET}
    archive = release.existing(ben.load(), "r1", {TARGET}).archives[TARGET]
    assert {name: file.read() for name, file in layer.members(archive)} == files


def test_refuses_an_altered_archive(ann: Inventory, ben: Inventory, state_hosts: StateHosts) -> None:
    deploy(ann, "r1")
    for chunk in state_hosts.folder.rglob("chunks/*"):
        if chunk.read_bytes() == b"r1":
            chunk.write_bytes(b"r2")
    with pytest.raises(ReleaseError, match="intact copy"):
        release.existing(pulled(ben), "r1", {TARGET})


def test_another_cache_does_not_revive_a_destroyed_cluster(
    ann: Inventory, ben: Inventory, state_hosts: StateHosts
) -> None:
    deploy(ann, "r1")
    with changing(ann) as cluster:
        (cluster.state_dir / "baseline.json").write_text('{"facts": {}}')
    with changing(ben) as cluster:
        shared.clear(cluster)
    with changing(ann) as cluster:
        assert not releases.Record.load(cluster).entries
        assert not (cluster.state_dir / "baseline.json").exists()
        assert len(audit.entries(cluster, 10)) == 3
    assert not list(state_hosts.folder.rglob("chunks/*"))


def test_shares_the_entry_of_a_ci_run_that_took_no_lock(
    ann: Inventory, ben: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    drain(ann, "h1")
    run = {"TRIGGERING_ACTOR": "ann", "SERVER_URL": "https://example.org", "REPOSITORY": "a/b", "RUN_ID": "7"}
    for name, value in run.items():
        monkeypatch.setenv(f"GITHUB_{name}", value)
    with lock.audited(ann.load()):
        pass
    assert audit.entries(pulled(ben), 1)[0].who == "ann via https://example.org/a/b/actions/runs/7"


def test_connects_with_the_inventorys_ansible_settings(ann: Inventory) -> None:
    ann.write("ansible_user: admin\nansible_port: 2222\n", "group_vars/workers.yml")
    ann.write('ansible_ssh_private_key_file: "{{ inventory_dir }}/a key"\n', "host_vars/h2.yml")
    ann.write("ansible_ssh_common_args: -J {{ inventory_hostname }}-gate\n", "host_vars/h3.yml")
    found = ssh_commands(ann.load(), ("h2", "h3"))
    assert f"-p 2222 -l admin -i {ann.directory}/a key " in " ".join(found["h2"])
    assert (found["h2"][-2], found["h3"][-2]) == ("192.0.2.2", "h3")
    assert "-J h3-gate -o StrictHostKeyChecking=yes" in " ".join(found["h3"])
    ann.write('ansible_user: "{{ nobody }}"\n', "host_vars/h3.yml")
    with pytest.raises(InventoryError, match="nobody"):
        ssh_commands(ann.load(), ("h2", "h3"))
