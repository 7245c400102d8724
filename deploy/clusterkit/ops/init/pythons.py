"""Find the Python version that a project's files name."""

import re
import sys
from itertools import product
from pathlib import Path
from typing import Final

from clusterkit.ops.build import plain_folder, python_version
from clusterkit.ops.inventory.model.fields import PYTHONS

#: An image such as `python:3.13-slim` or `uv:python3.13-trixie`, or a build argument for its tag.
_DOCKERFILE: Final = r"^(?:FROM .*\bpython:?|ARG +PYTHON_VER\w*=\W?)(3\.\d+)"
#: Files that name a Python version, and that a release does not read.
_PYTHON_FILES: Final = frozendict(
    {
        ".tool-versions": r"^python +(3\.\d+)",
        "runtime.txt": r"^python-(3\.\d+)",
        "Pipfile": r"^python_version *= *.(3\.\d+)",
        "Dockerfile": _DOCKERFILE,
        "Dockerfile?*": _DOCKERFILE,
    }
)


def find(folder: Path, root: Path) -> tuple[str, str]:
    """Return the key `python` for the project ``folder``, or "" if each release decides, and its origin."""
    if specifier := python_version.of_version_file(folder):
        version, note = supported(named := specifier.strip("=.*"), ".python-version")
        return "" if version == named else version, note
    for (names, pattern), place in product(_PYTHON_FILES.items(), (folder, root)):
        found = {
            match[1]: file.name
            for file in sorted(filter(Path.is_file, place.glob(names)), reverse=True)
            if (match := re.search(pattern, file.read_text(errors="replace"), re.MULTILINE))
        }
        if len(found) > 1:
            return "", f"not set, because {' and '.join(sorted(found.values()))} name different versions"
        for version, name in found.items():
            return supported(version, name)
    # The project's pins have wheels for its environment's Python, but perhaps not for a newer one.
    environment = plain_folder.find_upwards(folder, [".venv/pyvenv.cfg", "venv/pyvenv.cfg"])
    used = environment and re.search(r"(?m)^version\w* = (3\.\d+)", environment.read_text(errors="replace"))
    if environment and used and used[1] != f"3.{sys.version_info.minor}":
        return supported(used[1], environment.parent.name)
    if required := plain_folder.pyproject(folder).get("project", {}).get("requires-python"):
        return "", f"{required}, from pyproject.toml"
    return "", "each host's own"


def supported(version: str, place: str) -> tuple[str, str]:
    """Return the supported version that is closest to the ``version`` in ``place``, and its origin."""
    if version in PYTHONS:
        return version, f"{version}, from {place}"
    # The closest version is the most likely to have wheels for the app's pins.
    closest = min(PYTHONS, key=lambda other: abs(int(other[2:]) - int(version[2:])))
    return closest, f"{closest}, because {version} from {place} is not supported"
