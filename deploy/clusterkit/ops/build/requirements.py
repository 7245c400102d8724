"""Read requirements files with pip's parser, which knows their encodings, continuations and includes."""

import hashlib
import json
import os
import re
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final
from urllib.parse import unquote
lazy from collections.abc import Iterable, Sequence

from packaging.requirements import InvalidRequirement, Requirement

from clusterkit.ops.build.tools import ToolError, run
from clusterkit.ops.common.errors import ReleaseError

#: Lock file -> its tool. All but uv are installed on first use, from ``requirements/TOOL.txt``.
LOCKS: Final = frozendict(
    {"uv.lock": "uv", "poetry.lock": "poetry", "pdm.lock": "pdm", "Pipfile.lock": "pipenv"}
)
#: A path or URL with its optional parts: ``shop[art] @ file:///src/shop[art]#egg=shop ; os_name == "posix"``.
_LOCATION: Final = re.compile(r"(?:[\w.-]+\s*(?:\[.*?\])?\s*@\s*)?(?:file:(?://)?)?([^\[#?;]*)")
#: Outside comments, a file needs one of these to include another file.
_INCLUDE: Final = re.compile(rb"(?<![\w-])(-[rc]|--req|--cons)|\$\{")
#: pip takes a second to start. A file -> its lines, the files that pip has read, and their `_state` then.
_parsed: Final[dict[Path, tuple[list[Line], list[str], object]]] = {}


@dataclass(frozen=True)
class Line:
    """A line of a requirements file. ``file`` is a path, or the URL of an included file."""

    file: str
    number: int
    text: str
    """The requirement, path or URL, which may have a password. Empty if the line has only options."""
    hashes: Sequence[str]
    """Each as ``algorithm:digest``."""
    is_constraint: bool

    @cached_property
    def requirement(self) -> Requirement | None:
        """The requirement, or None for a bare path, a bare URL or options."""
        try:
            requirement = Requirement(self.text)
        except InvalidRequirement:
            return None
        # A file name is also a valid package name.
        return None if requirement.name.endswith((".whl", ".tar.gz", ".zip")) else requirement

    @property
    def location(self) -> str:
        """The path or URL, or "" for a package from an index."""
        return "" if self.requirement and not self.requirement.url else location(self.text)


def location(text: str) -> str:
    """Return the path or URL in the direct requirement ``text``."""
    match = _LOCATION.match(text)
    return unquote(match[1].strip()) if match else ""


def read(*files: Path) -> list[Line]:
    """Return the lines of the requirements files among ``files``, and of those that they include.

    Raises:
        ReleaseError: a file is missing or invalid.
    """
    return [line for file in filter(_is_for_pip, files) for line in _read(file)]


def included(*files: Path) -> list[Line]:
    """Like `read`, but skip the files that include no other file. That saves starting pip."""

    def may_include(file: Path) -> bool:
        text = file.read_bytes().replace(b"\0", b"")  # for UTF-16
        return bool(_INCLUDE.search(re.sub(rb"(?m)(^|\s)#[^\r\n]*", b"", text)))

    return read(*filter(may_include, filter(_is_for_pip, files)))


def _is_for_pip(file: Path) -> bool:
    return file.suffix not in {".toml", ".py", ".cfg"} and file.name not in {"Pipfile", *LOCKS}


def _read(file: Path) -> list[Line]:
    if known := _parsed.get(file):
        lines, names, state = known
        if state == _state(names):
            return lines
    command = [sys.executable, "-P", str(Path(__file__).with_name("pip_lines.py")), str(file)]
    try:
        parsed, names = json.loads(run(command, f"reading {file}"))
    except ToolError as error:
        # pip quotes the line after it has expanded the variables.
        message = re.sub(r"//[^/\s]*@", "//***@", str(error))
        raise ReleaseError(message, next_step="fix the file") from None
    lines = [Line(**fields) for fields in parsed]
    _parsed[file] = (lines, names, _state(names))
    return lines


def _state(names: list[str]) -> object:
    """Return what pip's result for the files ``names`` depends on. For a URL, no two states are equal."""
    try:
        return dict(os.environ), [Path(name).read_bytes() for name in names]
    except OSError:
        return object()


def digest(lines: Iterable[Line]) -> str:
    """Return a digest of the files that have ``lines``. It is the same in each clone and environment."""
    content: dict[object, object] = {}
    for line in lines:
        if "://" in line.file:
            content[line.file, line.number] = (line.is_constraint, line.text, line.hashes)
        elif (key := (line.file, line.is_constraint)) not in content:
            # The file's bytes, because pip has expanded variables such as a token in the line.
            content[key] = (line.is_constraint, Path(line.file).read_bytes())
    return hashlib.sha256(repr([*content.values()]).encode()).hexdigest()
