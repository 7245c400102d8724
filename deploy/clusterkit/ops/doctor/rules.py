"""What a rule is, and what it finds."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.ops.doctor.facts import Facts

#: Fraction of a limit above which a rule warns, while there is still time to act.
NEARLY: Final = 0.8


class Severity(StrEnum):
    """The severity of a finding, most severe first."""

    DANGER = "danger"
    """Tasks or results can be lost, or a task can never finish."""
    WARNING = "warning"
    """Tasks can be delayed, run twice, or stop."""
    NOTE = "note"
    """The cluster could be safer. This may be intentional and does not count as a problem."""


@dataclass(frozen=True)
class Symptom:
    """A problem found by a rule."""

    what: str
    """Description of the problem."""
    seen: str
    """The observed values that show it."""
    fix: str
    """The command or inventory change that fixes it."""


@dataclass(frozen=True)
class Rule:
    """A diagnostic check. ``source`` is its basis: a documentation page, or the version it was tested on."""

    name: str
    severity: Severity
    source: str
    summary: str
    check: Callable[[Facts], Iterator[Symptom]]


def rule(severity: Severity, source: str) -> Callable[[Callable[[Facts], Iterator[Symptom]]], Rule]:
    """Turn a function into a rule. The first line of its docstring appears in the reference page."""

    def decorate(check: Callable[[Facts], Iterator[Symptom]]) -> Rule:
        summary = (check.__doc__ or "").partition("\n")[0]
        return Rule(check.__name__.replace("_", "-"), severity, source, summary, check)

    return decorate
