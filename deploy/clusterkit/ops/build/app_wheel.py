"""Makes the app's wheel, whatever its source is: a package, a plain folder, a wheel or a git URL."""

from __future__ import annotations

import re
import sys
import tempfile
import zipfile
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from packaging.requirements import Requirement

from clusterkit.ops.build import plain_folder, project, repository
from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import AppSource

#: Where the exact versions are that a project was tried with, each as ``[[package]]`` with name and version.
_LOCKS: Final = ("uv.lock", "poetry.lock", "pdm.lock")
_NAME_IT: Final = (
    "if the app needs that, name it in its pyproject.toml (docs/howto/bring-your-own-app.md has the lines)"
)
_IGNORED: Final = ".gitignore names it, or it has the settings of this machine"
#: What says where packages are from, and an address with a password that is not taken from the environment.
_BUILD_FILES: Final = re.compile(
    r".*(\.dist-info/METADATA|/requirements[^/]*(/[^/]*)?\.txt|/pyproject\.toml)"
)
_PASSWORD: Final = re.compile(r"://[^/\s@:]*:(?!\$\{)[^/\s@]+@")
#: Files that a release lacks and that are named.
_SHOWN: Final = 8


@dataclass(frozen=True)
class App:
    """An app that can be installed."""

    wheel: Path
    extras: str = ""
    """Those asked for, as pip takes them: ``[worker,reports]``."""
    folder: Path | None = None
    """Its project, if it was built from one."""
    requirements: Path | None = None
    """What says what it needs besides, as uv reads it: a ``requirements.txt`` or a ``pyproject.toml``."""
    lock: Path | None = None
    """The project's own lock file."""
    remarks: tuple[str, ...] = ()


def make(source: AppSource, name: str, target: Path) -> App:
    """Build the app that is called ``name`` (``celery_app``) in ``target``.

    Raises:
        ReleaseError: it cannot be built.
    """
    if source.kind == "wheel":
        return App(Path(source.location), source.extras)
    folder = Path(source.location)
    if source.kind == "git":
        folder = repository.fetch(source.location, target / "source")
    if plain_folder.is_package(folder):
        wheel = build(folder, target / "wheel")
        _check_module(re.split("[.:]", name)[0], folder, wheel)
        needs = folder / "pyproject.toml" if _uses_uv(folder) else None
        remarks = _remarks(project.left_out(folder, wheel), _NAME_IT)
    else:
        needs = plain_folder.requirements(folder)
        wheel = plain_folder.wheel(folder, re.split("[.:]", name)[0], target / "wheel")
        remarks = _remarks(plain_folder.left_out(folder), _IGNORED)
    _check_passwords(wheel)
    return App(wheel, source.extras, folder, needs, lock(folder), remarks)


def _check_module(module: str, folder: Path, wheel: Path) -> None:
    """Refuse an app that is beside its package: `celery -A` finds it in the folder, a host does not."""
    with zipfile.ZipFile(wheel) as archive:
        packed = {PurePosixPath(name).parts[0] for name in archive.namelist()}
    if (folder / f"{module}.py").exists() and not packed & {module, f"{module}.py"}:
        raise ReleaseError(
            f"celery_app: {module}.py is beside the package in {folder}, so the release would be without it",
            next_step=f"move it into the package, and name that too, as in celery_app: mycompany.{module}",
        )


def _check_passwords(wheel: Path) -> None:
    """Refuse a password in what says where packages are from: every user of a host could read it."""
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if _BUILD_FILES.fullmatch(name)]
        found = [name for name in names if _PASSWORD.search(_needs(archive, name))]
    if found:
        raise ReleaseError(
            f"app_source: {PurePosixPath(found[0]).name} has a password that every user of a host could read",
            next_step="leave it out, and give it to this machine alone: in ~/.netrc, or in a variable that"
            " requirements.txt names as ${NAME}",
        )


def _needs(archive: zipfile.ZipFile, name: str) -> str:
    """Return what a build file says of packages: METADATA has the project's README below an empty line."""
    text = archive.read(name).decode(errors="replace")
    return text.partition("\n\n")[0] if name.endswith("/METADATA") else text


def build(folder: Path, target: Path) -> Path:
    """Build the wheel of the package's project in ``folder``, as it says itself.

    Raises:
        ReleaseError: that failed.
    """
    back_end = plain_folder.pyproject(folder).get("build-system", {}).get("build-backend", "setuptools")
    with tempfile.TemporaryDirectory() as temporary:
        source = folder
        if back_end.startswith("setuptools"):
            # It leaves build/ behind, with files of earlier builds in it. Others build in place, where a
            # project finds what is beside it.
            source = Path(temporary) / folder.name
            project.copy(folder, source)
            if (folder / ".git").exists():
                (source / ".git").symlink_to(folder / ".git")  # some projects take their version from there
        # Not --quiet: what the build back end says would be missing. The interpreter is named, or a project's
        # .python-version would ask for the one that its developers have.
        command = ["uv", "build", "--wheel", "--python", sys.executable, "--out-dir", str(target)]
        if _has_build_requirements(folder):
            command.append("--no-build-isolation")
        run([*command, str(source)], f"building {folder}")
    return next(target.glob("*.whl"))


def _has_build_requirements(folder: Path) -> bool:
    """Whether the project needs only the setuptools of the kit's environment, and has no build code.

    An isolated environment would install and compile setuptools again, which is most of a small build.
    """
    system = plain_folder.pyproject(folder).get("build-system", {})
    if system.get("build-backend") != "setuptools.build_meta" or (folder / "setup.py").exists():
        return False
    try:
        (wanted,) = map(Requirement, system.get("requires", ()))
        return wanted.name == "setuptools" and not wanted.extras and version(wanted.name) in wanted.specifier
    except (ValueError, PackageNotFoundError):
        return False


def _uses_uv(folder: Path) -> bool:
    """Whether the project may have packages from places that uv alone knows, such as a folder beside it."""
    found = lock(folder)
    return "uv" in plain_folder.pyproject(folder).get("tool", {}) or (
        found is not None and found.name == "uv.lock"
    )


def _remarks(lacks: list[str], advice: str) -> tuple[str, ...]:
    if not lacks:
        return ()
    named = ", ".join([*lacks[:_SHOWN], *([f"{len(lacks) - _SHOWN} more"] if len(lacks) > _SHOWN else [])])
    return (f"the release is without {named}: {advice}",)


def lock(folder: Path) -> Path | None:
    """Return the project's lock file: its own, or that of the repository which it is a part of."""
    places = [folder, *folder.parents]
    top = next((index for index, place in enumerate(places) if (place / ".git").exists()), 0)
    return next(
        (place / name for place in places[: top + 1] for name in _LOCKS if (place / name).exists()), None
    )
