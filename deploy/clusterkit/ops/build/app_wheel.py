"""Build the app's wheel from any kind of source: a package, a plain folder, a wheel or a git URL."""

from __future__ import annotations

import contextlib
import re
import shutil
import stat
import sys
import tempfile
import zipfile
from dataclasses import dataclass, replace
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from packaging.requirements import InvalidRequirement, Requirement

from clusterkit.ops.build import dependencies, plain_folder, project, repository
from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.loader import source_files
from clusterkit.ops.inventory.project_root import CLUSTERS
from clusterkit.runtime.core.config.app_setup import IGNORED_REQUIREMENTS, MANAGE, PROJECT_FOLDER

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from clusterkit.ops.inventory.model import AppSource

_PACKAGING_ADVICE: Final = (
    "if the app needs them, add them in pyproject.toml (see docs/reference/app-build.md)"
)
_IGNORED: Final = "files listed in .gitignore, .env files and Ansible inventories are not copied"
#: Files that can contain package URLs, and a URL with a literal password rather than a ${VARIABLE}.
_BUILD_FILES: Final = re.compile(
    r".*(\.dist-info/METADATA|/requirements[^/]*(/[^/]*)?\.txt|/pyproject\.toml|/Pipfile|\.lock)"
)
_PASSWORD: Final = re.compile(r"://[^/\s@:]*:(?!\$\{|\$[A-Z_]+@)[^/\s@]+@")
_MAX_LISTED: Final = 8


@dataclass(frozen=True)
class App:
    """An app's wheel and the inputs for resolving its dependencies."""

    wheel: Path
    extras: str = ""
    """The requested extras, in pip's syntax: ``[worker,reports]``."""
    folder: Path | None = None
    """The project folder, if the wheel was built from one."""
    requirements: tuple[Path, ...] = ()
    """Requirements files or a ``pyproject.toml`` with further dependencies, for uv to read."""
    lock: Path | None = None
    """The project's own lock file. See `dependencies.files`."""
    remarks: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    """The requirements that `app_source` lists."""
    groups: tuple[str, ...] = ()
    """The dependency groups to install."""

    @property
    def dependency_files(self) -> list[Path]:
        """The files besides the wheel that list or pin the app's dependencies."""
        names = ("pyproject.toml", "Pipfile") if self.groups or self.lock else ()
        paths = [*self.requirements, self.lock, *(self.folder / name for name in names if self.folder)]
        return [path for path in dict.fromkeys(paths) if path and path.exists()]


def make(  # noqa: PLR0913
    source: AppSource,
    name: str,
    target: Path,
    python: Callable[[Path], str] = lambda _: sys.executable,
    *,
    groups: Sequence[str] = (),
    named: Sequence[str] = (),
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
    lock = next((path for path in files if path.name in dependencies.LOCKS), None)
    requirements = tuple(path for path in files if path != lock)
    is_package, tools = plain_folder.is_package(folder), plain_folder.pyproject(folder).get("tool", {})
    if (lock and lock.name == "uv.lock") or (is_package and "uv" in tools and not lock):
        requirements += (folder / "pyproject.toml",)  # for its sources and indexes
    if is_package:
        wheel = build(folder, target / "wheel", python(folder))
        add_scripts(wheel, folder, name)
        remarks = _remarks(project.left_out(folder, wheel), _PACKAGING_ADVICE)
    else:
        _check_extras(source.extras, files)
        required = dependencies.required_python(lock)
        wheel = plain_folder.wheel(folder, re.split("[.:]", name)[0], target / "wheel", required)
        remarks = _remarks(plain_folder.left_out(folder), _IGNORED)
    default = folder / "requirements.txt"
    if not named and default not in files and (lines := _lines(default)):
        _add(wheel, f"{PROJECT_FOLDER}/{IGNORED_REQUIREMENTS}", "\n".join(lines).encode())
    _check_passwords(wheel)
    groups = dependencies.spelled(groups, folder, lock)
    return App(wheel, source.extras, folder, requirements, lock, remarks, source.requirements, groups)


def _lines(file: Path) -> list[str]:
    """Return the named requirements in ``file`` and in those it includes. URLs may have passwords."""
    found, files = [], [file]
    for path in files:  # included files are appended during the loop
        for line in path.read_text(errors="replace").splitlines() if path.is_file() else ():
            if include := re.match(r"\s*(?:-r|--requirement)[\s=]*(\S+)", line):
                files += {(path.parent / include[1]).resolve()}.difference(files)
            with contextlib.suppress(InvalidRequirement):  # a comment, an option or a bare URL
                requirement = Requirement(re.split(r"\s#|\s--|\\$", line)[0].strip())
                found.append(
                    f"{requirement.name}{requirement.specifier}"
                    + (f"; {requirement.marker}" if requirement.marker else "")
                )
    return found


def _add(wheel: Path, name: str, content: bytes) -> None:
    member = zipfile.ZipInfo(name)
    member.external_attr = (stat.S_IFREG | (0o755 if content.startswith(b"#!") else 0o644)) << 16
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr(member, content)


def noting_packed(app: App, env_files: list[Path]) -> App:
    """Return ``app`` with a remark for each of the ``env_files`` that its wheel contains."""
    with zipfile.ZipFile(app.wheel) as archive:
        packed = {PurePosixPath(name).name for name in archive.namelist()}
    remarks = [
        f"every user on the hosts can read {file.name} in the release: start its name with .env"
        for file in env_files
        if file.name in packed
    ]
    return replace(app, remarks=(*app.remarks, *remarks))


def _check_extras(extras: str, files: Sequence[Path]) -> None:
    if extras and not any(path.suffix in {".toml", ".lock"} and path.stem != "Pipfile" for path in files):
        raise ReleaseError(
            f"app_source: cannot install the extras {extras}: no pyproject.toml lists the app's dependencies",
            next_step="remove the extras, and list their packages in app_source or requirements.txt",
        )


def add_scripts(wheel: Path, folder: Path, name: str) -> None:
    """Add `manage.py` and the module of the app ``name`` to ``wheel``, if they are beside its package."""
    module = re.split("[.:]", name)[0]
    with zipfile.ZipFile(wheel) as archive:
        packed = {PurePosixPath(member).parts[0].partition(".")[0] for member in archive.namelist()}
    if (script := folder / f"{module}.py").is_file() and module not in packed:  # Flask's make_celery.py
        _add(wheel, script.name, script.read_bytes())
    if (folder / MANAGE).is_file():  # for hooks
        _add(wheel, f"{PROJECT_FOLDER}/{MANAGE}", (folder / MANAGE).read_bytes())


def _check_passwords(wheel: Path) -> None:
    """Reject a wheel that has a password in a package URL: every user on a host can read the wheel."""
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if _BUILD_FILES.fullmatch(name)]
        found = [name for name in names if _PASSWORD.search(_read_build_file(archive, name))]
    if found:
        raise ReleaseError(
            f"app_source: {PurePosixPath(found[0]).name} has a password in a package URL;"
            " deploying it would let every user on the hosts read the password",
            next_step="keep the password on this machine only: in ~/.netrc, or in an environment variable"
            " that requirements.txt references as ${NAME}",
        )


