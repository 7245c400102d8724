"""The table style of the `clusterkit` command."""

from __future__ import annotations

from typing import Literal

from rich.table import Table


def new_table(title: str, *columns: str, right: tuple[str, ...] = (), whole: tuple[str, ...] = ()) -> Table:
    """Return a borderless Rich table. Columns named in ``right`` are right-aligned.

    Long cells wrap. Columns named in ``whole`` are narrowed only after all the other columns.
    """
    table = Table(
        title=title,
        title_justify="left",
        title_style="bold",
        header_style="dim",
        box=None,
        padding=(0, 2, 0, 0),
    )
    for column in columns:
        justify: Literal["left", "right"] = "right" if column in right else "left"
        table.add_column(column, justify=justify, overflow="fold", no_wrap=column in whole)
    return table
