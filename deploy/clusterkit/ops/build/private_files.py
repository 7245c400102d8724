"""Decide which of a project's files are private, and keep them out of its wheel.

A file is private if git ignores it and nothing names it, or if a cluster reads it on the control machine.
"""

import contextlib
import json
import os
import zipfile
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
lazy from collections.abc import Iterable, Iterator

from clusterkit.ops.build import plain_folder, project
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.loader import source_files
lazy from clusterkit.ops.inventory.model import Cluster


@dataclass(frozen=True)
class Selection:
    """What an inventory says about private files."""

    include: tuple[str, ...] = ()
    """The inventory's `include_ignored`."""
    env_files: tuple[Path, ...] = ()
    base: Path | None = None
    """The app's folder, from which ``include`` starts, if another project is being built."""

    @classmethod
    def of(cls, cluster: Cluster) -> Selection:
        """Return the selection of ``cluster``."""
        files = [Path(os.path.normpath(cluster.root / file)) for file in cluster.env_file]
        return cls(cluster.include_ignored, (*files, *map(Path.resolve, files)))  # a link and its target

    def starting_at(self, folder: Path | None) -> Selection:
        """Return the selection for the sibling projects of the app in ``folder``."""
        return replace(self, base=folder)

    def check(self, folder: Path) -> None:
        """Raise `ReleaseError` if an entry of ``include`` matches no file that a release can have."""
        if not self.include:
            return
        names = [os.path.relpath(file, folder) for file in project.files(folder, self._of_clusters(folder))]
        for pattern in self.include:
            is_beside = pattern.startswith("../") and any(folder.glob(pattern))
            if not is_beside and not any(_matches(name, [pattern]) for name in names):
                raise ReleaseError(
                    f"include_ignored: {pattern!r} matches no file in {folder}",
                    next_step="create the file, or correct the entry. A release never has .env files, an"
                    " env_file, files with secrets, inventories, or the top-level folders build and dist",
                )

    def private(self, folder: Path) -> frozenset[Path]:
        """Return the private files and folders of the project ``folder``."""
        declared = _declared(folder)

        def is_wanted(file: Path) -> bool:
            named = _matches(os.path.relpath(file, self.base or folder), self.include)
            return named or _matches(os.path.relpath(file, folder), declared)

        paths = self._of_clusters(folder)
        for path in plain_folder.ignored(folder):
            is_opened = (self.include or declared) and not _is_artifact(path, folder)
            files = set(_files(path)) if is_opened else set()
            wanted = set(filter(is_wanted, files))
            paths |= files - wanted if wanted else {path}
        return frozenset(paths)

    def _of_clusters(self, folder: Path) -> set[Path]:
        return source_files(folder) | {file for file in self.env_files if folder in file.parents}

    @contextlib.contextmanager
    def guarding(self, folder: Path, target: Path) -> Iterator[None]:
        """Raise `ReleaseError` if the block puts a wheel with a private file of ``folder`` into ``target``.

        A file that the block has written is not private, such as a module with the version.
        """
        private = self.private(folder)
        files = [*project.files(folder), *(path for path in private if path.name.startswith(".env"))]
        times = {file: _modified(file) for file in files if not private.isdisjoint((file, *file.parents))}
        yield
        by_name: dict[str, list[Path]] = {}
        for file in files:
            by_name.setdefault(file.name, []).append(file)
        with zipfile.ZipFile(next(target.glob("*.whl"))) as wheel:
            leaked = []
            for name in wheel.namelist():
                origins = [file for file in by_name.get(PurePosixPath(name).name, ()) if _ends_in(file, name)]
                copies = [
                    file for file in origins if file.is_file() and file.read_bytes() == wheel.read(name)
                ]
                if copies and all(times.get(file) == _modified(file) for file in copies):
                    leaked.append(copies[0])
        if leaked:
            raise self._refusal(folder, leaked)

    def _refusal(self, folder: Path, leaked: list[Path]) -> ReleaseError:
        exclude = f"exclude the file from the wheel in {folder / 'pyproject.toml'}"
        of_clusters = self._of_clusters(folder)
        for file in leaked:
            if file.name.startswith(".env") or not of_clusters.isdisjoint((file, *file.parents)):
                return ReleaseError(
                    f"app_source: the app's wheel contains {file.relative_to(folder)},"
                    " which may have passwords",
                    next_step=exclude,
                )
        names = [os.path.relpath(file, self.base or folder) for file in leaked]
        return ReleaseError(
            f"app_source: the wheel of {folder} contains {', '.join(names)}, which git ignores",
            next_step=f"{exclude}. If the release needs it, {self.advice(names)}",
        )

    def advice(self, names: Iterable[str]) -> str:
        """Return the advice to include the ignored files ``names``."""
        return f"set `include_ignored: {json.dumps([*self.include, *names])}` in the inventory"


def _declared(folder: Path) -> list[str]:
    """Return the patterns with which a package tells Hatch or Poetry to pack files that git ignores."""
    if not plain_folder.is_package(folder):
        return []
    tools = plain_folder.pyproject(folder).get("tool", {})
    hatch = tools.get("hatch", {}).get("build", {})
    wheel = hatch.get("targets", {}).get("wheel", {})
    tables = [hatch, wheel, *hatch.get("hooks", {}).values(), *wheel.get("hooks", {}).values()]
    entries = [
        entry for table in tables for key in ("artifacts", "force-include") for entry in table.get(key, ())
    ]
    entries += tools.get("poetry", {}).get("include", ())
    patterns = [(entry["path"] if isinstance(entry, dict) else entry).strip("/") for entry in entries]
    # Hatch's patterns are those of .gitignore, where a bare name applies at any depth.
    return [*patterns, *(f"*/{pattern}" for pattern in patterns if "/" not in pattern)]


def _matches(name: str, patterns: Iterable[str]) -> bool:
    """Return whether the relative path ``name`` or one of its folders matches a pattern."""
    path = PurePosixPath(name)
    return any(
        fnmatchcase(str(part), os.path.normpath(pattern).replace("**/", "*"))
        for pattern in patterns
        for part in (path, *path.parents[:-1])
    )


def _is_artifact(path: Path, folder: Path) -> bool:
    return bool(project.excluded(path.parent, [path.name], top=path.parent == folder))


def _files(path: Path) -> Iterable[Path]:
    return project.files(path, top=False) if path.is_dir() else [path]


def _ends_in(file: Path, member: str) -> bool:
    return file.as_posix().endswith(f"/{member}")


def _modified(file: Path) -> int:
    try:
        return file.stat().st_mtime_ns
    except OSError:  # deleted, or a dangling link
        return 0
