"""Tests for choosing drills, their scripts and load, and their reports."""

from __future__ import annotations

import io
import re
import signal
import subprocess
import sys
import time
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from rich.console import Console
from typer.testing import CliRunner

from clusterkit.extras.drills import drill, outcome, publish_log, report, runs, scheduler_checks, tables
from clusterkit.extras.drills.accounting import Window, make
from clusterkit.extras.drills.faults import Fault
from clusterkit.extras.drills.host_actions import Hosts
from clusterkit.extras.drills.load import LONG, SHORT, Options, milliseconds
from clusterkit.extras.drills.outcome import Outcome, Run
from clusterkit.extras.drills.producer import Producer
from clusterkit.extras.drills.publish_log import PublishLog, Sent, task_id, unanswered
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.signals import signals_interrupt
from clusterkit.ops.config.topology import definitions
from clusterkit.ops.inventory import loader
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT
from tests.unit.ops.config.test_topology import SECRETS

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize("fault", Fault, ids=lambda fault: fault.title)
def test_every_fault_describes_its_action_and_expected_effect(fault: Fault) -> None:
    assert re.fullmatch("[a-z]+(-[a-z]+)*", fault.title)
    assert fault.value.does
    assert fault.value.sees
    assert fault.value.lasts >= 0
    assert Fault.of(fault.title) is fault


def test_fault_names_are_unique() -> None:
    assert len({fault.title for fault in Fault}) == len(Fault)


def test_suggests_a_name_for_a_misspelled_drill() -> None:
    with pytest.raises(BadInputError, match="Did you mean 'poison'"):
        Fault.of("poisson")


def test_the_same_seed_chooses_the_same_faults_in_the_same_order() -> None:
    first, again, other = (runs.chosen("random", seed, {}) for seed in (7, 7, 8))
    assert first == again
    assert first != other


def test_impossible_fault_is_skipped_or_refused_with_a_reason() -> None:
    impossible = {Fault.POISON: "needs pool processes"}
    assert Fault.POISON not in runs.chosen("all", 1, impossible)
    with pytest.raises(PreflightError, match="needs pool processes"):
        runs.chosen("poison", 1, impossible)


def test_refuses_a_cluster_without_drills_enabled(inventory: Inventory) -> None:
    with pytest.raises(PreflightError, match="does not allow them"):
        runs.refuse_unless_marked(inventory.load())
    inventory.settings(drills="drills: true")
    runs.refuse_unless_marked(inventory.load())


def test_broker_partition_requires_three_brokers(inventory: Inventory) -> None:
    why = runs.obstacles(inventory.load())
    assert "three brokers" in why[Fault.BROKER_PARTITION]
    assert "lab" in why[Fault.WORKER_HOST_OFF]


def test_the_disk_of_a_single_broker_is_not_filled(inventory: Inventory) -> None:
    for cluster in (inventory.load(), loader.load("local", ROOT)):
        assert "three brokers" in runs.obstacles(cluster)[Fault.BROKER_DISK_FULL]


def test_long_tasks_go_to_every_queue() -> None:
    for rate in (9, 30, 40, 200):
        options = Options("d", "", "", queues=("a", "b", "c"), tasks=1, rate=rate)
        queues = {number % 3 for number in range(900) if milliseconds(options, number) == LONG}
        assert queues == {0, 1, 2}, rate


def test_tasks_sent_by_a_fault_are_short() -> None:
    options = Options("d", "", "", queues=("a",), tasks=1, rate=9)
    assert {milliseconds(options, publish_log.SPECIAL + number) for number in range(9)} == {SHORT}


def test_a_partition_blocks_only_the_given_addresses(inventory: Inventory) -> None:
    script = Hosts(inventory.load()).cut_off(["192.0.2.1", "2001:db8::1"])
    assert "ip saddr 192.0.2.1 drop" in script
    assert "ip6 daddr 2001:db8::1 drop" in script


def test_scripts_contain_no_jinja_syntax(inventory: Inventory) -> None:
    hosts = Hosts(inventory.load())
    scripts = [
        hosts.kill("rabbitmq"),
        hosts.kill_children("worker-cpu", 3),
        hosts.kill_notifier(3),
        hosts.restart("rabbitmq"),
        hosts.cut_off(["192.0.2.1"]),
        hosts.alarm("memory", on=True),
        hosts.alarm("disk", on=False),
    ]
    assert not any(mark in script for script in scripts for mark in ("{{", "{%", "{#"))


