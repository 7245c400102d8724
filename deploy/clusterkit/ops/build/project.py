"""List and copy a project's source files, and name those that a release must not have."""

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Collection, Iterable, Iterator

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.loader import is_inventory
from clusterkit.ops.inventory.project_root import CLUSTERS
from clusterkit.runtime.contract.cluster_file import STATE_DIRECTORY

#: Tool artifacts to exclude at any depth, and names to exclude only at the top level.
_ARTIFACTS: Final = {
    *(".git", ".venv", ".cluster", "__pycache__", "node_modules"),
    *(".mypy_cache", ".ruff_cache", ".pytest_cache", ".hypothesis"),
}
_TOP_LEVEL_ARTIFACTS: Final = {"build", "dist", "venv"}
#: Marks a folder that `clusterkit compose export` has written, which holds passwords and an earlier release.
EXPORT_RECORD: Final = ".clusterkit-export"
#: Files that can contain package URLs, and a URL with a literal password rather than a ${VARIABLE}.
_BUILD_FILES: Final = re.compile(
    r".*(\.dist-info/METADATA|/requirements[^/]*(/[^/]*)?\.txt|/py(project|lock[^/]*)\.toml|/Pipfile|\.lock)"
)
_PASSWORD: Final = re.compile(r"://[^/\s@:]*:(?!\$\{|\$[A-Z_]+@)[^/\s@]+@")
_IGNORED: Final = (
    "files that git ignores, env files and Ansible inventories are left out; list an ignored file that the"
    " app needs in include_ignored"
)
_MAX_LISTED: Final = 8


def excluded(folder: Path, names: Iterable[str], *, top: bool) -> set[str]:
    """Return the ``names`` in ``folder`` that must not be deployed. ``top`` is true in the project root.

    These are build artifacts, virtual environments, Ansible inventories, exported Compose projects, and
    ``.env`` files, which hold local settings and passwords.
    """
    known = _ARTIFACTS | _TOP_LEVEL_ARTIFACTS if top else _ARTIFACTS
    return {
        name
        for name in names
        if name in known
        or name.startswith(".env")
        or name.endswith((".pyc", ".egg-info"))
        or os.path.exists(folder / name / "pyvenv.cfg")  # noqa: PTH110 - Path raises for a private folder
        or os.path.exists(folder / name / EXPORT_RECORD)  # noqa: PTH110 - as above
        or (name in CLUSTERS.parts and _holds_inventories(folder / name))
    }


def _holds_inventories(path: Path) -> bool:
    """Return whether ``path`` is a `deploy/clusters/` folder that contains inventories.

    Also return true for its parent `deploy/`, if `clusters/` is the parent's only entry.
    """
    if path.parts[-2:] == CLUSTERS.parts:
        return any(map(is_inventory, path.glob("*")))
    inner = path / CLUSTERS.name
    return path.is_dir() and list(path.iterdir()) == [inner] and _holds_inventories(inner)


def is_private(folder: Path, name: str) -> bool:
    """Return whether ``name``, relative to ``folder``, is in an inventory, export or `.cluster/`."""
    path = Path(name)
    if any((folder / parent / EXPORT_RECORD).exists() for parent in path.parents):
        return True
    return STATE_DIRECTORY in path.parts or any(
        parent.name == CLUSTERS.name and _holds_inventories(folder / parent) for parent in path.parents
    )


@contextlib.contextmanager
def reading(path: Path) -> Iterator[None]:
    """Leave the block if ``path`` was deleted after it was listed, as the temporary file of an editor is.

    Raises:
        ReleaseError: the block raised another `OSError`.
    """
    try:
        yield
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not path.exists():
            return
        raise ReleaseError(
            f"cannot read or copy {path}: {error.strerror}",
            next_step="check its permissions and the free disk space, or move it out of the project;"
            " then run the command again",
        ) from error


def _entries(folder: Path, without: Collection[Path], *, top: bool) -> list[Path]:
    names = {path.name for path in folder.iterdir() if path not in without}
    return [folder / name for name in names - excluded(folder, names, top=top)]


def files(folder: Path, without: Collection[Path] = (), *, top: bool = True) -> Iterator[Path]:
    """Yield a project's source files, except those in ``without``. Read each one inside `reading`."""
    with reading(folder):
        for path in _entries(folder, without, top=top):
            if path.is_dir() and not path.is_symlink():
                yield from files(path, without, top=False)
            else:
                yield path


def copy(source: Path, target: Path, without: Collection[Path] = (), *, link: bool = False) -> None:
    """Copy a project's source files to ``target``, except those in ``without``.

    ``link`` makes hard links where possible, which is faster. Use it only if nothing writes to the copies.
    """

    def copy_folder(folder: Path, to: Path) -> None:
        paths = _entries(folder, without, top=folder == source)
        to.mkdir(parents=True)
        for path in paths:
            with reading(path):
                if path.is_dir():
                    copy_folder(path, to / path.name)
                elif path.is_file():  # not a socket, a pipe or a dangling link
                    (hard_link if link else shutil.copy2)(path, to / path.name)

    copy_folder(source, target)


def hard_link(source: str | Path, target: str | Path) -> None:
    """Create the file ``target`` as a hard link to ``source``, or else as a copy."""
    try:
        os.link(os.path.realpath(source) if Path(source).is_symlink() else source, target)
    except OSError:  # another file system, or another user's file
        shutil.copy2(source, target)


def has_password(name: str, read: Callable[[], bytes]) -> bool:
    """Return whether a wheel's file ``name`` lists packages, and has a URL with a password."""
    if not _BUILD_FILES.fullmatch(name):
        return False
    # Without NULs, the search also works in UTF-16.
    text = read().replace(b"\0", b"").decode(errors="replace")
    return bool(_PASSWORD.search(text.partition("\n\n")[0] if name.endswith("/METADATA") else text))


def omission(missing: list[str], reason: str = _IGNORED) -> tuple[str, ...]:
    """Return the build's warning about the ``missing`` paths, if there are any."""
    if not missing:
        return ()
    named = ", ".join(missing[:_MAX_LISTED])
    if len(missing) > _MAX_LISTED:
        named += f", {len(missing) - _MAX_LISTED} more"
    return (f"the release does not include {named}: {reason}",)
