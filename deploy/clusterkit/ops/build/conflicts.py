"""Suggest a fix when an app's dependencies conflict with each other or with the hosts' Python."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from packaging.utils import canonicalize_name, parse_wheel_filename

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from clusterkit.ops.build.app_wheel import App
    from clusterkit.ops.build.wheels import Target

#: uv's message for a package that needs a newer Python: `shop==1 depends on Python>=3.13`.
_NEWER_PYTHON: Final = re.compile(r"(\S+) (?:depends on|requires) Python ?([>~=][\d.=]*\d)")
#: A package with a version specifier in a uv message: `redis==4`, `celery>=5.4,<5.5`.
_PACKAGE: Final = re.compile(r"([A-Za-z0-9][\w.-]*)(?:\[[\w,]+\])?[=<>!~]=?\d")
#: A requirement in a line of requirements.txt, a TOML list or Poetry's dependency table.
_REQUIREMENT: Final = re.compile(r"""(?:^|["'])\s*([A-Za-z0-9][\w.-]*)(?:\[[^\]]*\])?["'\s]*[=<>!~(]""")
_INCLUDE: Final = re.compile(r"(?:-r|--requirement)[\s=]*(\S+)")


def advice(message: str, target: Target, app: App, pins: Iterable[str]) -> str:
    """Suggest a fix for uv's dependency resolution error. ``pins`` are the versions clusterkit requires."""
    text = " ".join(message.split())  # uv breaks lines
    if newer := _NEWER_PYTHON.search(text):
        package, python = newer.groups()
        names = [re.split("[<>=]", package)[0]]
        if canonicalize_name(names[0]) == parse_wheel_filename(app.wheel.name)[0]:
            package, names = "the app", ["requires-python", "python"]  # the latter is poetry's
        fix = (
            f"the hosts have Python {target.python}, but {package} needs {python}: use hosts that have it"
            " (Debian 12 has 3.11, Ubuntu 24.04 3.12, Debian 13 3.13),"
            f" or a version of {package} that supports {target.python}"
        )
    else:
        names = _PACKAGE.findall(text)
        fix = f"clusterkit needs {', '.join(pins)}: change the app's requirements to allow these versions"
    found = (
        ", ".join(_requirement_lines(app.folder, set(map(canonicalize_name, names)))) if app.folder else ""
    )
    return f"{fix}; see {found}" if found else fix


def _requirement_lines(folder: Path, names: set[str]) -> Iterator[str]:
    files = [path for path in (folder / "requirements.txt", folder / "pyproject.toml") if path.exists()]
    for path in files:  # included files are appended during the loop
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
            if names.intersection(map(canonicalize_name, _REQUIREMENT.findall(line))):
                yield f"{os.path.relpath(path, folder)}:{number}: {line.strip()}"
            include = _INCLUDE.match(line)
            if include and (other := path.parent / include[1]).exists() and other not in files:
                files.append(other)
