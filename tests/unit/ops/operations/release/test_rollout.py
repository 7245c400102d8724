"""Rollout order, rollback targets and pinned releases."""

from __future__ import annotations

import contextlib
import io
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from rich.console import Console

from clusterkit.ops.build.release import Release
from clusterkit.ops.cli import views
from clusterkit.ops.common.errors import ClusterUnhealthyError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.health import probes
from clusterkit.ops.health.probes import Probes
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.deploy import extra_vars, membership, task_queues, up
from clusterkit.ops.operations.release import activation, commands, compatibility, listing, rollout, summary
from clusterkit.ops.operations.release.canary import Watch
from clusterkit.ops.operations.release.order import batches
from clusterkit.ops.operations.release.rollout import Rollout
from clusterkit.ops.operations.scaling import scale
from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.handover import Pair
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.ops.remote.management import Queue
from clusterkit.ops.remote.outcomes import Failure, Outcome, Task
from clusterkit.ops.state.credentials.app_environment import AppEnvironment
from clusterkit.ops.state.records import releases
from clusterkit.ops.state.records.configurations import Configuration
from clusterkit.ops.state.records.release_entry import How, ReleaseEntry
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.counters import EXPECTED
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError

ROOT = Path(__file__).resolve().parents[5]
CLUSTER = loader.load("local", ROOT)
FIVE = ("h1", "h2", "h3", "h4", "h5")


@pytest.mark.parametrize(
    ("workers", "canary", "serial", "order"),
    [
        (("h1",), "", 0, (("h1",),)),
        (FIVE[:3], "", 0, (("h1",), ("h2", "h3"))),
        (FIVE[:3], "h2", 1, (("h2",), ("h1",), ("h3",))),
        (tuple("abcdefghi"), "", 0, (("a",), ("b", "c", "d"), ("e", "f", "g"), ("h", "i"))),
        (FIVE, "", 2, (("h1",), ("h2", "h3"), ("h4", "h5"))),
        (FIVE, "h5", 9, (("h5",), ("h1", "h2", "h3", "h4"))),
    ],
)
def test_rolls_out_to_a_canary_and_then_in_batches(
    workers: tuple[str, ...], canary: str, serial: int, order: tuple[tuple[str, ...], ...]
) -> None:
    assert batches(workers, (), canary, serial) == order


@pytest.mark.parametrize(
    ("idle", "order"),
    [
        (("h1",), (("h2",), ("h3",), ("h1",))),
        (("h1", "h3"), (("h2",), ("h1", "h3"))),
        (FIVE[:3], (FIVE[:3],)),
    ],
)
def test_hosts_without_worker_nodes_come_last(
    idle: tuple[str, ...], order: tuple[tuple[str, ...], ...]
) -> None:
    assert batches(FIVE[:3], idle, "", 0) == order


@pytest.mark.parametrize(("canary", "expected"), [("h9", "is not a worker"), ("h5", "has no active worker")])
def test_rejects_a_canary_without_worker_nodes(canary: str, expected: str) -> None:
    with pytest.raises(BadInputError, match=f"--canary {canary} {expected}") as refused:
        batches(FIVE, ("h5",), canary, 0)
    assert "h1, h2, h3, h4" in refused.value.next_step


Tasks = dict[str, str | None]
A: Tasks = {"tasks.a": None}
B: Tasks = {"tasks.b": None}
C: Tasks = {"tasks.c": None}


class Hosts:
    """Stands in for the playbook runner and the clients' files, and records what a rollout does with them."""

    def __init__(self, tasks: Tasks) -> None:
        self.calls: list[str] = []
        self.manifest: dict[str, Any] = {"tasks": tasks, "memory": 0}
        #: The number of the batch that fails, counted from 1.
        self.failing = 0
        #: The number of the play during which the user presses Ctrl-C, once.
        self.interrupted = 0
        #: The releases whose worker nodes fail.
        self.broken = {"new"}
        self.workers: list[str] = []

    def run(self, _: Any, name: str, variables: dict[str, Any], __: Any) -> Outcome:
        plays = " ".join(role for role, hosts in variables["cluster_plays"].items() if hosts != "!all")
        self.calls.append(f"{name} {variables['id']}: {plays}")
        self.workers.append(variables["cluster_plays"]["worker"])
        if plays_begun := self.interrupted:
            self.interrupted = 0
            raise playbook.PlaybookInterruptedError(name, plays_begun)
        if self.failing and "worker" in plays and variables["id"] in self.broken:
            raise playbook.PlaybookError("no licence", self.failing)
        installed = {"localhost": {"manifest": self.manifest}}
        return Outcome({Task.INSTALL_RELEASE: installed} if name == "install" else {})

    def write_operator_file(self, _: Any) -> None:
        pass

    def write_cluster_files(self, _: Any, tasks: dict[str, Any]) -> None:
        self.calls.append(f"clients {' '.join(sorted(tasks))}")


