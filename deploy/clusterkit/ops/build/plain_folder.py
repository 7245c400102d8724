"""Build a wheel from a folder that is not a Python package, such as a typical Django project.

The folder keeps its layout on the hosts and is added to ``sys.path``, so the app's settings find
``manage.py``, templates and other files in the usual places.
"""

import re
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Collection, Iterator, Sequence

from clusterkit.ops.build import project
from clusterkit.ops.build.tools import ToolError, run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import env_files
from clusterkit.ops.inventory.loader import source_files
from clusterkit.runtime.core.config.app_setup import APP_FOLDER

#: The folder's name in site-packages. It is not a valid module name, so it cannot shadow a module.
NAME: Final = APP_FOLDER
#: uv has this build backend built in, so the build downloads nothing.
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
    """Return whether ``folder`` is a buildable Python package. A ``pyproject.toml`` alone is not enough."""
    settings = pyproject(folder)
    tools = settings.get("tool", {})
    if tools.get("poetry", {}).get("package-mode") is False or tools.get("uv", {}).get("package") is False:
        return False
    if (poetry := tools.get("poetry", {})) and not {"packages", "include", "build"} & poetry.keys():
        # Poetry cannot build a project without a module of its name. It is installed with --no-root.
        module = re.sub(r"[-_. ]+", "_", (poetry | settings.get("project", {})).get("name", "").lower())
        places = (f"{top}{module}{end}" for top in ("", "src/") for end in ("", ".py"))
        backend = settings.get("build-system", {}).get("build-backend", "")
        if backend.startswith("poetry") and not any((folder / place).exists() for place in places):
            return False
    return "build-system" in settings or "setuptools" in tools or (folder / "setup.py").exists()


def pyproject(folder: Path, name: str = "pyproject.toml") -> dict[str, Any]:
    """Parse the folder's TOML file ``name``; return {} if it has none. Raise `ReleaseError` if invalid."""
    path = folder / name
    try:
        return tomllib.loads(path.read_text("utf-8-sig")) if path.exists() else {}
    except ValueError as error:
        raise ReleaseError(f"app_source: {path}: invalid TOML: {error}", next_step="fix the file") from None


def find_upwards(folder: Path, names: Sequence[str]) -> Path | None:
    """Return the closest file with one of ``names``, from ``folder`` up to the root of its git repository."""
    parents = [folder, *folder.parents]
    top = next((index for index, parent in enumerate(parents) if (parent / ".git").exists()), 0)
    return next(
        (parent / name for parent in parents[: top + 1] for name in names if (parent / name).exists()), None
    )


def advice(folder: Path) -> str:
    """Return the next step for a ``folder`` that has no list of dependencies."""
    if groups := pyproject(folder).get("dependency-groups"):
        return (
            f"set `dependency_groups` in the inventory to the groups that the app needs: {', '.join(groups)}"
        )
    lists = ("requirements.txt", "pyproject.toml", "Pipfile", "setup.py")
    inside = [place.name for place in _folders(folder) if any((place / name).exists() for name in lists)]
    if inside:
        return f"set app_source to the app's project: {' or '.join(f'{folder}/{name}' for name in inside)}"
    if paths := sorted(folder.glob("requirements/*.txt")) or sorted(folder.glob("requirements*.txt")):
        names = " or ".join(f"`dependency_files: [{path.relative_to(folder)}]`" for path in paths)
        return f"set {names} in the inventory"
    return "write a requirements.txt that lists the app's dependencies, one per line, such as celery"


def _folders(folder: Path) -> Iterator[Path]:
    names = {path.name for path in folder.iterdir()}
    left = project.excluded(folder, names, top=True)
    return (folder / name for name in sorted(names - left) if (folder / name).is_dir())


def ignored(folder: Path) -> frozenset[Path]:
    """Return the paths in ``folder`` that git ignores, if git can list them, and those that clusters read."""
    private = frozenset(source_files(folder))
    # make may run as a user who does not own the repository, which is harmless for a listing.
    command = ["git", "-c", "safe.directory=*", "-C", str(folder), "ls-files", "-z"]
    action = f"listing ignored files in {folder}"
    try:
        listed = run([*command, "--others", "--ignored", "--exclude-standard", "--directory"], action)
        tracked = run([*command, "--stage"], action) if find_upwards(folder, [".gitmodules"]) else ""
    except ToolError:  # no repository
        return private
    except ReleaseError:  # no git
        if find_upwards(folder, [".git"]):
            raise
        return private
    for name in re.findall(r"(?:^|\0)160000 [^\t]*\t([^\0]+)", tracked):  # git lists no files of a submodule
        private |= ignored(folder / name) if (folder / name / ".git").exists() else frozenset()
    # git prints "./" if the whole folder is ignored, as a scratch folder may be.
    return private.union(folder / name for name in listed.split("\0") if name.strip("./"))


def left_out(folder: Path, private: Collection[Path]) -> list[str]:
    """Return the paths in ``folder`` that the app's wheel omits: the ``private`` paths and `.env` files."""
    paths = {*private, *env_files.paths_in(folder)}
    return sorted(
        f"{path.relative_to(folder)}{'/' if path.is_dir() else ''}"
        for path in paths
        if paths.isdisjoint(path.parents) and not project.is_private(folder, str(path.relative_to(folder)))
        if path.name == ".env"
        or not (
            path.name.startswith(".") or project.excluded(path.parent, [path.name], top=path.parent == folder)
        )
    )


def wheel(folder: Path, module: str, target: Path, python: str = "", private: Collection[Path] = ()) -> Path:
    """Pack ``folder`` as a wheel in ``target``. Once installed, the wheel makes ``module`` importable.

    ``python`` is a version specifier that applies in addition to the project's `requires-python`.
    The paths ``private`` are left out.
    """
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary) / "lib" / NAME
        project.copy(folder, copy, private, link=True)
        entry = import_root(copy, module).relative_to(copy.parent)
        copy.with_name(f"{NAME}.pth").write_text(f"{entry}\n", "utf-8")
        required = pyproject(folder).get("project", {}).get("requires-python")
        python = ",".join(filter(None, (required, python))) or ">=3"
        Path(temporary, "pyproject.toml").write_text(_PYPROJECT.format(python=python))
        # Use this interpreter: the Python version that the project requires may not be installed here.
        command = ["uv", "build", "--wheel", "--python", sys.executable, "--out-dir", str(target), temporary]
        run(command, f"packing {folder}")
    return next(target.glob("*.whl"))


def import_root(folder: Path, module: str) -> Path:
    """Return the folder that contains ``module``: ``folder`` itself, or a subfolder such as ``src``."""
    places = [folder, *_folders(folder)]
    return next(
        (place for place in places if (place / module).is_dir() or (place / f"{module}.py").exists()), folder
    )
