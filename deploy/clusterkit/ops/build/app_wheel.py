"""Build the app's wheel from any kind of source: a package, a plain folder, a wheel or a git URL."""

import contextlib
import re
import shutil
import sys
import tempfile
import zipfile
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path, PurePosixPath
lazy from collections.abc import Callable, Sequence

from packaging.requirements import Requirement

from clusterkit.ops.build import dependencies, package_folder, plain_folder, project, repository, requirements
from clusterkit.ops.build.app_inputs import App
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.build.tools import ToolError, run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.project_root import CLUSTERS
from clusterkit.runtime.core.config.app_setup import IGNORED_REQUIREMENTS
lazy from clusterkit.ops.inventory.model import AppSource


def make(  # noqa: PLR0913
    source: AppSource,
    name: str,
    target: Path,
    python: Callable[[Path], str] = lambda _: sys.executable,
    *,
    groups: Sequence[str] = (),
    named: Sequence[str] = (),
    selection: Selection = Selection(),  # noqa: B008 - immutable
) -> App:
    """Build the app's wheel in ``target``, or raise `ReleaseError`. ``name`` is the app's import path.

    ``python`` is called with the project's folder, and returns the interpreter for the build.
    ``groups`` and ``named`` are the inventory's `dependency_groups` and `dependency_files`.
    """
    if source.kind in {"wheel", "index"} and (groups or named):
        raise ReleaseError(
            f"{'dependency_groups' if groups else 'dependency_files'}: app_source names no folder or git URL",
            next_step="remove the key, and list the packages in app_source",
        )
    if source.kind == "wheel":
        return App(Path(source.location), source.extras, packages=source.requirements)
    if source.kind == "index":  # an empty wheel, so that all releases have the same layout
        (target / "source").mkdir(parents=True)
        return App(
            plain_folder.wheel(target / "source", name, target / "wheel"), packages=source.requirements
        )
    folder = Path(source.location)
    if source.kind == "git":
        folder = repository.fetch(source.location, target / "source")
    files = dependencies.files(folder, named, has_groups=bool(groups), optional=bool(source.requirements))
    lock = next(filter(dependencies.is_lock, files), None)
    lists = tuple(path for path in files if path != lock)
    is_package, tools = plain_folder.is_package(folder), plain_folder.pyproject(folder).get("tool", {})
    if (lock and lock.name == "uv.lock") or (is_package and "uv" in tools and not lock):
        lists += (folder / "pyproject.toml",)  # for its sources and indexes
    selection.check(folder)
    if is_package:
        wheel = _build_package(folder, target / "wheel", python(folder), selection)
        remarks = package_folder.add(wheel, folder, name, selection.private(folder))
    else:
        _check_extras(source.extras, files)
        required, private = dependencies.required_python(lock), selection.private(folder)
        wheel = plain_folder.wheel(folder, re.split("[.:]", name)[0], target / "wheel", required, private)
        remarks = project.omission(plain_folder.left_out(folder, private))
    default = folder / "requirements.txt"
    if not named and default not in files and (lines := _lines(default)):
        with zipfile.ZipFile(wheel, "a") as archive:
            package_folder.write(archive, IGNORED_REQUIREMENTS, "\n".join(lines).encode())
    _check_passwords(wheel)
    groups = dependencies.spelled(groups, folder, lock)
    return App(wheel, source.extras, folder, lists, lock, remarks, source.requirements, groups, selection)


def _build_package(folder: Path, target: Path, python: str, selection: Selection) -> Path:
    try:
        return build(folder, target, python, selection)
    except ToolError as error:
        next_step = "fix the error; the build gets your shell's variables"
        # A folder that is not built cannot take its dependencies from a setup.py.
        settings = plain_folder.pyproject(folder)
        is_listed = "dependencies" in settings.get("project", {}) or "poetry" in settings.get("tool", {})
        if is_listed or (folder / "requirements.txt").exists():
            next_step += (
                ". If the app runs without being installed, skip the build with `package = false` under"
                " [tool.uv] in pyproject.toml"
            )
        raise ReleaseError(str(error), next_step=next_step) from None


def _lines(file: Path) -> list[str]:
    """Return the named requirements in ``file`` and in those it includes. URLs may have passwords."""
    lines = []
    with contextlib.suppress(ReleaseError):  # the release does not depend on this file
        lines = requirements.read(file) if file.is_file() else []
    return [
        f"{wanted.name}{wanted.specifier}" + (f"; {wanted.marker}" if wanted.marker else "")
        for line in lines
        if (wanted := line.requirement) and not line.is_constraint
    ]


