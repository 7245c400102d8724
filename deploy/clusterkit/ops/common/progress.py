"""Progress output for long-running commands.

On a terminal, a table of phases is redrawn in place. In a file or pipe, each step prints one plain line.
Commands that run playbooks are brief: they show only the phases that change something, fail or take a while.
A background thread redraws the table or reports slow steps, so shared state is guarded by a lock.
"""

import contextlib
import threading
import time
from dataclasses import dataclass
from typing import IO, Literal, Self
lazy from collections.abc import Callable, Iterator, Sequence
lazy from types import TracebackType

from rich import progress as bars
from rich.console import Console, RenderableType
from rich.live import Live
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from clusterkit.ops.common.waits import Waits

REFRESHES_PER_SECOND = 8
#: Seconds between checks for slow steps.
_POLL_INTERVAL = 1.0
#: Seconds after which brief output shows a phase that has changed nothing, and a slow step without a hint.
_SLOW_PHASE, _SLOW_STEP = 3.0, 30.0

#: "verbose" prints each step even on a terminal.
type Detail = Literal["brief", "normal", "verbose"]


@dataclass
class _Phase:
    name: str
    started: float | None = None
    finished: float | None = None
    failed: bool = False
    changes: int = 0
    doing: str = ""
    is_shown: bool = False
    """Whether brief output includes the phase."""


