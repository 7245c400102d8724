"""What to do about a problem or an error, as data. `str` of a remedy is the advice that a user reads."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from typing import Any, Self


@dataclass(frozen=True)
class Remedy:
    """The base class of the five kinds."""

    def to_json(self) -> dict[str, Any]:
        """Return the ``kind``, the ``advice``, and the ``arguments``, ``key`` and ``guide`` or null."""
        return {
            "kind": type(self).__name__.lower(),
            "advice": str(self),
            "arguments": self.arguments if isinstance(self, Run) else None,
            "key": self.key if isinstance(self, Edit) else None,
            "guide": (self.guide or None) if isinstance(self, Manual) else None,
        }


@dataclass(frozen=True)
class Run(Remedy):
    """A command that ends the problem. ``arguments`` start with the program, and contain no placeholder."""

    arguments: tuple[str, ...]
    before: str = ""
    after: str = ""
    """The words around the command. Without any, the advice is the bare command."""

    @property
    def command(self) -> str:
        """The arguments, quoted for a shell."""
        return shlex.join(self.arguments)

    def worded(self, before: str = "run", after: str = "") -> Self:
        """Return this remedy as the advice "``before`` `command```after``"."""
        return replace(self, before=before, after=after)

    def __str__(self) -> str:
        return f"{self.before} `{self.command}`{self.after}" if self.before else self.command


@dataclass(frozen=True)
class Repair(Run):
    """A command that ends the problem by choosing whose data wins: `clusterkit repair`."""


@dataclass(frozen=True)
class _Advice(Remedy):
    advice: str

    def __str__(self) -> str:
        return self.advice


@dataclass(frozen=True)
class Heals(_Advice):
    """The cluster recovers without a command. ``advice`` says when."""


@dataclass(frozen=True)
class Edit(_Advice):
    """A change of the inventory's ``key``, followed by a deployment."""

    key: str


@dataclass(frozen=True)
class Manual(_Advice):
    """Work or a decision that needs a person. ``guide`` is the page of the manual that covers it, if any."""

    guide: str = ""
