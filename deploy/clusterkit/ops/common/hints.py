"""Show the commands in messages in the syntax that the user typed.

Messages are written in make's syntax: `make cluster-drain HOST=h4 FORCE=yes`. The `clusterkit` command shows
that as `clusterkit cluster drain h4 --force`. Only output is converted, so that deployed files and stored
state do not depend on how the command was started.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common import resources
from clusterkit.ops.common.makeflags import BOOLEANS

if TYPE_CHECKING:
    from collections.abc import Mapping

#: A quoted value, a placeholder, or a word without the punctuation that follows it.
_VALUE: Final = r"""(?:'[^']*'|"[^"]*")+|\.\.\.|(?:[^\s;`'"()\[\]]*[^\s;`'"()\[\].,:])?"""
_ASSIGNMENT: Final = re.compile(rf"(?<![^\s(`])(?P<name>[A-Z][A-Z_]*)=(?P<value>{_VALUE})")
#: A make command with its variables.
COMMAND: Final = re.compile(rf"\bmake (?P<target>[\w-]+)(?P<variables>(?: [A-Z][A-Z_]*=(?:{_VALUE}))*)")
_HINT: Final = re.compile(f"{COMMAND.pattern}|{_ASSIGNMENT.pattern}")
_PAGE: Final = re.compile(r"(?<![\w./-])docs/[\w/-]+\.md")


@dataclass(frozen=True)
class Parameter:
    """An option or argument of a command."""

    name: str
    """The name of its make variable."""
    words: tuple[str, ...]
    """The option, then its negative form if any. Empty for a positional argument."""
    is_flag: bool
    many: bool

    def shown(self, value: str) -> str:
        """Return this parameter as command-line text, such as `--host h4`, for a shell-quoted ``value``.

        For an empty ``value``, return only the parameter's name.
        """
        if self.is_flag:
            return "".join(
                self.words[:1] if not value or BOOLEANS.get(value.lower(), True) else self.words[1:]
            )
        if not value or (value == "..." and not self.words):
            return self.words[0] if self.words else self.name
        values = map(shlex.quote, value.strip("'").split()) if self.many else [value]
        return " ".join(word for one in values for word in (*self.words[:1], one))


@dataclass(frozen=True)
class Syntax:
    """Converts make commands into `clusterkit` commands."""

    targets: Mapping[str, Mapping[str, Parameter]]
    """Make target -> variable name -> parameter, in the order of the command's parameters."""
    running: str = ""
    """The target of the running command."""

    def convert(self, text: str) -> str:
        """Rewrite the make commands in ``text`` as `clusterkit` commands. Unknown ones are left unchanged.

        A make variable outside a command is also rewritten (`FORCE=yes` becomes `--force`), if it belongs to
        the running command or to a command that ``text`` has already mentioned.
        """
        in_scope = dict(self.targets.get(self.running, {}))

        def hint(found: re.Match[str]) -> str:
            if found["name"] in in_scope:
                return in_scope[found["name"]].shown(found["value"])
            known = self.targets.get(found["target"])
            given = dict(_ASSIGNMENT.findall(found["variables"] or ""))
            if known is None or given.keys() - known.keys():
                return found[0]
            in_scope.update(known)
            arguments = [known[name].shown(given[name]) for name in known if name in given]
            return " ".join(["clusterkit", *found["target"].split("-", 1), *filter(None, arguments)])

        return _HINT.sub(hint, text)


#: Set by the `clusterkit` command. Under make it has no targets, so nothing is converted.
syntax = Syntax({})


def as_typed(text: str) -> str:
    """Convert the make commands in ``text`` to `clusterkit` commands, if the user ran `clusterkit`.

    If clusterkit is installed from a wheel, also make the paths of `docs/` pages absolute.
    """
    text = syntax.convert(text)
    return _PAGE.sub(_installed_page, text) if resources.INSTALLED else text


def _installed_page(found: re.Match[str]) -> str:
    page = resources.KIT / found[0]
    return str(page) if page.exists() else found[0]
