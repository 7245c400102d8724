"""The screen of `make cluster-top`: asks for figures and problems, shows them, and hears keys."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from threading import Thread
from typing import TYPE_CHECKING, Any, ClassVar, Final

from rich.cells import cell_len
from rich.table import Table as Grid
from rich.text import Text
from textual.app import App
from textual.binding import Binding
from textual.containers import Vertical, VerticalScroll
from textual.css.query import NoMatches
from textual.widgets import Footer, Input, Static

from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.cli.top_tables import NODES, QUEUES, TASKS, Table
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import metrics
from clusterkit.ops.remote.rates import INTERVAL, ClusterRates, Watch, source_down_message
from clusterkit.ops.state import drain_marks
from clusterkit.ops.state.drain_marks import DrainMark
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from textual.app import ComposeResult

    from clusterkit.ops.inventory.model import Cluster

#: Seconds between two looks for problems, for which every host is asked.
_LOOK: Final = 20.0
#: What has the focus unless somebody moves it.
_FIRST: Final = "#queues VerticalScroll"
_STYLES: Final = {"problem": "bold red", "warning": "yellow", "drained": "yellow", "remark": "yellow"}
_HELP: Final = """\
s           sort the table by its next column: the one that is underlined
Tab         go to the next table, or the problems; arrows, Page Up, Page Down scroll
/           show only names with some letters; Escape shows all again
p           pause, and go on
q, Ctrl-C   quit

ready       tasks that wait; celery.dead has the dead letters
unacked     tasks that worker nodes have taken and not finished
in/s out/s  tasks that came, and that were finished, each second
busy        slots of the worker node that run a task, of all it has
wait 95%    within this time 95 of 100 tasks began
state       full for 5m: all slots are taken, and no task has begun since
failed      since the worker nodes started; +3: of them in the last half minute
ran         how long each task took, on average
trend       of ready, busy and tasks/s; ten minutes at most

