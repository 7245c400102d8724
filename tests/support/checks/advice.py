"""Finds the lines to paste in clusterkit's messages, and applies them to a project as its user would.

A line to paste is in backticks: `key: value` for the inventory, `{name: ..., key: value}` for an entry of the
list that the message names, and `key = value` for the app's code or, "under [table]", for `pyproject.toml`.
A command, as in "run `uv lock` in FOLDER", has the key `run`.
"""

from __future__ import annotations

import ast
import re
import subprocess
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import yaml

from tests.support.commands.userproject import USER

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

#: Where an app's code takes a line.
HERE = "...  # paste"
#: Stands for an expression in an f-string.
_VALUE = "\N{BULLET}"
_LINE = re.compile(
    rf"(?P<verb>\w* ?\w* ?)`(?P<line>\{{?(?P<key>[\w.{_VALUE}-]+)(?P<sign>: | = |=(?!=))[^`]+)`"
    r"(?: under (?P<table>\[[\w.]+\]))?(?P<producers> for (?:a|each) producer)?"
)
_COMMAND = re.compile(r"\brun `([^`]+)` in (\S+?)\.?(?:\s|$)")


@dataclass(frozen=True)
class Project:
    """An app's repository with the cluster `local`."""

    root: Path

    @property
    def inventory(self) -> Path:
        """The file with the cluster's settings."""
        return self.root / "deploy/clusters/local/group_vars/all.yml"

    def follow(self, text: str, key: str, into: str = "") -> None:
        """Apply the lines for ``key`` in the message ``text``. Of `a` or `b`, take the first.

        ``into`` is the inventory's list whose entries take the line, if the message says so in words.
        """
        if key == "run":
            ((command, folder),) = _COMMAND.findall(text)
            subprocess.run(command.split(), cwd=folder, env=USER, check=True)
            return
        lines = {
            match["line"]: match
            for match in _LINE.finditer(text)
            if match["key"] == key and not text.endswith("` or ", 0, match.start("line") - 1)
        }
        assert lines, f"no line for {key} in: {text}"
        for line, match in lines.items():
            if match["table"]:
                file = self.root / "pyproject.toml"
                file.write_text(f"{file.read_text()}\n{match['table']}\n{line}\n")
            elif match["sign"] != ": ":
                (file,) = (path for path in self.root.glob("*.py") if HERE in path.read_text())
                file.write_text(file.read_text().replace(HERE, line))
            else:
                settings = yaml.safe_load(self.inventory.read_text())
                if match["verb"].split()[-1:] in (["remove"], ["without"]):
                    assert {key: settings.pop(key)} == yaml.safe_load(line)
                else:
                    entries = "producers" if match["producers"] else into
                    for place in _places(settings, text, yaml.safe_load(line), entries):
                        place.update(yaml.safe_load(line))
                self.inventory.write_text(yaml.safe_dump(settings))


def _places(settings: dict[str, Any], text: str, pasted: dict[str, Any], into: str) -> list[dict[str, Any]]:
    if "name" in pasted:
        entries = settings.setdefault(re.findall(r"\bin `(\w+)`, set", text)[0], [])
        if not any(entry["name"] == pasted["name"] for entry in entries):
            entries.append({"name": pasted["name"]})
        return [entry for entry in entries if entry["name"] == pasted["name"]]
    if min(pasted).isupper() and "in `environment`" in text:
        return [settings.setdefault("environment", {})]
    return list(settings[into]) if into else [settings]


def printed_in(file: Path) -> Iterator[tuple[str, str]]:
    """Yield each function of ``file`` that can print a line to paste, with a pattern for that line's key."""
    module = ast.parse(file.read_text())
    constants = {
        node.target.id: node.value
        for node in module.body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and node.value
    }
    for function in (node for node in ast.walk(module) if isinstance(node, ast.FunctionDef)):
        # Not the arguments of `@rule` before `fix`: a finding's title may quote the inventory.
        parts: list[ast.AST] = [*function.body]
        parts += [word for call in function.decorator_list for word in getattr(call, "keywords", ())]
        names = {node.id for part in parts for node in ast.walk(part) if isinstance(node, ast.Name)}
        parts += [constants[name] for name in names & constants.keys()]
        for text in (text for part in parts for text in _texts(part)):
            keys = [match["key"] for match in _LINE.finditer(text) if not match["verb"].endswith("as in ")]
            keys += re.findall(rf"\bset `({_VALUE})`", text)
            keys += re.findall(r"\bset (\w+)(?:: | = |=)", text)  # a case for it fails until it has backticks
            keys += ["run"] if _COMMAND.search(text) else []
            yield from ((function.name, re.escape(key).replace(_VALUE, r"\w+")) for key in keys)


def _texts(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else _VALUE for part in node.values)
    elif isinstance(node, ast.Constant):
        yield str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):  # not a docstring
        for child in ast.iter_child_nodes(node):
            yield from _texts(child)
