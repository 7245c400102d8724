"""Find the files that list the app's dependencies, and export a lock file with the tool that wrote it.

Only that tool knows whether the lock file is stale, and what a group, an extra or a marker selects. Each tool
is pinned in `requirements/`, because the user's own may be missing or have plugins. The locked versions are
requirements: as preferences, they would let untested versions into a release. An export silently omits
packages on a Python that the lock file is not for, so that range limits the release's Python.
"""

import email
import hashlib
import os
import platform
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Sequence

from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from clusterkit.ops.build import conda, interpreter, plain_folder, pylock, wheels
from clusterkit.ops.build.plain_folder import pyproject
from clusterkit.ops.build.requirements import LOCKS
from clusterkit.ops.build.tools import ToolError, run
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.build.app_inputs import App

_NO_CATEGORIES: Final = {"build-system", "packages", "pipenv", "requires", "scripts", "source"}
#: Prints a Poetry constraint, such as ^3.12, as Poetry writes it into a wheel's Requires-Python.
_POETRY_PYTHON: Final = (
    "import sys; from poetry.core.constraints.version import parse_constraint as parse;"
    " from poetry.core.version.helpers import format_python_constraint as show;"
    " print(show(parse(sys.argv[1])))"
)


def is_lock(path: Path) -> bool:
    """Return whether ``path`` is named like a lock file."""
    return path.name in LOCKS or pylock.is_named(path.name)


def files(
    folder: Path, named: Sequence[str] = (), *, has_groups: bool = False, optional: bool = False
) -> tuple[Path, ...]:
    """Return the files that list the app's dependencies: those ``named`` by the inventory, or the default.

    For a Pipfile or Poetry's tables, which only their tools read, return the lock file even if it is missing.

    Raises:
        ReleaseError: a named file is missing, several lock files compete, or a plain folder has no list,
            unless it ``has_groups`` in the inventory or the list is ``optional``.
    """
    paths = tuple(folder / name for name in named) or _locks(folder)
    if missing := [str(path) for path in paths if not path.is_file()]:
        raise ReleaseError(
            f"dependency_files: {missing[0]} does not exist",
            next_step="correct the path, which starts at the folder that app_source names",
        )
    if len(locks := [path.name for path in paths if is_lock(path)]) > 1:
        raise ReleaseError(
            f"app_source: {folder} has several lock files: {', '.join(locks)}",
            next_step="choose one in the inventory: "
            + " or ".join(f"`dependency_files: [{name}]`" for name in locks),
        )
    poetry, is_listed = _tool(folder, "poetry"), "dependencies" in pyproject(folder).get("project", {})
    if folder / "pyproject.toml" in paths and "dependencies" in poetry and not is_listed:
        raise ReleaseError(
            "dependency_files: only Poetry reads [tool.poetry.dependencies] in pyproject.toml",
            next_step="name poetry.lock instead, or remove dependency_files",
        )
    if paths:
        return paths
    has_list = (folder / "requirements.txt").exists() and not is_listed
    is_plain = not plain_folder.is_package(folder)
    defaults = {
        "poetry.lock": (has_groups and {"group", "dev-dependencies"} & poetry.keys())
        or (is_plain and not has_list and {"dependencies", "source"} & poetry.keys()),
        "pyproject.toml": is_plain and is_listed,
        "requirements.txt": is_plain and has_list,
        "Pipfile.lock": is_plain and _pipfile(folder),
    }
    paths = tuple(folder / name for name, applies in defaults.items() if applies)[:1]
    # A tool's own lock file has precedence, because pylock.toml is then its export. The list stays, so that
    # a dependency which was added after locking is refused.
    if (folder / "pylock.toml").is_file() and not any(map(is_lock, paths)):
        paths += (folder / "pylock.toml",)
    if paths or optional or has_groups or not is_plain:
        return paths
    raise ReleaseError(
        f"app_source: {folder} has no requirements.txt, Pipfile or pyproject.toml that lists dependencies",
        next_step=plain_folder.advice(folder),
    )