Start = Callable[..., tuple[Rollout, Hosts]]


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, record: Record) -> Start:
    """Return a function that installs the release `new` over the release `old`."""

    def variables(built: Release) -> dict[str, Any]:
        return {"id": built.id, "cluster_roles": {role: {} for role in rollout.APP_ROLES}}

    def install(old: Tasks, new: Tasks, how: How = "release") -> tuple[Rollout, Hosts]:
        hosts, built = Hosts(new), Release("new", {})
        monkeypatch.setattr(playbook, "run", hosts.run)
        monkeypatch.setattr(extra_vars, "for_release", lambda *given: variables(given[3]))
        monkeypatch.setattr(releases, "tasks_of_clients", lambda _: old)
        roll(record, entry("old"))
        ready: Any = SimpleNamespace(
            keys=hosts,
            built=built,
            variables=variables(built),
            environment=None,
            hosts={},
            app_variables=SimpleNamespace(save=lambda: None),
        )
        progress, plays = Progress("", [], Console(quiet=True)), {"worker": ["localhost"]}
        again = {"up": ("up",), "release": ("release",), "rollback": ("rollback", "new")}[how]
        step = Rollout(CLUSTER, ready, record, progress, how, plays, old, again)
        step.install()
        assert hosts.calls.pop() == "install new: release"
        return step, hosts

    return install


@pytest.mark.parametrize(
    ("old", "new", "first"),
    [
        (A, A, []),
        (A, A | B, []),
        (A | B, A, ["clients tasks.a", "rollout new: scheduler"]),
        (A | B, A | C, ["clients tasks.a"]),
    ],
    ids=["the same", "more", "fewer", "others"],
)
def test_withdraws_removed_tasks_before_the_workers_switch_and_adds_new_ones_afterwards(
    start: Start, old: Tasks, new: Tasks, first: list[str]
) -> None:
    step, hosts = start(old, new)
    activation.activate(step, (("h1",),), step.new_entry())
    assert hosts.calls == [*first, "rollout new: worker", f"clients {' '.join(sorted(new))}"]
    assert [(entry.id, entry.complete) for entry in step.record.entries] == [("old", True), ("new", True)]


@pytest.mark.parametrize("how", ["up", "release"])
def test_restores_withdrawn_tasks_and_the_scheduler_if_the_canary_fails(start: Start, how: How) -> None:
    step, hosts = start(A | B, A, how)
    hosts.failing = 1
    with pytest.raises(ReleaseError, match="failed on the canary h1") as failed:
        activation.activate(step, (("h1",), ("h2",)), step.new_entry())
    assert hosts.calls[3:] == ["clients tasks.a tasks.b", "rollout old: scheduler"]
    assert f" {how} again" in failed.value.next_step
    assert [entry.id for entry in step.record.entries] == ["old"]


@pytest.mark.parametrize(
    ("how", "undoes", "is_back"), [("release", False, False), ("rollback", False, True), ("up", True, True)]
)
def test_records_the_signatures_and_knows_the_way_back(
    start: Start, monkeypatch: pytest.MonkeyPatch, how: How, undoes: bool, is_back: bool
) -> None:
    given: dict[str, bool] = {}
    monkeypatch.setattr(compatibility, "check", lambda *_, **options: given.update(options) or [])
    step, hosts = start(A, A, how)
    hosts.manifest["signatures"] = {"parameters": {"tasks.a": "(x)"}, "wrapped": [], "schedule": {}}
    if undoes:
        roll(step.record, entry("new"))
        step.record.start(entry("newer"))
    step.check(allow_missing=False)
    assert given == {"accept": False, "is_back": is_back}
    activation.activate(step, (("h1",),), None if undoes else step.new_entry())
    step.record.reach_target()
    assert [release.signatures for release in compatibility.running(step.record)] == [
        hosts.manifest["signatures"]
    ]


