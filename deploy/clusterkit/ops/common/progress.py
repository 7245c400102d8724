"""What a person sees while the kit works: phases, what each is doing, and for how long.

On a terminal the table is drawn again and again in place; elsewhere each step is one plain line, so that
a log stays readable. A step that takes long says so: in the table, or in a line from time to time.

Two threads are at it: the one that works, and one that draws, or says what takes long.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from rich.live import Live
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from clusterkit.ops.common.waits import Waits

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import TracebackType

    from rich.console import Console, RenderableType

REFRESHES_PER_SECOND = 8
#: How often it is looked whether a step takes long, in seconds.
_LOOK = 1.0


@dataclass
class _Phase:
    name: str
    started: float | None = None
    ended: float | None = None
    failed: bool = False
    changes: int = 0
    doing: str = ""

    def seconds(self, now: float) -> float:
        return 0.0 if self.started is None else (self.ended or now) - self.started


class Progress:
    """Phases in the order they run; use as a context manager around the work."""

    def __init__(
        self,
        title: str,
        phases: Sequence[str],
        console: Console,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._lock = threading.RLock()
        self._waits = Waits()
        self._silence = Waits()
        """The time since the last line, for work that no host does, such as a build."""
        self._over = threading.Event()
        self._teller = threading.Thread(target=self._tell_waits, name="waits", daemon=True)
        self._title = title
        self._phases = [_Phase(name) for name in phases]
        self._console = console
        self._began = clock()
        self._current: _Phase | None = None
        self._spinner = Spinner("dots")
        self._live: Live | None = None
        if console.is_terminal:
            self._live = Live(self, console=console, refresh_per_second=REFRESHES_PER_SECOND, transient=False)

    def __enter__(self) -> Self:
        if self._live:
            self._live.start()
        else:
            self._print(self._title)
            self._teller.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.idle()
        self._over.set()
        if self._current:
            self._end(failed=kind is not None)
        if self._live:
            self._live.stop()
        else:
            self._teller.join()

    @property
    def seconds(self) -> float:
        """Seconds since the work began."""
        return self._clock() - self._began

    @property
    def changes(self) -> int:
        """How many steps changed something so far."""
        return sum(phase.changes for phase in self._phases)

    def start(self, name: str) -> None:
        """Begin the phase ``name``, which ends the one before; go on with it when it is the current one."""
        if self._current and self._current.name == name:
            return  # a play that takes its hosts one by one begins once for each
        with self._lock:
            self._end()
            phase = next((phase for phase in self._phases if phase.name == name), None)
            if phase is None:
                phase = _Phase(name)
                place = self._phases.index(self._current) + 1 if self._current else 0
                self._phases.insert(place, phase)
            # One that comes again, for other hosts, goes on.
            phase.started, phase.ended = phase.started or self._clock(), None
            self._current = phase
            self._restart_silence()
            if not self._live:
                self._print(f"{name}")

    def doing(self, what: str) -> None:
        """Say what the current phase is at; as a line of its own only `done` tells it."""
        if self._current:
            self._current.doing = what

    def done(self, what: str, *, changed: bool = False) -> None:
        """Say that a step is through, and count it if it changed something."""
        with self._lock:
            if self._current and changed:
                self._current.changes += 1
            self._restart_silence()
            if not self._live:
                self._print(f"  {'changed' if changed else 'ok':7} {what}")

    def tell(self, *remarks: str) -> None:
        """Print what somebody has to read who looks when all is over."""
        for remark in remarks:
            text = Text.assemble(("note ", "yellow"), remark)
            self._console.print(text, highlight=False, soft_wrap=True)

    def show(self, command: str, output: str) -> None:
        """Print a command of the user's and what it printed."""
        lines = [f"  {line}" for line in output.splitlines()]
        self._console.print(Text("\n".join([f"$ {command}", *lines])), highlight=False, soft_wrap=True)

    def begin(self, host: str, task: str, hint: str = "") -> None:
        """Say that ``host`` has begun a step, and with ``hint`` what it waits for, should it take long."""
        with self._lock:
            self.doing(f"{host}: {task}")
            self._waits.begin(host, task, self._clock(), hint)

    def end(self, host: str) -> None:
        """Say that the step of ``host`` has ended, whatever came of it."""
        with self._lock:
            self._waits.end(host)
            self._restart_silence()

    def idle(self) -> None:
        """Say that no step is under way any more."""
        with self._lock:
            self._waits.clear()

    def say_waits(self) -> None:
        """Print a line of each step that takes long, when it is time for one."""
        with self._lock:
            for wait in self._waits.to_say(self._clock()):
                self._print(f"  {'waits':7} {wait}{f': {wait.hint}' if wait.hint else ''}")
            if self._current and not self._waits:
                for wait in self._silence.to_say(self._clock()):
                    self._print(f"  {'waits':7} {self._current.doing or wait.task} ({wait.seconds:.0f} s)")

    def _restart_silence(self) -> None:
        self._silence.clear()
        if self._current:
            self._silence.begin("", self._current.name, self._clock())

    def _tell_waits(self) -> None:
        while not self._over.wait(_LOOK):
            self.say_waits()

    def _end(self, *, failed: bool = False) -> None:
        if self._current and self._current.ended is None:
            self._current.ended = self._clock()
            self._current.failed = failed

    def _print(self, line: str) -> None:
        self._console.print(f"[{self.seconds:6.1f} s] {line}", markup=False, highlight=False, soft_wrap=True)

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
            table.add_row(*self._row(phase, now))
            if phase is self._current:
                for wait in self._waits.long(now):
                    table.add_row("", "", "", _one_line(str(wait), "yellow"))
                    if wait.hint:
                        table.add_row("", "", "", Text(wait.hint, style="dim"))
        return table

    def _row(self, phase: _Phase, now: float) -> tuple[RenderableType, ...]:
        if phase.started is None:
            return Text(" "), Text(phase.name, style="dim"), Text(""), Text("")
        took = Text(f"{phase.seconds(now):.1f} s")
        if phase.ended is None:
            return self._spinner, Text(phase.name, style="bold"), took, _one_line(phase.doing, "cyan")
        if phase.failed:
            return Text("✘", style="red"), Text(phase.name), took, _one_line(phase.doing, "red")
        note = f"{phase.changes} changed" if phase.changes else "unchanged"
        return Text("✔", style="green"), Text(phase.name), took, Text(note, style="dim")


def _one_line(text: str, style: str) -> Text:
    return Text(text, style=style, no_wrap=True, overflow="ellipsis")