def _locks(folder: Path) -> tuple[Path, ...]:
    """Return the project's lock files, but none that a tool left beside a file without dependencies."""
    project = pyproject(folder).get("project", {})
    is_listed = {"dependencies", "dynamic", "optional-dependencies"} & project.keys()
    sources = {"poetry.lock": is_listed or _tool(folder, "poetry"), "Pipfile.lock": _pipfile(folder)}
    locks = [folder / name for name in LOCKS if (folder / name).exists() and sources.get(name, is_listed)]
    if is_listed and not locks and (shared := plain_folder.find_upwards(folder, ["uv.lock"])):
        workspace = pyproject(shared.parent, shared.name).get("manifest", {}).get("members", ())
        return (shared,) if canonicalize_name(project.get("name", "")) in workspace else ()
    return tuple(locks)


def _tool(folder: Path, name: str) -> dict[str, Any]:
    return dict(pyproject(folder).get("tool", {}).get(name, {}))


def _pipfile(folder: Path) -> dict[str, Any]:
    return pyproject(folder, "Pipfile")


def _categories(folder: Path) -> dict[str, Any]:
    tables = {name: table for name, table in _pipfile(folder).items() if name not in _NO_CATEGORIES}
    return {"dev" if name == "dev-packages" else name: table for name, table in tables.items()}


def groups(folder: Path) -> dict[str, list[str]]:
    """Return dependency group -> the normalized names of the packages that the group itself lists."""
    poetry = _tool(folder, "poetry")
    tables = [
        *pyproject(folder).get("dependency-groups", {}).items(),
        *((name, group.get("dependencies", ())) for name, group in poetry.get("group", {}).items()),
        *(("dev", old) for tool in (poetry, _tool(folder, "uv")) if (old := tool.get("dev-dependencies"))),
        *_tool(folder, "pdm").get("dev-dependencies", {}).items(),
        *_categories(folder).items(),
    ]
    packages: dict[str, list[str]] = {}
    for group, entries in tables:
        names = (re.match(r"\w[\w.-]*", entry) for entry in entries if isinstance(entry, str))
        packages.setdefault(group, []).extend(canonicalize_name(name[0]) for name in names if name)
    return packages


def spelled(names: Sequence[str], folder: Path, lock: Path | None) -> tuple[str, ...]:
    """Return the groups ``names`` as the app spells them. Raise `ReleaseError` if the app lacks one."""
    read = _categories if lock and lock.name == "Pipfile.lock" else groups
    defined = {canonicalize_name(group): group for group in read(folder)}
    for name in names:
        if canonicalize_name(name) not in defined:
            raise ReleaseError(
                f"dependency_groups: the app has no group {name!r}. "
                + (did_you_mean(name, list(defined.values())) if defined else "It has no groups at all"),
                next_step="name a group of pyproject.toml or Pipfile, or list the packages in app_source",
            )
    return tuple(defined[canonicalize_name(name)] for name in names)


def required_python(lock: Path | None) -> str:
    """Return the specifier of the Pythons that ``lock`` is for, if `requires-python` may lack it.

    On another Python, the markers of the exported requirements would leave out packages without an error.
    """
    if lock and pylock.is_named(lock.name):
        return str(pyproject(lock.parent, lock.name).get("requires-python", ""))
    if lock and lock.name == "Pipfile.lock":
        version = _pipfile(lock.parent).get("requires", {})
        match = re.match(r"3\.\d+", version.get("python_version") or version.get("python_full_version", ""))
        return f">={match[0]}" if match else ""
    if lock and lock.name == "poetry.lock":
        constraint = _tool(lock.parent, "poetry").get("dependencies", {}).get("python", "*")
        if constraint != "*":
            return run([_python("poetry"), "-Ic", _POETRY_PYTHON, constraint], f"reading {lock}").strip()
    return ""