def test_old_nodes_get_their_concurrency_back_if_the_canary_fails(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[tuple[Any, str]] = []
    monkeypatch.setattr(scale, "write_sizes", lambda *given: written.append(given))
    step, hosts = start(A, A)
    first, *others = CLUSTER.worker_nodes
    resized = (first.model_copy(update={"concurrency": 37}), *others)
    step.unadopted, step.cluster = CLUSTER, CLUSTER.model_copy(update={"worker_nodes": resized})
    hosts.failing = 1
    with pytest.raises(ReleaseError, match="failed on the canary h1"):
        activation.activate(step, (("h1",),), step.new_entry())
    assert written == [(CLUSTER, first.name)]


@pytest.mark.parametrize(
    ("is_new", "advice"), [(True, "clusterkit rollback old "), (False, "undo the change")]
)
def test_advises_a_rollback_after_a_later_batch_only_if_the_release_is_new(
    start: Start, is_new: bool, advice: str
) -> None:
    step, hosts = start(A, A, "up")
    hosts.failing = 2
    with pytest.raises(ReleaseError, match="failed on h2, h3") as failed:
        activation.activate(step, (("h1",), ("h2", "h3")), step.new_entry() if is_new else None)
    assert advice in failed.value.next_step
    assert bool(step.record.unfinished) is is_new


@pytest.mark.parametrize("failing", [0, 1])
def test_cold_start_does_not_start_the_scheduler_before_the_workers(start: Start, failing: int) -> None:
    step, hosts = start(A | B, A, "up")
    step.ready.variables["cluster_cold_start"], hosts.failing = True, failing
    with contextlib.suppress(playbook.PlaybookError):
        activation.activate(step, (("h1",),), step.new_entry())
    assert [call for call in hosts.calls if call.startswith("rollout")] == ["rollout new: worker"]


@pytest.mark.parametrize("batch", [1, 2])
@pytest.mark.parametrize("is_lost", [True, False])
def test_offers_to_skip_a_host_that_dies_during_a_release(
    start: Start, monkeypatch: pytest.MonkeyPatch, batch: int, is_lost: bool
) -> None:
    step, _ = start(A, A)
    failures = [Failure("Run the worker nodes", f"h{batch}", {"unreachable": is_lost})]

    def run(*_: Any) -> Outcome:
        raise playbook._error(CLUSTER, Outcome(failures=failures, plays=batch), None, "rollout", [])

    monkeypatch.setattr(playbook, "run", run)
    with pytest.raises(ReleaseError) as failed, membership.offering_to_skip(CLUSTER, "release"):
        activation.activate(step, (("h1",), ("h2", "h3")), step.new_entry())
    offer = f", or deploy without h{batch}: clusterkit release --skip-unreachable"
    assert failed.value.next_step.endswith(offer) is is_lost
    assert not (is_lost and "fix the app" in failed.value.next_step)


@pytest.mark.parametrize("batch", [1, 2])
def test_a_failed_rollback_stays_the_target_and_names_both_ways(start: Start, batch: int) -> None:
    step, hosts = start(A, A, "rollback")
    hosts.failing = batch
    with pytest.raises(ReleaseError) as failed:
        activation.activate(step, (("h1",), ("h2",)), step.new_entry())
    assert step.record.target == step.record.unfinished is not None
    assert re.findall(r"clusterkit [\w ]+", failed.value.next_step) == [
        "clusterkit rollback old",
        "clusterkit rollback new",
    ]
    assert failed.value.remedy.arguments == ("clusterkit", "rollback", "new")


def test_counts_many_hosts_and_names_only_the_one_that_failed(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, _ = start(A, A)
    order = batches([f"h{number}" for number in range(1, 31)], (), "", 0)
    failures = [Failure("Run the worker nodes", "h29", {"unreachable": True})]

    def run(*_: Any) -> Outcome:
        raise playbook._error(CLUSTER, Outcome(failures=failures, plays=len(order)), None, "rollout", [])

    monkeypatch.setattr(playbook, "run", run)
    monkeypatch.setattr(dead_letters, "_count_since", lambda *_: Counter())
    with pytest.raises(ReleaseError, match="21 hosts switched") as failed, step.accounting():
        activation.activate(step, order, step.new_entry())
    assert re.findall(r"\bh\d+", f"{failed.value} {failed.value.next_step}") == ["h29"]
    output = io.StringIO()
    summary.show(summary.RolloutResult("new", "old", order, 1, ()), Console(file=output))
    assert output.getvalue() == "released  new in 1 s: 30 hosts in 4 batches (before: old)\n"


def test_hosts_that_return_from_a_withdrawn_release_lose_its_variables(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, hosts = start(A, A)
    good, step.cluster = (CLUSTER.model_copy(update={"environment": {"MODE": mode}}) for mode in "gb")
    step.previous, step.ready.environment = Configuration.of(good, (), {}), AppEnvironment({})
    returned, variables = [], extra_vars.for_release
    monkeypatch.setattr(extra_vars, "for_release", lambda *given: returned.append(given) or variables(*given))
    hosts.interrupted = 1
    with pytest.raises(InterruptedByUserError):
        activation.activate(step, (("h1",),), step.new_entry())
    ((_, _, environment, built, _),) = returned
    assert (built.id, environment.of("worker-cpu")) == ("old", {"MODE": "g"})


def test_an_older_broker_is_trusted_only_with_a_recorded_timeout() -> None:
    def limited(seconds: int) -> Cluster:
        nodes = tuple(node.model_copy(update={"time_limit": seconds}) for node in CLUSTER.worker_nodes[:1])
        return CLUSTER.model_copy(update={"worker_nodes": nodes, "omitted": {}})

    assert task_queues.lacking_node_timeout(limited(7_200), limited(3_600)) == 0
    assert task_queues.lacking_node_timeout(limited(3_600), limited(7_200)) > 7_200
    assert task_queues.lacking_node_timeout(None, limited(3_600)) > 3_600


def test_does_not_advise_up_after_a_failed_undrain(start: Start) -> None:
    step, hosts = start(A, A, "up")
    hosts.failing = 1
    with pytest.raises(ReleaseError) as failed:
        activation.activate(step, (("h1",),), None)
    assert failed.value.next_step == "fix the app or its settings and run the command again"


@pytest.fixture
def _regression(monkeypatch: pytest.MonkeyPatch) -> None:
    def judge(step: Rollout, entry: ReleaseEntry) -> Watch | None:
        watch = original(step, entry)
        assert watch
        watch.regression = watch.refusal = "task tasks.a failed"
        return watch

    original = Rollout.watch
    monkeypatch.setattr(Rollout, "watch", judge)


@pytest.mark.usefixtures("_regression")
@pytest.mark.parametrize("how", ["up", "release"])
@pytest.mark.parametrize(("failing", "where", "back"), [(1, "the canary h1", []), (3, "h4", ["h1,h2,h3"])])
def test_regression_returns_every_host_to_the_old_release(
    start: Start, how: How, failing: int, where: str, back: list[str]
) -> None:
    step, hosts = start(A, A, how)
    hosts.failing = failing
    with pytest.raises(ReleaseError, match=f"new was stopped on {where}: task tasks.a failed") as stopped:
        activation.activate(step, (("h1",), ("h2", "h3"), ("h4",)), step.new_entry())
    assert hosts.calls[1:] == ["rollout old: worker"] * len(back)
    assert hosts.workers[2:] == back
    assert stopped.value.next_step.startswith("run clusterkit failed retry --release new ")
    assert not step.record.unfinished
    assert [(release.id, release.outcome) for release in step.record.withdrawn] == [("new", "stopped")]
    assert "failures during the comparison" not in str(stopped.value)


def test_stopped_release_is_refused_until_it_has_reached_all_hosts(record: Record) -> None:
    def at(name: str, hour: int) -> ReleaseEntry:
        return replace(entry(name), when=f"2026-01-01T{hour:02}:00:00+00:00")

    roll(record, at("bad", 1))
    roll(record, at("good", 2))
    record.start(at("bad", 3))
    record.judge("stopped", "task tasks.a failed", "tasks.a")
    record.abandon()
    record.start(at("bad", 4))  # with --allow-stopped, and interrupted
    record.abandon(failed=False)
    record.refuse_stopped(CLUSTER, "good")
    with pytest.raises(ReleaseError, match=r"bad was stopped .* at 2026-01-01T03\S+ task tasks.a") as refused:
        record.refuse_stopped(CLUSTER, "bad")
    assert "--allow-stopped" in refused.value.next_step
    roll(record, at("good", 5))
    roll(record, replace(at("older", 6), how="rollback"))
    record.withdrawn += [replace(at("refused", 7), complete=False, withdrawn=True)] * 100
    record.restore()
    assert [(stop.id, stop.blamed) for stop in record.stops()] == [("bad", "tasks.a")]
    roll(record, at("bad", 8))
    assert record.stops() == []
    record.refuse_stopped(CLUSTER, "bad")


@pytest.mark.parametrize(
    ("how", "blamed", "is_refused"),
    [("up", "tasks.a", True), ("up", "removed", False), ("rollback", "tasks.a", False)],
)
def test_cold_start_does_not_bypass_a_stop(start: Start, how: How, blamed: str, *, is_refused: bool) -> None:
    step, _ = start(A, A, how)
    step.record.start(entry("bad"))
    step.record.judge("stopped", "it failed", blamed)
    step.record.abandon()
    step.ready.variables["cluster_cold_start"] = True
    step.check(allow_missing=False, allow_stopped=True)
    with pytest.raises(ReleaseError, match="bad was stopped for task") if is_refused else nullcontext():
        step.check(allow_missing=False)
    activation.activate(step, (("h1",),), step.new_entry())
    assert step.missing_evidence == ("no old worker node was running" if how == "up" else "")


@pytest.mark.parametrize(("backend", "warns"), [("supervisor", False), ("systemd", True)])
def test_only_hosts_get_a_warning_for_new_code_after_a_stop(
    start: Start, backend: str, *, warns: bool
) -> None:
    step, _ = start(A, A, "up")
    step.cluster = step.cluster.model_copy(update={"service_backend": backend})
    step.ready.variables["cluster_cold_start"] = True
    activation.activate(step, (("h1",),), step.new_entry())
    summary.show_warnings(step, Console(file=(output := io.StringIO())))
    assert ("no old worker node was running" in output.getvalue()) is warns


@pytest.mark.parametrize(("batch", "back"), [(1, ["h1"]), (2, ["h1,h2,h3"]), (4, [])])
def test_ctrl_c_withdraws_the_release_until_all_worker_hosts_have_switched(
    start: Start, batch: int, back: list[str]
) -> None:
    step, hosts = start(A, A)
    hosts.interrupted = batch
    with pytest.raises(InterruptedByUserError) as interrupted:
        activation.activate(step, (("h1",), ("h2", "h3"), ("h4",)), step.new_entry())
    assert (hosts.calls[1:], hosts.workers[2:]) == (["rollout old: worker"] * len(back), back)
    assert [release.outcome for release in step.record.withdrawn] == ["interrupted"] * len(back)
    assert ("failed retry --release new" in interrupted.value.next_step) is bool(back)
    step.record.refuse_stopped(CLUSTER, "new")


@pytest.mark.parametrize("new", [A, A | B])
def test_withdrawal_names_the_tasks_that_only_the_new_release_has(start: Start, new: Tasks) -> None:
    step, hosts = start(A, new)
    step.record.update_tasks(A, None)
    hosts.interrupted = 1
    with pytest.raises(InterruptedByUserError) as interrupted:
        activation.activate(step, (("h1",),), step.new_entry())
    warning = str(interrupted.value).partition("calls that the old release cannot run")[2]
    assert ("tasks.b" in warning, bool(warning)) == (new != A, new != A)


@pytest.mark.parametrize(("address", "warnings"), [("192.0.2.1", 1), ("127.0.0.1", 0)])
def test_warns_once_of_a_vulnerable_server_that_it_has_installed(
    start: Start, address: str, warnings: int
) -> None:
    step, _ = start(A, A)
    output = io.StringIO()
    step.progress = Progress("", [], Console(file=output))
    step.cluster = CLUSTER.model_copy(update={"bind_address": address})
    step.ready.hosts["localhost"] = HostFacts("3.13", "x86_64", "", {})
    servers = {"rabbitmq-server": {"version": "4.0.5-6", "installed": True, "fixed": []}}
    step.outcome.add(Outcome({Task.INSTALL_PACKAGES: {"localhost": {"servers": servers}}}))
    step.install()
    step.install()
    assert output.getvalue().count("RabbitMQ 4.0.5 has known vulnerabilities") == warnings


def test_the_period_of_a_release_includes_its_hooks(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letters, "_count_since", lambda *_: Counter())
    step, _ = start(A, A)
    with step.accounting():
        migrated_at = datetime.now(UTC)
        monkeypatch.setattr(releases, "_now", (migrated_at + timedelta(minutes=5)).isoformat)
        activation.activate(step, (("h1",),), step.new_entry())
    ((first, last),) = step.record.periods("new")
    assert first <= migrated_at < last


def test_good_release_mentions_no_failures(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Watch, "was_idle", lambda _: False)
    monkeypatch.setattr(dead_letters, "_count_since", lambda *_: Counter())
    step, _ = start(A, A)
    output = io.StringIO()
    step.progress = Progress("", [], Console(file=output))
    with step.accounting():
        activation.activate(step, (("h1",),), step.new_entry())
    assert "the canary check" in output.getvalue()
    assert "fail" not in output.getvalue()
    assert step.failures == ()


@pytest.mark.parametrize("how", ["up", "release", "rollback"])
def test_warns_of_failures_that_the_comparison_did_not_see(
    start: Start, monkeypatch: pytest.MonkeyPatch, how: How
) -> None:
    monkeypatch.setattr(dead_letters, "_count_since", lambda *_: Counter(["tasks.a"]))
    step, _ = start(A, A, how)
    with step.accounting():
        activation.activate(step, (("h1",),), step.new_entry())
    output = io.StringIO()
    summary.show(summary.RolloutResult("new", "old", (), 1, (), failures=step.failures), Console(file=output))
    failed, dead = output.getvalue().splitlines()[1:]
    assert failed.startswith("warning   failed tasks meanwhile: 1 (tasks.a: 1); see clusterkit failed list")
    assert "run clusterkit failed retry --since " in failed
    assert "run clusterkit failed retry --dead --since " in dead


def test_ctrl_c_says_that_it_leaves_a_release_that_is_not_compared(start: Start) -> None:
    step, hosts = start(A, A)
    nodes = tuple(node.model_copy(update={"stop_first": True}) for node in CLUSTER.worker_nodes)
    step.cluster = CLUSTER.model_copy(update={"worker_nodes": nodes})
    hosts.interrupted = 1
    with pytest.raises(InterruptedByUserError, match=r"not withdrawn, because .* stops first") as interrupted:
        activation.activate(step, (("h1",),), step.new_entry())
    assert "clusterkit rollback old" in interrupted.value.next_step
    assert hosts.calls == ["rollout new: worker"]
    assert step.record.unfinished


def test_ctrl_c_does_not_undo_a_rollback(start: Start) -> None:
    step, hosts = start(A, A, "rollback")
    hosts.interrupted = 1
    with pytest.raises(InterruptedByUserError):
        activation.activate(step, (("h1",),), step.new_entry())
    assert hosts.calls == ["rollout new: worker"]


@pytest.mark.parametrize("is_required", [False, True])
def test_release_without_evidence_goes_on_unless_the_inventory_requires_it(
    start: Start, monkeypatch: pytest.MonkeyPatch, *, is_required: bool
) -> None:
    @contextlib.contextmanager
    def handover(_: Cluster, checks: Checks) -> Iterator[str]:
        assert checks.watch
        hosts.failing = bool(checks.watch(Celery(broker="memory://"), [], bool))
        yield ""

    monkeypatch.setattr(rollout, "handover", handover)
    step, hosts = start(A, A)
    step.cluster = CLUSTER.model_copy(update={"canary": Canary(require_evidence=is_required)})
    refusal = r"withdrawn on the canary h1: .* not enough evidence.*\nnot seen .*: tasks.a\n"
    with pytest.raises(ReleaseError, match=refusal) if is_required else contextlib.nullcontext():
        activation.activate(step, (("h1",),), step.new_entry())
    (new,) = (release for release in (*step.record.withdrawn, *step.record.entries) if release.id == "new")
    assert (new.verdict, new.complete) == ("not enough evidence", not is_required)
    step.record.refuse_stopped(CLUSTER, "new")


def test_release_whose_node_exits_during_the_comparison_stays_stopped(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextlib.contextmanager
    def handover(_: Cluster, checks: Checks) -> Iterator[str]:
        assert checks.watch
        checks.watch(Celery(broker="memory://"), [Pair("cpu.b@h1", "cpu@h1", ())], lambda: True)
        yield ""

    monkeypatch.setattr(rollout, "handover", handover)
    step, hosts = start(A, A)
    hosts.failing = 1
    with pytest.raises(ReleaseError, match="failed on the canary h1"):
        activation.activate(step, (("h1",),), step.new_entry())
    with pytest.raises(ReleaseError, match="a new worker node exited"):
        step.record.refuse_stopped(CLUSTER, "new")


@pytest.mark.usefixtures("_regression")
def test_advises_a_rollback_before_the_retry_if_a_host_cannot_return(start: Start) -> None:
    step, hosts = start(A, A)
    hosts.failing, hosts.broken = 2, {"new", "old"}
    with pytest.raises(ReleaseError, match="h1 could not return") as stopped:
        activation.activate(step, (("h1",), ("h2",)), step.new_entry())
    assert stopped.value.next_step.startswith("run clusterkit rollback old, then run clusterkit failed")
    assert step.record.unfinished
    assert step.record.unfinished.outcome == "stopped"


@pytest.mark.usefixtures("_regression")
@pytest.mark.parametrize(("node", "stays"), [("mail@h2", True), ("mail@h1", False)])
def test_stopped_release_stays_unfinished_on_a_node_that_replaced_none(
    start: Start, monkeypatch: pytest.MonkeyPatch, node: str, *, stays: bool
) -> None:
    @contextlib.contextmanager
    def handover(_: Cluster, checks: Checks) -> Iterator[str]:
        if checks.watch:
            checks.watch(Celery(broker="memory://"), [Pair(node, node.removeprefix("mail"), ())], bool)
        yield ""

    monkeypatch.setattr(rollout, "handover", handover)
    step, hosts = start(A, A)
    hosts.failing = 2
    with pytest.raises(ReleaseError) as stopped:
        activation.activate(step, (("h1",), ("h2",)), step.new_entry())
    assert (f"still run the new release: {node}" in str(stopped.value)) is stays
    assert ("No worker host runs the new release" in str(stopped.value)) is not stays
    assert stopped.value.next_step.startswith("run clusterkit rollback old") is stays
    assert bool(step.record.unfinished) is stays


def test_a_new_host_is_not_the_canary_of_a_new_release(start: Start) -> None:
    step, _ = start(A, A, "up")
    facts: Any = {name: SimpleNamespace(running=name != "new") for name in ("new", "h1", "h2")}
    step.ready.hosts.update(facts)
    step.plays["worker"] = list(facts)
    deployment: Any = SimpleNamespace(rollout=step)
    assert up.Deployment._order(deployment) == (("h1",), ("h2", "new"))


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> list[Checks]:
    """The checks that rollouts ask for. They all time out."""
    found: list[Checks] = []

    @contextlib.contextmanager
    def handover(_: Cluster, checks: Checks) -> Iterator[str]:
        found.append(checks)
        checks.timed_out = True
        yield ""

    monkeypatch.setattr(rollout, "handover", handover)
    return found


@pytest.mark.parametrize(
    ("how", "release_id", "compare", "judged"),
    [
        ("release", "new", True, True),
        ("up", "new", True, True),
        ("rollback", "new", True, False),
        ("release", "old", True, False),
        ("up", "", True, False),
        ("release", "new", False, False),
    ],
)
def test_judges_only_a_new_release_and_never_the_way_back(  # noqa: PLR0913
    *, start: Start, served: list[Checks], how: How, release_id: str, compare: bool, judged: bool
) -> None:
    step, _ = start(A, A, how)
    step.cluster = CLUSTER.model_copy(
        update={"canary": CLUSTER.canary.model_copy(update={"compare": compare})}
    )
    activation.activate(step, (("h1",),), entry(release_id, how) if release_id else None)
    assert bool(served[0].watch) is judged


@pytest.mark.usefixtures("served")
def test_does_not_blame_the_app_for_a_node_that_is_still_starting(start: Start) -> None:
    step, hosts = start(A, A)
    hosts.failing = 1
    with pytest.raises(ReleaseError) as failed:
        activation.activate(step, (("h1",),), step.new_entry())
    assert "may only be slow" in failed.value.next_step
    assert "`canary.start_timeout` (now 120 s)" in failed.value.next_step
    assert "fix the app" not in failed.value.next_step


def test_shows_a_finding_until_a_deployment_has_completed_with_it(start: Start) -> None:
    step, hosts = start(A, A)
    notes: list[str] = []
    step.progress.notify = lambda *remarks: notes.extend(remarks)  # type: ignore[method-assign]

    def shown() -> str:
        notes.clear()
        step.check(allow_missing=False)
        return "\n".join(notes)

    hosts.manifest["unprefixed"] = {"tasks.a": ["debounce"]}
    assert "differences.md" in shown()
    assert "tasks.a: debounce" in shown()
    activation.activate(step, (("h1",),), step.new_entry())
    assert shown().startswith("findings about the app: nothing new; 0 errors, 1 warning, ")
    hosts.manifest["unprefixed"]["tasks.b"] = ["debounce"]
    assert [word in shown() for word in ("tasks.a", "tasks.b", "differences.md")] == [False, True, False]
    activation.activate(step, (("h1",),), None)
    assert "nothing new" in shown()


@pytest.mark.parametrize(("how", "is_refused"), [("release", True), ("rollback", False)])
def test_an_acceptable_error_stops_a_release_but_no_rollback(
    start: Start, how: How, is_refused: bool
) -> None:
    step, hosts = start(A, A, how)
    hosts.manifest["options"] = {"tasks.a": {"soft_time_limit": 4, "time_limit": 2}}
    with pytest.raises(ReleaseError, match="soft-limit-above-hard") if is_refused else nullcontext():
        step.check(allow_missing=False)
    hosts.manifest["tasks"] = {"tasks.a": "absent"}
    with pytest.raises(ReleaseError, match="missing-queue"):
        step.check(allow_missing=True)


class Broker:
    """A broker with fixed message counts."""

    def queues(self) -> dict[str, Queue]:
        counts = {"default": (0, 0), "cpu": (0, 0), "io": (0, 1)}
        return {name: Queue(name, "quorum", *of, 1) for name, of in counts.items()}


def test_health_check_skips_busy_queues_and_reports_unresponsive_nodes(
    monkeypatch: pytest.MonkeyPatch, record: Record
) -> None:
    skipped: set[str] = set()

    def probe(*_: Any, but: set[str], **__: Any) -> Probes:
        skipped.update(but)
        return Probes({}, {"cpu": ["cpu@h1"]})

    monkeypatch.setattr(probes, "probe", probe)
    expected: dict[str, str] = {}
    app = SimpleNamespace(backend=SimpleNamespace(client=SimpleNamespace(set=expected.__setitem__)))
    monkeypatch.setattr(session, "operator_app", lambda _: app)
    monkeypatch.setattr(session, "monitor", lambda _: Broker())
    roll(record, entry("old"))
    roll(record, entry("new"))
    deployment = commands.AppDeployment(CLUSTER, Console(quiet=True), verb="release")
    deployment.record, deployment.progress = record, Progress("", [], Console(quiet=True))
    deployment.ready, deployment.rollout = SimpleNamespace(variables={}), SimpleNamespace(outcome=Outcome())
    with pytest.raises(ClusterUnhealthyError, match="cpu@h1 did not answer on queue cpu") as failed:
        deployment.verify()
    assert failed.value.next_step.endswith("or run clusterkit rollback old")
    assert skipped == {"io"}
    assert json.loads(expected[EXPECTED])["nodes"].keys() == dict(CLUSTER.expected_nodes()).keys()


def entry(release_id: str, how: How = "release", source: str = ".", *, pinned: bool = False) -> ReleaseEntry:
    return releases.new_entry(release_id, how, source, {"tasks.a": None}, pinned=pinned)


@pytest.fixture
def record(tmp_path: Path) -> Record:
    return Record(tmp_path / "releases.json", [])


def roll(record: Record, entry: ReleaseEntry) -> None:
    record.start(entry)
    record.complete()


def test_known_tasks_include_those_of_an_unfinished_release(record: Record) -> None:
    roll(record, entry("one"))
    record.start(replace(entry("two"), tasks={"tasks.b": "cpu"}))
    assert record.tasks() == {"tasks.a": None, "tasks.b": "cpu"}


def test_withdraws_a_release_that_failed_on_the_canary(record: Record) -> None:
    roll(record, entry("one"))
    record.start(entry("two"))
    record.abandon()
    assert [entry.id for entry in record.entries] == ["one"]


def test_history_keeps_failed_and_interrupted_releases(tmp_path: Path) -> None:
    cluster: Cluster = CLUSTER.model_copy(update={"root": tmp_path})
    cluster.state_dir.mkdir(parents=True)
    roll(Record.load(cluster), entry("one"))
    Record.load(cluster).start(entry("killed"))
    record = Record.load(cluster)
    record.start(entry("bad"))
    record.abandon()
    roll(Record.load(cluster), entry("two"))
    record = Record.load(cluster)
    assert [entry.id for entry in record.entries] == ["one", "two"]
    assert [(release.id, release.outcome) for release in record.withdrawn] == [
        ("bad", "failed"),
        ("killed", "interrupted"),
    ]


def test_release_period_lasts_until_it_was_undone_or_replaced(tmp_path: Path) -> None:
    def at(hour: int, minute: int = 0) -> datetime:
        return datetime(2026, 1, 1, hour, minute, tzinfo=UTC)

    def during(name: str, begin: int, end: int = 0, **state: bool) -> ReleaseEntry:
        ended = at(end).isoformat() if end else ""
        return replace(entry(name), when=at(begin).isoformat(), ended=ended, **state)  # type: ignore[arg-type]

    gone = {"complete": False, "withdrawn": True}
    history = [
        during("one", 1, 2),
        during("bad", 3, 4, **gone),
        during("killed", 5, **gone),
        during("two", 6, 7),
    ]
    record = Record(tmp_path / "releases.json", history)
    assert record.periods("one") == ((at(1), at(7, 1)),)
    assert record.periods("bad") == ((at(3), at(4, 1)),)
    assert record.periods("killed") == ((at(5), at(7, 1)),)
    assert record.periods("two")[0][1] > datetime.now(UTC)
    assert record.periods("other") == ()


def test_canary_failure_keeps_an_earlier_unfinished_release(record: Record) -> None:
    roll(record, entry("one"))
    roll(record, entry("two"))
    record.start(entry("three"))
    record.start(entry("four"))
    record.abandon()
    assert record.unfinished
    assert record.target
    assert (record.unfinished.id, record.target.id) == ("three", "two"), "not back to one, which no host runs"


def test_release_is_new_until_it_has_reached_all_hosts(record: Record) -> None:
    record.start(entry("one"))
    assert record.is_new("one")
    record.complete()
    roll(record, entry("two"))
    assert [record.is_new(name) for name in ("one", "two", "three")] == [False, False, True]


def test_redeploying_the_same_release_adds_no_entry(record: Record) -> None:
    record.deployed("one", "up", ".", {})
    record.deployed("one", "up", ".", {})
    record.deployed("two", "up", ".", {})
    assert [entry.id for entry in record.entries] == ["one", "two"]


def test_keeping_the_release_discards_an_unfinished_one(record: Record) -> None:
    roll(record, entry("one"))
    record.start(entry("two"))
    record.reach_target()
    assert [entry.id for entry in record.entries] == ["one"]


def test_rollback_is_pinned_until_the_next_release(record: Record) -> None:
    roll(record, entry("one", "rollback", CLUSTER.app_source, pinned=True))
    assert record.pinned(CLUSTER)
    roll(record, entry("two", source=CLUSTER.app_source))
    assert record.pinned(CLUSTER) is None


def test_source_override_is_pinned_until_the_inventory_matches(record: Record) -> None:
    roll(record, entry("one", source="dist/app.whl", pinned=True))
    kept = record.pinned(CLUSTER)
    assert kept
    assert "dist/app.whl" in kept.why_pinned(CLUSTER)
    assert record.pinned(CLUSTER.model_copy(update={"app_source": "dist/app.whl"})) is None


def test_saves_and_loads_the_record(tmp_path: Path) -> None:
    cluster: Cluster = CLUSTER.model_copy(update={"root": tmp_path})
    cluster.state_dir.mkdir(parents=True)
    roll(Record.load(cluster), entry("one"))
    assert [entry.id for entry in Record.load(cluster).entries] == ["one"]


def test_release_list_is_not_truncated_on_a_narrow_terminal() -> None:
    entry = releases.new_entry("1f0c2a9b7d3e", "rollback", "git+https://example.org/a/long/address@v2", {})
    entry = replace(entry, when="2026-12-17T22:23:05+00:00", who="alice@control.example.org")
    output = io.StringIO()
    known = listing.KnownRelease(entry, ("h1", "h2"), ("h1", "h2"), current=True, name=entry.id)
    views.show_releases(CLUSTER, [known], Console(file=output, width=80))
    assert "1f0c2a9b7d3e *  2026-12-17 22:23  " in output.getvalue()
    assert "…" not in output.getvalue()