def test_kills_only_the_clusters_own_dead_letter_notifier(inventory: Inventory, tmp_path: Path) -> None:
    # Use a unique home, because the processes of lab hosts are visible on this machine too.
    cluster = inventory.load().model_copy(update={"home": tmp_path / "home"})
    waits = [
        sys.executable,
        "-c",
        "import time; time.sleep(1000)",
        "clusterkit.runtime.services.deadletter_notifier",
    ]
    ours, others = (
        subprocess.Popen(waits, env={"CLUSTERKIT_CONFIG": f"{home}/worker/cluster.json"})
        for home in (cluster.home, f"{cluster.home}2")
    )
    script = f"set -e\n{Hosts(cluster).kill_notifier(1)}"
    try:
        subprocess.run(["/bin/sh", "-c", script], check=True)
        assert ours.wait(60) == -signal.SIGKILL
        assert others.poll() is None
    finally:
        for process in (ours, others):
            process.kill()
            process.wait()


def test_stock_settings_require_drills_enabled(inventory: Inventory) -> None:
    inventory.settings(celery_settings="celery_settings: stock")
    assert any("drills: true" in problem for problem in inventory.problems)


def test_skips_drills_of_features_that_stock_settings_lack(inventory: Inventory) -> None:
    impossible = runs.obstacles(inventory.load())
    inventory.settings(celery_settings="celery_settings: stock\ndrills: true")
    stock = runs.obstacles(inventory.load())
    assert stock.keys() - impossible.keys() == {
        Fault.PAUSE,
        Fault.TASK_EXITS,
        Fault.FAILED_TASKS,
        Fault.NOTIFIER,
        Fault.REVOKES,
        Fault.REUSED_IDS,
        Fault.KEY_LIMIT,
        Fault.KEY_UNIQUE,
    }


def test_stock_settings_have_classic_queues_without_dead_letters_and_a_warning(inventory: Inventory) -> None:
    inventory.settings(celery_settings="celery_settings: stock\ndrills: true")
    cluster = inventory.load()
    document = definitions(cluster, SECRETS)
    assert [queue["arguments"] for queue in document["queues"] if queue["name"] in cluster.queues] == [{}] * 3
    assert [policy["name"] for policy in document["policies"]] == [
        "celery.dead",
        "celery.dead.notices",
        "celery.failed",
        "celery_delayed_delivery",
    ]
    assert any("LOSES" in warning for warning in cluster.warnings)


@pytest.fixture
def run() -> Run:
    started = time.time()
    sent = {number: Sent(number, "cpu", started + number, started + number + 0.1) for number in range(4)}
    sent[3] = Sent(3, "cpu", started + 3, started + 4, "Angry<Error>", "no")
    window = Window(started + 1, started + 2)
    book = make("d", sent, [], dead_letters=[task_id("d", 2)], results={}, window=window)
    made = Outcome(
        fault="poison",
        does="a & b",
        sees="seen",
        done=("killed <1>",),
        window=window,
        ledger=book,
        timeline=outcome.timeline(sent, []),
        healthy=3.0,
        problems=(),
    )
    return Run("all", "lab", "no-loss", 4, 1.0, 7, started, "7 hosts", (made,), {"other": "not here"})


def test_the_report_is_self_contained(run: Run) -> None:
    page = report.page(run)
    assert "<svg" in page
    assert not re.search(r"""(src|href)=["'](?!#)|@import|url\(""", page)
    assert "killed &lt;1&gt;" in page
    assert "Angry&lt;Error&gt;" in page
    assert "prefers-color-scheme: dark" in page


def test_run_round_trips_through_its_directory(run: Run, tmp_path: Path) -> None:
    run.write(tmp_path)
    assert outcome.read(tmp_path) == run
    assert not run.passed, "two of its tasks are lost"


def test_a_drill_that_did_not_count_reports_no_number_of_lost_tasks(run: Run) -> None:
    assert replace(run, failed={"memory-alarm": "a script failed"}).failures == [
        "poison (2 lost)",
        "memory-alarm (tasks not counted)",
    ]


@pytest.mark.parametrize(("healthy", "passed"), [(3.0, True), (0.0, True), (None, False)])
def test_a_drill_that_loses_nothing_passes_only_if_the_cluster_recovers(
    run: Run, healthy: float | None, *, passed: bool
) -> None:
    (failed,) = run.outcomes
    ledger = make("d", {}, [], dead_letters=[], results={}, window=failed.window)
    assert ledger.passed
    assert replace(run, outcomes=(replace(failed, ledger=ledger, healthy=healthy),)).passed is passed


def test_a_run_that_stopped_early_fails(run: Run) -> None:
    stopped = replace(run, outcomes=(), planned=("poison", "malformed"))
    assert stopped.missing == ("poison", "malformed")
    assert not stopped.passed
    assert "but a drill failed" in report.page(stopped)


