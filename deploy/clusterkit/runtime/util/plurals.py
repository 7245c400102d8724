"""Formats a number with its noun."""

from __future__ import annotations


def counted(number: int, singular: str, plural: str = "") -> str:
    """Return text such as ``1 task`` or ``2,000 tasks``. ``plural`` defaults to ``singular`` plus "s"."""
    return f"1 {singular}" if number == 1 else f"{number:,} {plural or singular + 's'}"