class Progress:
    """A context manager that displays the progress of ``phases``, given in the order they run.

    ``changed`` is the word printed next to a step that changed something; other steps are labelled "ok".
    ``log`` gets a line for every step, whatever the ``detail``.
    """

    def __init__(  # noqa: PLR0913 - options by name
        self,
        title: str,
        phases: Sequence[str],
        console: Console,
        clock: Callable[[], float] = time.monotonic,
        changed: str = "changed",
        *,
        detail: Detail = "normal",
        log: IO[bytes] | None = None,
    ) -> None:
        self._is_brief, self._log = detail == "brief", log
        self._changed = changed
        self._clock = clock
        self._lock = threading.RLock()
        self._waits = Waits()
        self._idle_timer = Waits()
        """Times the gap since the last output, to report slow local work such as a build."""
        self._closed = threading.Event()
        self._reporter = threading.Thread(target=self._report_loop, name="waits", daemon=True)
        self._title = title
        self._phases = [_Phase(name) for name in phases]
        self._console = console
        self._started = clock()
        self._current: _Phase | None = None
        self._current_since = 0.0
        self._spinner = Spinner("dots")
        self._live: Live | None = None
        if console.is_terminal and detail != "verbose":
            self._live = Live(self, console=console, refresh_per_second=REFRESHES_PER_SECOND, transient=False)

    def __enter__(self) -> Self:
        self._record(self._title, is_important=True)
        if self._live:
            self._live.start()
        else:
            self._reporter.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.idle()
        self._closed.set()
        self._finish_phase(failed=kind is not None)
        if self._live:
            self._live.stop()
        else:
            self._reporter.join()

    @property
    def seconds(self) -> float:
        """Seconds since this object was created."""
        return self._clock() - self._started

    @property
    def changes(self) -> int:
        """The number of steps that have changed something so far."""
        return sum(phase.changes for phase in self._phases)

    def start(self, name: str) -> None:
        """Finish the current phase and start the phase ``name``, unless that phase is already running."""
        if self._current and self._current.name == name:
            return  # a serial play starts once per host
        with self._lock:
            self._finish_phase()
            phase = next((phase for phase in self._phases if phase.name == name), None)
            if phase is None:
                phase = _Phase(name)
                place = self._phases.index(self._current) + 1 if self._current else 0
                self._phases.insert(place, phase)
            # A phase that is repeated for other hosts keeps its start time.
            phase.started, phase.finished = phase.started or self._clock(), None
            self._current, self._current_since = phase, self.seconds
            self._reset_idle_timer()
            self._record(name)

    def doing(self, what: str) -> None:
        """Show `what` as the current phase's activity in the progress table, without printing a line."""
        if self._current:
            self._current.doing = what

    def done(self, what: str, *, changed: bool = False) -> None:
        """Report that the step `what` has finished. If `changed` is true, count the step as a change."""
        with self._lock:
            if self._current and changed:
                self._current.changes += 1
                self._reveal_phase()
            self._reset_idle_timer()
            self._record(f"  {self._changed if changed else 'ok':7} {what}")

    def notify(self, *remarks: str) -> None:
        """Print notices that stay visible after the command finishes."""
        for remark in remarks:
            text = Text.assemble(("note ", "yellow"), remark)
            self._console.print(text, highlight=False, soft_wrap=True)

    def show(self, command: str, output: str) -> None:
        """Print a user-defined command and its output."""
        lines = [f"  {line}" for line in output.splitlines()]
        self._console.print(Text("\n".join([f"$ {command}", *lines])), highlight=False, soft_wrap=True)

    def start_step(self, host: str, task: str, hint: str = "") -> None:
        """Record that ``host`` started a step. ``hint`` is shown if the step is slow."""
        with self._lock:
            self.doing(f"{host}: {task}")
            self._waits.start(host, task, self._clock(), hint)

    def finish_step(self, host: str) -> None:
        """Record that ``host``'s step finished, successfully or not."""
        with self._lock:
            self._waits.finish(host)
            self._reset_idle_timer()

    def idle(self) -> None:
        """Record that all hosts have finished their steps, so that no step is reported as slow."""
        with self._lock:
            self._waits.clear()

    def report_slow_steps(self) -> None:
        """Print a "waiting" line for each slow step, unless the step was reported recently."""
        with self._lock:
            self._reveal_phase()
            for wait in self._waits.pop_due(self._clock()):
                line = f"  waiting {wait}{f': {wait.hint}' if wait.hint else ''}"
                self._record(line, is_important=bool(wait.hint) or wait.seconds >= _SLOW_STEP)
            if self._current and not self._waits:
                for wait in self._idle_timer.pop_due(self._clock()):
                    line = f"  waiting {self._current.doing or wait.task} ({wait.seconds:.0f} s)"
                    self._record(line, is_important=wait.seconds >= _SLOW_STEP)

    def _reveal_phase(self) -> None:
        """Add the current phase to brief output, once it has changed something, failed or taken a while."""
        phase = self._current
        if not self._is_brief or phase is None or phase.started is None or phase.is_shown:
            return
        if phase.changes or phase.failed or self._clock() - phase.started >= _SLOW_PHASE:
            phase.is_shown = True
            self._print(f"[{self._current_since:6.1f} s] {phase.name}")

    def _reset_idle_timer(self) -> None:
        self._idle_timer.clear()
        if self._current:
            self._idle_timer.start("", self._current.name, self._clock())

    def _report_loop(self) -> None:
        while not self._closed.wait(_POLL_INTERVAL):
            self.report_slow_steps()

    def _finish_phase(self, *, failed: bool = False) -> None:
        if self._current and self._current.finished is None:
            self._current.finished = self._clock()
            self._current.failed = failed
            self._reveal_phase()

    def _record(self, text: str, *, is_important: bool = False) -> None:
        line = f"[{self.seconds:6.1f} s] {text}"
        if self._log:
            with contextlib.suppress(OSError):  # a full disk must not interrupt a rollout
                self._log.write(f"{line}\n".encode(errors="replace"))
        if is_important or not self._is_brief:
            self._print(line)

    def _print(self, line: str) -> None:
        if not self._live:
            self._console.print(line, markup=False, highlight=False, soft_wrap=True)

    def __rich__(self) -> RenderableType:
        with self._lock:
            return self._table(self._clock())

    def _table(self, now: float) -> Table:
        table = Table.grid(padding=(0, 2))
        for width, justify in ((1, "left"), (14, "left"), (8, "right")):
            table.add_column(width=width, justify=justify, no_wrap=True)  # type: ignore[arg-type]
        table.add_column()
        table.title = f"[bold]{self._title}[/]  {self.seconds:.0f} s"
        table.title_justify = "left"
        for phase in self._phases:
            is_running = phase is self._current and phase.finished is None
            if self._is_brief and not (phase.is_shown or is_running):
                continue
            table.add_row(*self._row(phase, now))
            if phase is self._current:
                for wait in self._waits.slow(now):
                    table.add_row("", "", "", _one_line(str(wait), "yellow"))
                    if wait.hint:
                        table.add_row("", "", "", Text(wait.hint, style="dim"))
        return table

    def _row(self, phase: _Phase, now: float) -> tuple[RenderableType, ...]:
        if phase.started is None:
            return Text(" "), Text(phase.name, style="dim"), Text(""), Text("")
        took = Text(f"{(phase.finished or now) - phase.started:.1f} s")
        if phase.finished is None:
            return self._spinner, Text(phase.name, style="bold"), took, _one_line(phase.doing, "cyan")
        if phase.failed:
            return Text("✘", style="red"), Text(phase.name), took, _one_line(phase.doing, "red")
        summary = f"{phase.changes} {self._changed}" if phase.changes else "unchanged"
        return Text("✔", style="green"), Text(phase.name), took, Text(summary, style="dim")


def _one_line(text: str, style: str) -> Text:
    return Text(text, style=style, no_wrap=True, overflow="ellipsis")


@contextlib.contextmanager
def task_bar() -> Iterator[Callable[[int, int], None]]:
    """Yield a function that shows a task's `(done, total)` as a bar, if standard error is a terminal."""
    console = Console(stderr=True)
    bar = bars.Progress(bars.BarColumn(), bars.MofNCompleteColumn(), console=console, transient=True)
    row = bar.add_task("", visible=False)

    def show(done: int, total: int) -> None:
        bar.tasks[0].total = total or None  # `update` cannot make it unknown again
        bar.update(row, completed=done, visible=True)

    with bar if console.is_interactive else contextlib.nullcontext():
        yield show
