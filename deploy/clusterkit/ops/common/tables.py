"""The table style of the `clusterkit` command."""

import copy
from dataclasses import replace
from typing import Final, Literal

from rich.measure import measure_renderables
from rich.table import Table
lazy from rich.console import Console, ConsoleOptions, RenderResult

#: The spaces between two columns.
_GAP: Final = 2


class _FittedTable(Table):
    """A table that keeps headings and numbers whole. Rich narrows the widest columns, whatever they hold."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        widths, wrapped, folded = [], [], []
        for column in self.columns:
            heading = measure_renderables(console, options, [column.header])
            cells = measure_renderables(console, options, [*column.cells])
            is_whole = column.no_wrap or column.justify == "right"
            widths.append(max(heading.maximum, cells.maximum))
            folded.append(max(heading.minimum, cells.maximum if is_whole else 1))
            wrapped.append(max(folded[-1], cells.minimum))
        room, part = options.max_width - _GAP * (len(widths) - 1), copy.copy(self)
        first, *rest = self.columns
        if sum(folded) > room and (half := len(rest) // 2):
            part.columns = [first, *rest[:-half]]
            yield from part.__rich_console__(console, options)
            part.columns, part.title = [first, *rest[-half:]], " "
            yield from part.__rich_console__(console, options)
            return
        for least in (wrapped, folded):
            while sum(widths) > room and (
                wide := [at for at, width in enumerate(widths) if width > least[at]]
            ):
                widths[max(wide, key=widths.__getitem__)] -= 1
        part.columns = [
            replace(column, width=width) for column, width in zip(self.columns, widths, strict=True)
        ]
        yield from Table.__rich_console__(part, console, options)


def new_table(title: str, *columns: str, right: tuple[str, ...] = (), whole: tuple[str, ...] = ()) -> Table:
    """Return a borderless Rich table. Columns named in ``right`` are right-aligned.

    If the table is too wide, cells wrap at spaces and then within words, except in the columns ``right`` and
    ``whole``. If that is not enough, the table is split into parts that each repeat the first column.
    """
    table = _FittedTable(
        title=title,
        title_justify="left",
        title_style="bold",
        header_style="dim",
        box=None,
        padding=(0, 0, 0, _GAP),
        pad_edge=False,
    )
    for column in columns:
        justify: Literal["left", "right"] = "right" if column in right else "left"
        table.add_column(column, justify=justify, overflow="fold", no_wrap=column in whole)
    return table