@pytest.mark.parametrize("problems", [(), ("a replica is down",)])
def test_a_disk_drill_reports_problems_that_appear_when_the_data_is_moved_back(
    problems: tuple[str, ...], run: Run, inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripts: list[str] = []
    monkeypatch.setattr(Hosts, "run", lambda _, by_host, *__: scripts.extend(by_host.values()))
    monkeypatch.setattr(drill, "_under_load", lambda *_: run.outcomes[0])
    monkeypatch.setattr(drill, "_problems", lambda _: problems if len(scripts) == 2 else ())
    monkeypatch.setattr(drill, "_HEALTHY", 0)
    with Progress("drill", drill.PHASES, Console(quiet=True)) as progress:
        stopped = drill.run(inventory.load(), Fault.STORE_DISK_FULL, drill.Plan(1, 1, 1), ROOT, progress)
    assert (stopped.problems, stopped.healthy) == (problems, None if problems else 3.0)


def test_an_error_with_brackets_is_printed_as_it_is(run: Run) -> None:
    console = Console(file=io.StringIO(), width=200)
    tables.show(replace(run, failed={"poison": "no such file [/usr/sbin/nft]"}), console)
    assert "no such file [/usr/sbin/nft]" in console.file.getvalue()  # type: ignore[attr-defined]


def test_a_terminated_drill_undoes_its_fault() -> None:
    with pytest.raises(KeyboardInterrupt), signals_interrupt():
        signal.raise_signal(signal.SIGTERM)
    assert signal.getsignal(signal.SIGTERM) is not signal.default_int_handler


def test_a_drill_under_nohup_outlives_its_terminal() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with signals_interrupt():
            assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


def test_kills_producer_as_soon_as_a_publish_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, watched = tmp_path / "journal", tmp_path / "watched"
    is_intent = publish_log.is_intent

    def spy(line: bytes) -> bool:
        watched.touch()
        return is_intent(line)

    monkeypatch.setattr(publish_log, "is_intent", spy)
    with PublishLog(log) as writer:
        writer.intent(1, "cpu")
    options = Options("d", "", str(log), queues=("cpu",), tasks=1, rate=1)

    class Stuck(Producer):
        def _start(self, options: Options) -> subprocess.Popen[str]:
            sends = (
                "import sys, time; from pathlib import Path\n"
                "from clusterkit.extras.drills.publish_log import PublishLog\n"
                "with PublishLog(Path(sys.argv[1])) as writer:\n"
                "    while not Path(sys.argv[2]).exists(): time.sleep(0.05)\n"
                "    writer.intent(2, 'cpu'); time.sleep(1000)"
            )
            return subprocess.Popen([sys.executable, "-c", sends, options.log, str(watched)], text=True)

    with Stuck(options, tmp_path / "log") as producer:
        assert producer.kill_while_sending()
    assert unanswered(log) == {1, 2}


def test_rejects_directory_without_drill_results(tmp_path: Path) -> None:
    with pytest.raises(BadInputError, match="cannot read drill results"):
        outcome.read(tmp_path)


def test_table_compares_two_runs(run: Run) -> None:
    text = tables.markdown([replace(run, settings="stock"), run])
    assert "| lost: stock | lost: no-loss |" in text
    assert "| poison | 2 | 2 |" in text


def test_table_shows_a_single_run(run: Run) -> None:
    assert "| poison | 4 | 3 | 0 | 2 |" in tables.markdown([run])


def test_the_command_lists_every_drill() -> None:
    from clusterkit.entry.main import app  # noqa: PLC0415

    printed = CliRunner().invoke(app, ["drill", "--list", "--json"]).stdout
    assert all(f'"{fault.title}"' in printed for fault in Fault)


@pytest.mark.parametrize(("gap", "twice", "passed"), [(36, 0, True), (50, 0, False), (5, 1, False)])
def test_scheduler_drill_needs_a_takeover_and_no_duplicates(
    run: Run, gap: float, twice: int, *, passed: bool
) -> None:
    ledger = make("d", {}, [], dead_letters=[], results={}, window=Window(0, 50))
    beats = scheduler_checks.ScheduleCheck(20, gap, twice)
    assert replace(run.outcomes[0], ledger=ledger, beats=beats).passed is passed


def test_each_restarted_producer_sends_the_remaining_tasks(tmp_path: Path) -> None:
    started: list[tuple[int, int]] = []

    class Idle(Producer):
        def _start(self, options: Options) -> subprocess.Popen[str]:
            started.append((options.first, options.tasks))
            return subprocess.Popen(["true"], text=True)

    log = tmp_path / "sent.jsonl"
    options = Options("d", "", str(log), queues=("cpu",), tasks=10, rate=1)
    with PublishLog(log) as writer, Idle(options, tmp_path / "log") as producer:
        for number in range(2):
            writer.intent(number, "cpu")
            producer.start_again()
    assert started == [(0, 10), (1, 9), (2, 8)]