def export(app: App, target: wheels.Target, excluded: Sequence[str]) -> str:
    """Return the app's lock file, if any, as a requirements file with hashes, for its extras and groups.

    Raise `ReleaseError` if the lock file is stale, or its tool fails.
    """
    if not (app.lock and app.folder):
        return ""
    extras, python = re.findall(r"[\w.-]+", app.extras), target.python
    if pylock.is_named(app.lock.name):
        return pylock.export(app.lock, target, extras, app.groups)
    tool, folder, is_locked = LOCKS[app.lock.name], app.folder, app.lock.exists()
    command = [tool] if tool == "uv" else [_python(tool), "-Im", tool]
    check: list[str] = []
    if tool == "uv":  # the resolver takes local packages from pyproject.toml
        options = ["export", "--locked", "--no-default-groups", "--no-emit-local", "--no-annotate"]
        options += [*_each("--extra", extras), *_each("--group", app.groups), *_each("--prune", excluded)]
        options += ["--python", _interpreter(app, python)]
    elif tool == "poetry":
        options = ["export", "--no-interaction", "--with-credentials", *_each("--extras", extras)]
        options += _each("--with", app.groups)
    elif tool == "pdm":
        _check_locked_groups(app.lock, [*extras, *app.groups])
        check = ["lock", "--check"]
        # Otherwise PDM would create .venv in the project.
        command[:0] = [
            "env",
            f"PDM_PYTHON={_interpreter(app, python)}",
            "PDM_USE_VENV=0",
            "PDM_CHECK_UPDATE=0",
        ]
        options = ["export", "--expandvars", *_each("--group", [*extras, *app.groups])]
        options += [] if app.groups else ["--prod"]
    else:
        check = ["verify"] if is_locked else []
        categories = ["dev-packages" if group == "dev" else group for group in app.groups]
        options = ["requirements", "--hash" if is_locked else "--no-lock"]
        options += ["--categories", ",".join([*categories, "packages"])]
    with tempfile.TemporaryDirectory() as temporary:
        try:
            if tool == "poetry" and not is_locked:  # in a copy, to leave the project unchanged
                check, folder = ["lock"], Path(shutil.copy(folder / "pyproject.toml", temporary)).parent
                path = os.pathsep.join([str(Path(_interpreter(app, python)).parent), os.environ["PATH"]])
                command[:0] = ["env", "-u", "VIRTUAL_ENV", f"PATH={path}", "POETRY_VIRTUALENVS_IN_PROJECT=1"]
            if check:
                run([*command, *check], f"`{tool} {' '.join(check)}` for {app.lock}", folder)
            text = run([*command, *options], f"`{tool} {options[0]}` for {app.lock}", folder)
        except ToolError as error:
            raise ReleaseError(
                str(error),
                next_step=f"run `{tool} lock` in {app.folder}. To use another file, name it in"
                " dependency_files in the inventory",
            ) from None
    return re.sub(r"(?m)^(-e )?\.(\[.*\])?$", "", text.replace("\\\n", ""))  # the app itself


def _check_locked_groups(lock: Path, names: list[str]) -> None:
    """Raise `ReleaseError` for an extra or group that ``lock`` lacks, which `pdm export` 2.29 omits."""
    locked = map(canonicalize_name, pyproject(lock.parent, lock.name).get("metadata", {}).get("groups", ()))
    if missing := ",".join(sorted({*map(canonicalize_name, names)}.difference(locked))):
        raise ReleaseError(f"{lock} lacks the groups {missing}", next_step="run `pdm lock --group :all`")


def _each(option: str, values: Sequence[str]) -> list[str]:
    return [f"{option}={value}" for value in values]


def _interpreter(app: App, python: str) -> str:
    """Return an interpreter that the project allows, or a specifier for uv to find one by."""
    required = email.message_from_string(wheels.metadata(app.wheel)).get("Requires-Python", "")
    if platform.python_version() in SpecifierSet(required):
        return sys.executable
    executable = interpreter.executable(python)
    return required if executable == sys.executable else executable


def _python(tool: str) -> str:
    """Return the interpreter of a cached environment with the pinned ``tool``."""
    pins = resources.KIT / "requirements" / f"{tool}.txt"

    def install(folder: Path) -> None:
        run(["uv", "venv", "--no-config", "--python", sys.executable, str(folder)], f"installing {tool}")
        options = ["--python", str(folder), "--compile-bytecode", "--require-hashes", "-r", str(pins)]
        run(["uv", "pip", "install", *options], f"installing {tool}", folder)

    # The path of the interpreter is part of the key, because the environment links to it.
    key = hashlib.sha256(pins.read_bytes() + f"{sys.base_prefix} {sys.version}".encode()).hexdigest()[:12]
    return str(wheels.cached_folder(conda.cache() / f"{tool}-{key}", install) / "bin" / "python")