def _read_build_file(archive: zipfile.ZipFile, name: str) -> str:
    text = archive.read(name).decode(errors="replace")
    return text.partition("\n\n")[0] if name.endswith("/METADATA") else text


def build(folder: Path, target: Path, python: str = sys.executable) -> Path:
    """Build the project in ``folder`` with its build backend. Return the wheel or raise `ReleaseError`."""
    backend = plain_folder.pyproject(folder).get("build-system", {}).get("build-backend", "setuptools")
    with tempfile.TemporaryDirectory() as temporary:
        source = folder
        if backend.startswith("setuptools"):
            # Build a copy, because setuptools leaves stale files in build/. Other backends build in place,
            # where a project can find its sibling folders.
            source = Path(temporary) / folder.name
            project.copy(folder, source, link=_has_build_requirements(folder))  # no setup.py runs
            if (folder / ".git").exists():
                _link_repository(folder, source)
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

    ``copy`` is a copy of the project without its Ansible inventories. setuptools-scm would treat the missing
    inventories as uncommitted changes, and add the date to the version. To prevent that, ``copy`` gets its
    own git index, in which the inventories are marked skip-worktree.
    """
    if "version" in plain_folder.pyproject(folder).get("project", {}) or not (folder / CLUSTERS).is_dir():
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
    records = filter(None, git(folder, "ls-files", "-z", f"*/{project.EXPORT_RECORD}").split("\0"))
    exports = (str(Path(record).parent) for record in records)
    left_out = filter(None, git(folder, "ls-files", "-z", str(CLUSTERS), *exports).split("\0"))
    git(copy, "update-index", "--skip-worktree", "--", *left_out)


def _check_private(folder: Path, wheel: Path) -> None:
    """Raise `ReleaseError` if the app's ``wheel`` includes files from a cluster's inventory or state."""
    theirs = [str(path.relative_to(folder)).removeprefix("src/") + "/" for path in source_files(folder)]
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    found = [name for name in names if project.is_private(folder, name) or f"{name}/".startswith((*theirs,))]
    if found:
        raise ReleaseError(
            f"app_source: the app's wheel contains {found[0]}, a private file from a cluster's inventory"
            " or state; deploying the wheel would let every user on the hosts read that file",
            next_step=f"exclude {CLUSTERS}, .cluster, your own Ansible inventory and any Compose export"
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
    except (ValueError, PackageNotFoundError):
        return False


def _remarks(missing: list[str], advice: str) -> tuple[str, ...]:
    if not missing:
        return ()
    named = ", ".join(missing[:_MAX_LISTED])
    if len(missing) > _MAX_LISTED:
        named += f", {len(missing) - _MAX_LISTED} more"
    return (f"the release does not include {named}: {advice}",)
