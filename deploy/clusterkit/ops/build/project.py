"""The source of a project: the files that belong to it, and those that its wheel lacks."""

from __future__ import annotations

import re
import shutil
import zipfile
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

#: What tools leave in a project, anywhere, and what they leave at its top alone: below that it is the app's.
_LEAVINGS: Final = {".git", ".venv", ".cluster", "__pycache__", ".mypy_cache", ".ruff_cache", "node_modules"}
_AT_TOP: Final = {"build", "dist", "venv"}
#: Folders that a wheel does well to lack.
_TESTS: Final = {"test", "tests"}
_IMPORT: Final = re.compile(r"^[ \t]*(?:from|import)[ \t]+(\w+)", re.MULTILINE)


def leavings(folder: Path, names: Iterable[str], *, top: bool) -> set[str]:
    """Return which ``names`` in a folder are no part of the source; ``top`` says it is the project's own.

    ``.env`` is none: it has this machine's settings, and passwords that any user of a host could read.
    """
    known = _LEAVINGS | _AT_TOP if top else _LEAVINGS
    return {
        name
        for name in names
        if name in known
        or name.startswith(".env")
        or name.endswith((".pyc", ".egg-info"))
        or (folder / name / "pyvenv.cfg").exists()
    }


def files(folder: Path, without: Collection[Path] = (), *, top: bool = True) -> Iterator[Path]:
    """Yield the files of a project that are its source, but those in ``without``."""
    paths = {path.name: path for path in folder.iterdir() if path not in without}
    for name in paths.keys() - leavings(folder, paths, top=top):
        if paths[name].is_dir() and not paths[name].is_symlink():
            yield from files(paths[name], without, top=False)
        else:
            yield paths[name]


def copy(source: Path, target: Path, without: Collection[Path] = ()) -> None:
    """Copy a project's source to ``target``, but what is in ``without``."""

    def ignore(folder: str, names: list[str]) -> set[str]:
        left = leavings(Path(folder), names, top=Path(folder) == source)
        return left | {name for name in names if Path(folder, name) in without}

    shutil.copytree(source, target, ignore=ignore, ignore_dangling_symlinks=True)


def left_out(project: Path, wheel: Path) -> list[str]:
    """Return what the app may need and ``wheel`` lacks, relative to ``project``; a folder ends with a slash.

    That is what the folders of its packages hold, and what its modules import from beside them.
    """
    with zipfile.ZipFile(wheel) as archive:
        packed = {PurePosixPath(name) for name in archive.namelist() if ".dist-info/" not in name}
        modules = (
            archive.read(str(path)).decode(errors="replace") for path in packed if path.suffix == ".py"
        )
        imported = {name for code in modules for name in _IMPORT.findall(code)}
    tops = {path.parts[0] for path in packed}
    roots = (root for root in (project, project / "src") if any((root / top).exists() for top in tops))
    root = next(roots, None)
    if not root:
        return []
    paths = {PurePosixPath(file.relative_to(root).as_posix()) for file in files(root)}
    missing = {
        path
        for path in paths - packed
        if (path.parts[0] in tops or path.parts[0].removesuffix(".py") in imported)
        and not any(part in _TESTS or part.startswith(".") for part in path.parts)
    }
    there = {folder for path in packed for folder in path.parents}
    prefix = "" if root == project else f"{root.name}/"
    return sorted({f"{prefix}{_largest(path, there)}" for path in missing})


def _largest(path: PurePosixPath, there: set[PurePosixPath]) -> str:
    """Return the outermost folder of ``path`` that is not ``there``, else the path itself."""
    gone = [folder for folder in path.parents if folder not in there]
    return f"{gone[-1]}/" if gone else str(path)