def _check_extras(extras: str, files: Sequence[Path]) -> None:
    if extras and not any(path.suffix in {".toml", ".lock"} and path.stem != "Pipfile" for path in files):
        raise ReleaseError(
            f"app_source: cannot install the extras {extras}: no pyproject.toml lists the app's dependencies",
            next_step="remove the extras, and list their packages in app_source or requirements.txt",
        )


def _check_passwords(wheel: Path) -> None:
    """Reject a wheel that has a password in a package URL, which every host would get."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        found = [name for name in names if project.has_password(name, partial(archive.read, name))]
    if found:
        raise ReleaseError(
            f"app_source: {PurePosixPath(found[0]).name} has a password in a package URL;"
            " deploying it would copy the password to every host",
            next_step="keep the password on this machine only: in ~/.netrc, or in an environment variable"
            " that requirements.txt references as ${NAME}",
        )


def build(
    folder: Path, target: Path, python: str = sys.executable, selection: Selection | None = None
) -> Path:
    """Build the project in ``folder`` with its build backend. Return the wheel or raise `ReleaseError`.

    With a ``selection``, the wheel has no private file. ``target`` must have no other wheel.
    """
    backend = plain_folder.pyproject(folder).get("build-system", {}).get("build-backend", "setuptools")
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as checks:
        source = folder
        if backend.startswith("setuptools"):
            # Build a copy, because setuptools leaves stale files in build/. Other backends build in place,
            # where a project can find its sibling folders.
            source, private = Path(temporary) / folder.name, selection.private(folder) if selection else ()
            project.copy(folder, source, private, link=_has_build_requirements(folder))  # no setup.py runs
            if (folder / ".git").exists():
                _link_repository(folder, source)
        elif selection:
            checks.enter_context(selection.guarding(folder, target))
        # --quiet would hide the backend's errors. --python overrides the project's .python-version.
        command = ["uv", "build", "--wheel", "--python", python, "--out-dir", str(target)]
        if python == sys.executable and _has_build_requirements(folder):
            command.append("--no-build-isolation")
        run([*command, str(source)], f"building {folder}")
        wheel = next(target.glob("*.whl"))
        _check_private(folder, wheel)
    return wheel


def _link_repository(folder: Path, copy: Path) -> None:
    """Link ``copy`` to the git repository of ``folder``, because some builds read their version from git.

    ``copy`` is a copy of the project without its private files. setuptools-scm would treat the missing
    files as uncommitted changes, and add the date to the version. To prevent that, ``copy`` gets its
    own git index, in which those files are marked skip-worktree.
    """
    if "version" in plain_folder.pyproject(folder).get("project", {}):
        (copy / ".git").symlink_to(folder / ".git")
        return

    def git(place: Path, *arguments: str) -> str:
        return run(["git", "-c", "safe.directory=*", *arguments], f"reading the repository {folder}", place)

    own, common = git(folder, "rev-parse", "--git-dir", "--git-common-dir").splitlines()
    (copy / ".git").mkdir()
    (copy / ".git" / "commondir").write_text(f"{folder / common}\n")  # see gitrepository-layout(5)
    for pattern in ("HEAD", "index", "sharedindex.*"):
        for file in (folder / own).glob(pattern):
            shutil.copy2(file, copy / ".git")
    (copy / ".git" / "modules").symlink_to(folder / own / "modules")
    missing = git(copy, "ls-files", "-z", "--deleted").split("\0")
    left_out = [name for name in missing if name and (folder / name).exists()]
    git(copy, "update-index", "--skip-worktree", "--", *left_out)


def _check_private(folder: Path, wheel: Path) -> None:
    """Raise `ReleaseError` if the app's ``wheel`` includes files from a cluster's inventory or state."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    found = [name for name in names if project.is_private(folder, name)]
    if found:
        raise ReleaseError(
            f"app_source: the app's wheel contains {found[0]}, a private file from a cluster's inventory"
            " or state; deploying the wheel would copy that file to every host",
            next_step=f"exclude {CLUSTERS}, .cluster and any Compose export"
            f" from the wheel in {folder / 'pyproject.toml'}",
        )


def _has_build_requirements(folder: Path) -> bool:
    """Return whether the project can be built without an isolated build environment.

    That is the case if it has no setup.py and needs only the setuptools that is already installed.

    An isolated build would install and compile setuptools again, which dominates the time of a small build.
    """
    system = plain_folder.pyproject(folder).get("build-system", {})
    if system.get("build-backend") != "setuptools.build_meta" or (folder / "setup.py").exists():
        return False
    try:
        (wanted,) = map(Requirement, system.get("requires", ()))
        return wanted.name == "setuptools" and not wanted.extras and version(wanted.name) in wanted.specifier
    except ValueError, PackageNotFoundError:
        return False
