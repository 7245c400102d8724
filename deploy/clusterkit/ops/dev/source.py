"""Locate the app's source folder and watch it for changes."""

import contextlib
import glob
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy from collections.abc import Generator, Iterable

lazy import watchfiles

from clusterkit.ops.build import plain_folder, project, python_version, requirements
from clusterkit.ops.inventory.model import Cluster, app_source
from clusterkit.runtime.errors import BadInputError

#: Hidden files; temporary files of Vim, Emacs, JetBrains and `sed -i`; files that a running app writes.
_IGNORED: Final = re.compile(
    r"\..*|#.*#|.*~|4913|sed\w{6}|.*___jb_\w+___|.*\.(sw[a-p]|tmp|bak|orig|log|pid|(sqlite3?|db)(-\w+)?)"
)
_DEPENDENCY_FILES: Final = (
    *("pyproject.toml", "setup.py", "setup.cfg", "Pipfile", "pylock.toml", *requirements.LOCKS),
    *("requirements*.txt", "requirements/*.txt"),
)
#: Milliseconds between yields of `changes`, and the maximum time to debounce file events.
_TICK, _BURST = 25, 500


@dataclass(frozen=True)
class Source:
    """The app's project ``folder``, and the directory to put on Python's path, such as ``folder/src``."""

    folder: Path
    import_root: Path

    @classmethod
    def of(cls, cluster: Cluster, override: str = "") -> Source:
        """Return the source at the path ``override`` if given, otherwise at the inventory's `app_source`.

        Raises:
            BadInputError: the source is not a folder, or does not contain the module of `celery_app`.
        """
        named = app_source(override, cluster.root) if override else cluster.app
        folder = Path(named.location)
        advice = (
            f"point to your checkout of the app: {cluster.command('dev', '--app-source', '../mycompany')}"
        )
        if named.kind != "path" or not folder.is_dir():
            where = named.location or override or cluster.app_source
            raise BadInputError(
                f"cannot watch the app's code for changes: {where} is not a folder", next_step=advice
            )
        module = re.split("[.:]", cluster.celery_app)[0]
        root = plain_folder.import_root(folder, module)
        # Beside requirements, the folder may have only the settings of an app that they install.
        if not (cluster.app.requirements or (root / module).is_dir() or (root / f"{module}.py").exists()):
            raise BadInputError(
                f"{folder} does not contain the module {module!r} of celery_app",
                next_step=f"correct celery_app in the inventory, or {advice}",
            )
        return cls(folder, root)

    def dependency_files(self) -> set[Path]:
        """Return the existing files that declare or pin the app's dependencies."""
        paths = {path for pattern in _DEPENDENCY_FILES for path in self.folder.glob(pattern)}
        outside = (
            plain_folder.find_upwards(self.folder, ["uv.lock"]),
            python_version.version_file(self.folder),
        )
        return paths | {path for path in outside if path}


@dataclass(frozen=True)
class _Snapshot:
    directories: set[Path]
    #: Path -> inode, size and modification time in nanoseconds.
    files: dict[Path, tuple[int, int, int]]


def _scan(folders: Iterable[Path]) -> _Snapshot:
    snapshot = _Snapshot(set(), {})
    for folder in folders:
        ignored = plain_folder.ignored(folder)
        for top, directories, files in os.walk(folder):
            place = Path(top)
            snapshot.directories.add(place)
            skipped = {name for name in directories + files if _IGNORED.fullmatch(name)}
            skipped |= {name for name in directories + files if place / name in ignored}
            with contextlib.suppress(PermissionError):
                skipped |= project.excluded(place, directories, top=place == folder)
            directories[:] = [name for name in directories if name not in skipped]
            for name in set(files) - skipped:
                with contextlib.suppress(OSError):  # deleted meanwhile, or a dangling link
                    status = (place / name).stat()
                    snapshot.files[place / name] = (status.st_ino, status.st_size, status.st_mtime_ns)
    return snapshot


def changes(*folders: Path) -> Generator[set[Path]]:
    """Yield the files below ``folders`` that were written, created or deleted since the last yield.

    Yields an empty set first, and every `_TICK` while nothing changes. Files that git ignores, hidden
    files, virtual environments and editors' temporary files do not count.
    """
    known = _scan(folders)
    yield set()
    while True:
        # Not recursively: that would also watch .venv, and the broker's busy files in .cluster.
        watched = known.directories
        events = watchfiles.watch(
            *watched,
            recursive=False,
            watch_filter=lambda _, path: not _IGNORED.fullmatch(Path(path).name),
            debounce=_BURST,
            step=_TICK,
            rust_timeout=_TICK,
            yield_on_timeout=True,
            ignore_permission_denied=True,
        )
        try:
            for number, batch in enumerate(events):
                # The first scan finds the changes that were made while no watcher ran.
                before, known = known, _scan(folders) if batch or not number else known
                yield _difference(before, known)
                if known.directories != watched:
                    break
        except FileNotFoundError:  # a directory was deleted between the scan and the watch
            before, known = known, _scan(folders)
            yield _difference(before, known)


def _difference(before: _Snapshot, after: _Snapshot) -> set[Path]:
    return set() if before is after else {path for path, _ in before.files.items() ^ after.files.items()}


def remove_bytecode(paths: Iterable[Path]) -> None:
    """Delete the cached bytecode of ``paths``.

    Python checks only a file's size and mtime in whole seconds, so it can miss two saves in one second.
    """
    for path in paths:
        for cached in (path.parent / "__pycache__").glob(f"{glob.escape(path.stem)}.*.pyc"):
            with contextlib.suppress(OSError):
                cached.unlink()
