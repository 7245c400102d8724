"""Progress output on terminals and in logs."""

from __future__ import annotations

import io
import threading

import pytest
from rich.console import Console

from clusterkit.ops.common.progress import Progress


class Clock:
    """A clock that tests advance manually."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def printed(*, terminal: bool, fail: bool = False) -> str:
    output = io.StringIO()
    console = Console(file=output, force_terminal=terminal, width=100)
    try:
        with Progress("cluster x: up", ["First", "Second", "Third"], console) as progress:
            progress.start("First")
            progress.doing("localhost: Write a file")
            progress.done("localhost: Write a file", changed=True)
            progress.start("Second")
            progress.doing("localhost: Check")
            progress.done("localhost: Check")
            if fail:
                raise RuntimeError("no")
    except RuntimeError:
        pass
    return output.getvalue()


def test_prints_plain_lines_without_a_terminal() -> None:
    lines = printed(terminal=False).splitlines()
    assert [line.split("] ")[1] for line in lines] == [
        "cluster x: up",
        "First",
        "  changed localhost: Write a file",
        "Second",
        "  ok      localhost: Check",
    ]
    assert "\x1b" not in "".join(lines)


def test_a_terminal_shows_every_phase_with_its_state() -> None:
    shown = printed(terminal=True)
    for words in ("✔", "First", "1 changed", "Second", "unchanged", "Third"):
        assert words in shown


@pytest.mark.parametrize("terminal", [True, False])
def test_brief_output_omits_phases_that_do_nothing(terminal: bool) -> None:
    output, log, clock = io.StringIO(), io.BytesIO(), Clock()
    console = Console(file=output, force_terminal=terminal, width=100)
    names = ["Changing", "Idle", "Slow", "Unused"]
    with Progress("title", names, console, clock, detail="brief", log=log) as progress:
        for name in names[:3]:
            progress.start(name)
            progress.done("a step", changed=name == "Changing")
        clock.now = 5
    shown = output.getvalue().rpartition("title")[2]
    assert [name for name in (*names, "a step") if name in shown] == ["Changing", "Slow"]
    assert log.getvalue().count(b"a step") == 3


def test_times_ascend_if_a_phase_is_first_shown_when_it_is_repeated() -> None:
    output, clock = io.StringIO(), Clock()
    with Progress("t", [], Console(file=output), clock, detail="brief") as progress:
        for clock.now, name in ((1, "Broker"), (2, "Hook"), (9, "Broker")):
            progress.start(name)
        progress.done("a step", changed=True)
    assert output.getvalue().splitlines()[1:] == ["[   2.0 s] Hook", "[   9.0 s] Broker"]


def test_marks_failed_phase() -> None:
    assert "✘" in printed(terminal=True, fail=True)


@pytest.mark.parametrize("terminal", [True, False])
def test_shows_undeclared_phase(terminal: bool) -> None:
    output = io.StringIO()
    with Progress("t", ["One"], Console(file=output, force_terminal=terminal, width=80)) as progress:
        progress.start("Another")
    assert "Another" in output.getvalue()


def test_inserts_undeclared_phase_after_current_one() -> None:
    output = io.StringIO()
    with Progress("x", ["First", "Second"], Console(file=output, force_terminal=True, width=100)) as progress:
        progress.start("First")
        progress.start("Between")
    last = output.getvalue().rpartition("First")[2]
    assert last.index("Between") < last.index("Second")


def test_reports_slow_step_periodically() -> None:
    output, clock = io.StringIO(), Clock()
    with Progress("t", ["Stop"], Console(file=output, width=80), clock) as progress:
        progress.start("Stop")
        for host in ("h4", "h5"):
            progress.start_step(host, "Stop the units", "to end: worker-cpu")
        for clock.now in (2, 3, 9, 12, 20, 45):
            progress.report_slow_steps()
        progress.finish_step("h5")
        clock.now = 110
        progress.report_slow_steps()
        progress.finish_step("h4")
        clock.now = 112
        progress.report_slow_steps()
    assert [line for line in output.getvalue().splitlines() if "waiting" in line] == [
        "[   3.0 s]   waiting h4, h5: Stop the units (3 s): to end: worker-cpu",
        "[  12.0 s]   waiting h4, h5: Stop the units (12 s): to end: worker-cpu",
        "[  45.0 s]   waiting h4, h5: Stop the units (45 s): to end: worker-cpu",
        "[ 110.0 s]   waiting h4: Stop the units (110 s): to end: worker-cpu",
    ]


def test_long_work_on_the_control_machine_is_reported_too() -> None:
    output, clock = io.StringIO(), Clock()
    with Progress("t", ["Build"], Console(file=output, width=80), clock) as progress:
        progress.start("Build")
        for clock.now in (2, 3, 4):
            progress.report_slow_steps()
        progress.doing("downloading wheels")
        clock.now = 10
        progress.report_slow_steps()
    assert [line for line in output.getvalue().splitlines() if "waiting" in line] == [
        "[   3.0 s]   waiting Build (3 s)",
        "[  10.0 s]   waiting downloading wheels (10 s)",
    ]


def test_terminal_shows_duration_and_hosts_of_slow_step() -> None:
    clock = Clock()
    console = Console(file=io.StringIO(), force_terminal=True, width=100)
    with Progress("t", ["Stop"], console, clock) as progress:
        progress.start("Stop")
        for host in ("h4", "h5"):
            progress.start_step(host, "Stop the units", "to end: worker-cpu")
        with console.capture() as quick:
            console.print(progress)
        clock.now = 35
        with console.capture() as slow:
            console.print(progress)
    assert "35 s)" not in quick.get()
    assert "h4, h5: Stop the units (35 s)" in slow.get()
    assert "to end: worker-cpu" in slow.get()


def test_step_tracking_is_thread_safe() -> None:
    clock = Clock()
    with Progress("t", ["Stop"], Console(file=io.StringIO(), width=80), clock) as progress:
        progress.start("Stop")

        def report() -> None:
            for _ in range(300):
                progress.report_slow_steps()

        reporters = [threading.Thread(target=report) for _ in "ab"]
        for reporter in reporters:
            reporter.start()
        for number in range(3000):
            clock.now += 1
            progress.start_step(f"h{number % 7}", "Stop")
            progress.finish_step(f"h{(number + 3) % 7}")
        for reporter in reporters:
            reporter.join()
        progress.idle()


@pytest.mark.parametrize("terminal", [True, False])
def test_prints_notice_verbatim(terminal: bool) -> None:
    output = io.StringIO()
    remark = f"[bold] is no markup, {'and this is long, ' * 10}the end"
    with Progress("x", [], Console(file=output, force_terminal=terminal, width=60)) as progress:
        progress.notify(remark)
    assert remark in output.getvalue()