Rates and times are of the last half minute.
"""


@dataclass(frozen=True)
class Line:
    """What there is to say: a word, as `cluster-status` has it, and a sentence."""

    word: str
    text: str


class Section(Vertical):
    """A table with a heading that stays while its rows are scrolled."""

    def __init__(self, name: str, table: Table[Any], by: int) -> None:
        super().__init__(id=name)
        self._table, self._by = table, by

    def compose(self) -> ComposeResult:
        """Make its parts."""
        yield Static(classes="heading")
        with VerticalScroll():
            yield Static(classes="rows")

    def sort(self) -> None:
        """Sort by the next column from now on."""
        self._by = (self._by + 1) % (len(self._table.columns) + 1)

    def show(self, rows: Sequence[Any], longest: int) -> None:
        """Show ``rows``; the longest name of all tables has so many cells."""
        width = self.size.width - 1  # a scroll bar has the last
        self.query_one(".heading", Static).update(self._table.heading(self._by, width, longest))
        lines = [self._table.line(row, width, longest) for row in self._table.sorted(rows, self._by)]
        self.query_one(".rows", Static).update(Text("\n").join(lines))


class Top(App[None]):
    """Watches ``cluster`` until somebody quits."""

    TITLE = "make cluster-top"
    AUTO_FOCUS = _FIRST
    ENABLE_COMMAND_PALETTE = False
    CSS = """
    #head, .heading { height: 1; }
    #problems { height: auto; max-height: 30%; }
    #tables { height: 1fr; }
    #help { display: none; height: 1fr; }
    #filter { display: none; }
    VerticalScroll { scrollbar-size-vertical: 1; scrollbar-gutter: stable; }
    Section:focus-within .heading { text-style: reverse; }
    """
    BINDINGS: ClassVar = [
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "quit", show=False, priority=True),
        Binding("s", "sort", "Sort"),
        Binding("slash", "filter", "Filter", key_display="/"),
        Binding("escape", "show_all", show=False),
        Binding("p", "pause", "Pause"),
        Binding("h,question_mark", "help", "Help"),
    ]

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(ansi_color=True)  # the terminal's own colours, and none with NO_COLOR
        self._cluster = cluster
        self._whole = loader.load(str(cluster.directory), ROOT)
        #: For the metrics; None until it was read, and after an error: it may be another one since.
        self._login: tuple[str, str] | None = None
        self._watch = Watch()
        self._figures = ClusterRates()
        self._read_at = ""
        self._paused = False
        #: What was said last of figures and of problems; None until somebody has looked.
        self._said: dict[str, list[Line] | None] = {"figures": [], "problems": None}

    def compose(self) -> ComposeResult:
        """Make its parts, from top to bottom."""
        yield Static(id="head")
        with VerticalScroll(id="problems"):
            yield Static(id="said")
        with Vertical(id="tables"):
            yield Section("queues", QUEUES, 1)
            yield Section("nodes", NODES, len(NODES.columns))
            yield Section("tasks", TASKS, 1)
        yield VerticalScroll(Static(_HELP, markup=False), id="help")
        yield Input(id="filter", placeholder="letters of a name", compact=True)
        yield Footer()

    def on_mount(self) -> None:
        """Begin to ask."""
        self.theme = "ansi-dark"
        for ask, pause in ((self._read, INTERVAL), (self._look, _LOOK)):
            # Not Textual's workers: who quits would wait for an answer.
            Thread(target=self._repeat, args=(ask, pause), daemon=True).start()

    def _repeat(self, ask: Callable[[], None], pause: float) -> None:
        while self.is_running:
            ask()
            time.sleep(pause)

    def _read(self) -> None:
        """Ask for the metrics."""
        try:
            drained = {mark.host for mark in drain_marks.marks(self._whole)}
            nodes = [name for name, _ in self._whole.expected_nodes() if name.partition("@")[2] in drained]
            self._login = self._login or metrics.login(self._cluster)
            text = metrics.read(self._cluster, self._login)
            found = self._watch.take(text, time.monotonic(), nodes)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is said, and tried again
            self._login = None
            self.call_later(self._tell, "figures", [_problem(self._cluster, error)])
            return
        silent = [
            Line("problem", source_down_message(self._cluster, source)) for source in found.sources_down
        ]
        self.call_later(self._tell, "figures", silent, found)

    def _look(self) -> None:
        """Ask what is wrong."""
        self.call_later(self._tell, "problems", problems(self._cluster))

    def _tell(self, kind: str, lines: list[Line], figures: ClusterRates | None = None) -> None:
        self._said[kind] = lines
        if figures and not self._paused:
            self._figures, self._read_at = figures, f"{datetime.now().astimezone():%H:%M:%S}"
        with suppress(NoMatches):  # somebody quits, and its parts go one by one
            self.show()

    def on_resize(self) -> None:
        """Use the new size."""
        self.call_after_refresh(self.show)

    def show(self) -> None:
        """Show what is known."""
        self.query_one("#head", Static).update(self._head())
        grid = Grid.grid(padding=(0, 1))
        for line in [line for lines in self._said.values() for line in lines or ()]:
            grid.add_row(Text(line.word, _STYLES[line.word]), Text(line.text))
        self.query_one("#said", Static).update(grid)
        letters = self.query_one("#filter", Input).value.lower()
        shown = {
            name: [row for row in getattr(self._figures, name) if letters in row.name.lower()]
            for name in ("queues", "nodes", "tasks")
        }
        longest = max((cell_len(row.name) for rows in shown.values() for row in rows), default=0)
        room = self.query_one("#tables").size.height - len(shown)
        # One more than there are: a line between the tables, if there is room.
        heights = shares([len(rows) + 1 for rows in shown.values()], room)
        for (name, rows), height in zip(shown.items(), heights, strict=True):
            section = self.query_one(f"#{name}", Section)
            section.styles.height = height + 1
            section.show(rows, longest)

    def _head(self) -> Text:
        found = self._said["problems"]
        wrong = sum(line.word == "problem" for lines in self._said.values() for line in lines or ())
        parts = [Text(f"Cluster {self._cluster.name}", "bold"), Text(self._read_at)]
        if wrong:
            parts.append(Text(f"{wrong} problem{'s' if wrong > 1 else ''}", "bold red"))
        else:
            parts.append(Text("looking for problems", "dim") if found is None else Text("healthy", "green"))
        if letters := self._figures.dead_letters:
            lately = self._figures.recent_dead_letters
            parts.append(Text(f"dead letters: {letters}{f' +{lately}' if lately else ''}", "yellow"))
        if self._paused:
            parts.append(Text("paused", "reverse"))
        if only := self.query_one("#filter", Input).value:
            parts.append(Text(f"only names with {only!r}", "reverse"))
        return Text("   ").join(parts)

    def action_sort(self) -> None:
        """Sort the table that has the focus by its next column."""
        section = next((one for one in self.query(Section) if one.has_focus_within), None)
        if section:
            section.sort()
            self.show()

    def action_pause(self) -> None:
        """Keep the figures as they are, or go on."""
        self._paused = not self._paused
        self.show()

    def action_filter(self) -> None:
        """Ask for letters of names."""
        field = self.query_one("#filter", Input)
        field.display = True
        field.focus()

    def on_input_changed(self) -> None:
        """Show only the names that have the letters."""
        self.show()

    def on_input_submitted(self) -> None:
        """Go back to the tables."""
        self.query_one("#filter").display = False
        self.query_one(_FIRST).focus()
        self.on_resize()

    def action_show_all(self) -> None:
        """Forget the letters."""
        self.query_one("#filter", Input).value = ""
        self.on_input_submitted()

    def action_help(self) -> None:
        """Explain keys and columns, or show the tables again."""
        tables, explained = self.query_one("#tables"), self.query_one("#help")
        tables.display, explained.display = explained.display, tables.display
        self.on_resize()


def shares(wanted: Sequence[int], room: int) -> list[int]:
    """Return how many lines each gets that wants so many, when there is ``room`` for all or not."""
    given = [0] * len(wanted)
    while room > 0 and given != [*wanted]:
        for number, most in enumerate(wanted):
            if room > 0 and given[number] < most:
                given[number] += 1
                room -= 1
    return given


def problems(cluster: Cluster) -> list[Line]:
    """Return what `cluster-status` has to say.

    It runs in a process of its own: one that quits would leave a playbook and its files behind.
    """
    noun = "compose" if cluster.service_backend == "compose" else "cluster"
    command = [sys.executable, "-m", "clusterkit", noun, "status", "--cluster", cluster.typed, "--json"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    try:
        said = json.loads(done.stdout)
    except ValueError:  # it could not even begin, and says why
        return [Line("problem", " ".join(done.stderr.split()))]
    return [
        *(Line("problem", text) for text in said["problems"]),
        *(Line("warning", f"{text}: unknown") for text in said["unknown"]),
        *(Line("drained", str(DrainMark(**mark))) for mark in said["drained"]),
        *(Line("remark", text) for text in said["remarks"]),
    ]


def _problem(cluster: Cluster, error: Exception) -> Line:
    if isinstance(error, ClusterkitError):
        return Line("problem", f"{error}: {cluster.named(error.next_step)}")
    return Line("problem", f"no figures: {error!r}")
