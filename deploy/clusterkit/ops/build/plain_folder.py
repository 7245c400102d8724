"""Makes a wheel of a folder that is no package, as most Django projects are.

On hosts it is as it is here: a folder of its own on Python's path, with ``manage.py``, templates and files
where the app's settings look for them.
"""

from __future__ import annotations

import sys
import tempfile
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.build import project
from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime._deploy.hook import APP_FOLDER

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The folder's name in a host's site-packages. No module can have it, so it hides none.
NAME: Final = APP_FOLDER
#: uv builds this itself, and fetches nothing for it.
_PYPROJECT: Final = f"""\
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "{NAME}"
version = "0"
requires-python = "{{python}}"
[tool.uv.build-backend]
module-name = []
data.purelib = "lib"
"""


def is_package(folder: Path) -> bool:
    """Whether ``folder`` says how it is built; a ``pyproject.toml`` may have just the settings of tools."""
    settings = pyproject(folder)
    tools = settings.get("tool", {})
    if tools.get("poetry", {}).get("package-mode") is False:
        return False
    return "build-system" in settings or "setuptools" in tools or (folder / "setup.py").exists()


def pyproject(folder: Path) -> dict[str, Any]:
    """Return what the folder's ``pyproject.toml`` says, nothing if there is none.

    Raises:
        ReleaseError: it cannot be read.
    """
    path = folder / "pyproject.toml"
    try:
        return tomllib.loads(path.read_text()) if path.exists() else {}
    except ValueError as error:
        raise ReleaseError(f"app_source: {path}: {error}", next_step="correct that line") from None


def requirements(folder: Path) -> Path:
    """Return the file that says what the app in ``folder`` needs.

    Raises:
        ReleaseError: there is none.
    """
    if "dependencies" in pyproject(folder).get("project", {}):
        return folder / "pyproject.toml"
    if (folder / "requirements.txt").exists():
        return folder / "requirements.txt"
    raise ReleaseError(
        f"app_source: {folder} has neither a requirements.txt nor a pyproject.toml that says how it is built",
        next_step=_advice(folder),
    )


def _advice(folder: Path) -> str:
    """Return what was probably meant by a folder that does not say what it needs."""
    inside = [
        place.name for place in _folders(folder) if is_package(place) or (place / "requirements.txt").exists()
    ]
    if inside:
        return (
            f"name the project in it that has the app: {' or '.join(f'{folder}/{name}' for name in inside)}"
        )
    if lists := sorted(folder.glob("requirements/*.txt")) or sorted(folder.glob("requirements*.txt")):
        names = " or ".join(f"-r {path.relative_to(folder)}" for path in lists)
        return f"write a requirements.txt with one line: {names}"
    for name, command in (("Pipfile", "pipenv requirements"), ("poetry.lock", "poetry export")):
        if (folder / name).exists():
            return f"{command} > requirements.txt"
    return "write a requirements.txt with what the app needs, a package on each line, such as celery"


def _folders(folder: Path) -> Iterator[Path]:
    names = {path.name for path in folder.iterdir()}
    left = project.leavings(folder, names, top=True)
    return (folder / name for name in sorted(names - left) if (folder / name).is_dir())


def ignored(folder: Path) -> frozenset[Path]:
    """Return what git ignores in ``folder``: databases, uploads and the like; nothing without git."""
    # Whose repository it is does not matter for a list: make may run as another user.
    command = ["git", "-c", "safe.directory=*", "-C", str(folder), "ls-files", "-z", "--others", "--ignored"]
    try:
        listed = run([*command, "--exclude-standard", "--directory"], f"asking git about {folder}")
    except ReleaseError:
        return frozenset()
    # A folder that is ignored as a whole, as one for trying things out, is "./".
    return frozenset(folder / name for name in listed.split("\0") if name.strip("./"))


def left_out(folder: Path) -> list[str]:
    """Return what :func:`wheel` leaves out and the app may need, relative to ``folder``."""
    paths = {*ignored(folder), *folder.glob(".env"), *folder.glob("*/.env")}
    return sorted(
        f"{path.relative_to(folder)}{'/' * path.is_dir()}"
        for path in paths
        if path.name == ".env"
        or not (
            path.name.startswith(".") or project.leavings(path.parent, [path.name], top=path.parent == folder)
        )
    )


def wheel(folder: Path, module: str, target: Path) -> Path:
    """Build a wheel of ``folder`` in ``target``, with the part of it on Python's path that has ``module``."""
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary) / "lib" / NAME
        project.copy(folder, copy, ignored(folder))
        entry = import_root(copy, module).relative_to(copy.parent)
        copy.with_name(f"{NAME}.pth").write_text(f"{entry}\n")
        python = pyproject(folder).get("project", {}).get("requires-python", ">=3")
        Path(temporary, "pyproject.toml").write_text(_PYPROJECT.format(python=python))
        # The interpreter is named: it need not be what the project wants on the hosts.
        command = ["uv", "build", "--wheel", "--python", sys.executable, "--out-dir", str(target), temporary]
        run(command, f"packing {folder}")
    return next(target.glob("*.whl"))


def import_root(folder: Path, module: str) -> Path:
    """Return where ``module`` is: the folder itself, or one in it, such as ``src`` or ``backend``."""
    places = [folder, *_folders(folder)]
    return next(
        (place for place in places if (place / module).is_dir() or (place / f"{module}.py").exists()), folder
    )
