"""What helps when the packages that an app needs do not fit together, or not the Python of the hosts."""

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

#: What uv says of a package that needs a newer Python: `shop==1 depends on Python>=3.13`.
_NEWER_PYTHON: Final = re.compile(r"(\S+) (?:depends on|requires) Python ?([>~=][\d.=]*\d)")
#: A package with versions, as uv has it in a message: `redis==4`, `celery>=5.4,<5.5`.
_PACKAGE: Final = re.compile(r"([A-Za-z0-9][\w.-]*)(?:\[[\w,]+\])?[=<>!~]=?\d")
#: A package that a line wants: of a requirements.txt, of a list in TOML, or of poetry's table.
_REQUIREMENT: Final = re.compile(r"""(?:^|["'])\s*([A-Za-z0-9][\w.-]*)(?:\[[^\]]*\])?["'\s]*[=<>!~(]""")
_MORE: Final = re.compile(r"(?:-r|--requirement)[\s=]*(\S+)")


def advice(said: str, target: Target, app: App, firm: Iterable[str]) -> str:
    """Return what to do about ``said``, uv's message that it found no versions of packages for ``target``.

    ``firm`` are the versions on which the kit insists.
    """
    text = " ".join(said.split())  # uv breaks lines
    if newer := _NEWER_PYTHON.search(text):
        package, python = newer.groups()
        names = [re.split("[<>=]", package)[0]]
        if canonicalize_name(names[0]) == parse_wheel_filename(app.wheel.name)[0]:
            package, names = "the app", ["requires-python", "python"]  # the latter is poetry's
        helps = (
            f"the hosts have Python {target.python}, and {package} needs {python}: take hosts with that"
            " (Debian 12 has 3.11, Ubuntu 24.04 3.12, Debian 13 3.13),"
            f" or a version of it that works with {target.python}"
        )
    else:
        names = _PACKAGE.findall(text)
        helps = f"the kit needs {', '.join(firm)}: have the app allow them"
    found = ", ".join(_places(app.folder, set(map(canonicalize_name, names)))) if app.folder else ""
    return f"{helps}; see {found}" if found else helps


def _places(folder: Path, names: set[str]) -> Iterator[str]:
    """Yield the lines of the project in ``folder`` that want one of the packages ``names``."""
    files = [path for path in (folder / "requirements.txt", folder / "pyproject.toml") if path.exists()]
    for path in files:  # which grows
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
            if names.intersection(map(canonicalize_name, _REQUIREMENT.findall(line))):
                yield f"{os.path.relpath(path, folder)}:{number}: {line.strip()}"
            more = _MORE.match(line)
            if more and (other := path.parent / more[1]).exists() and other not in files:
                files.append(other)
