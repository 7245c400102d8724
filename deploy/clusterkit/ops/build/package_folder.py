"""Add a package's project folder to its wheel, so that a release has the same files for any kind of project.

Hooks and `clusterkit exec` run in that folder, where tools find `alembic.ini` or `manage.py`. Services import
the installed package, as the build backend made it. The folder is last on their ``sys.path``, so it provides
only what the wheel lacks, such as Flask's `make_celery.py`.

A hook's ``python manage.py`` imports the folder's copy of the package, so the two copies are made equal: the
folder gets the files that the build wrote, and the package gets the templates that the build left out.
"""

from __future__ import annotations

import re
import stat
import tempfile
import zipfile
from collections import Counter
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Final

from clusterkit.ops.build import plain_folder, project
from clusterkit.runtime.core.config.app_setup import PROJECT_FOLDER

if TYPE_CHECKING:
    from collections.abc import Collection

#: Bytes of added files from which the build reports their size.
LARGE: Final = 10_000_000
#: A name that a wheel cannot have.
_NOT_UTF8: Final = re.compile("[\udc80-\udcff]")


def add(wheel: Path, folder: Path, app: str, private: Collection[Path]) -> tuple[str, ...]:
    """Add the project ``folder``, without its ``private`` paths, to ``wheel``. Return the build's warnings.

    ``app`` is the import path of the Celery app.
    """
    with tempfile.TemporaryDirectory() as temporary, zipfile.ZipFile(wheel, "a") as archive:
        copy = Path(temporary) / PROJECT_FOLDER
        project.copy(folder, copy, private, link=True)
        files = {path for path in copy.rglob("*") if path.is_file() and not _NOT_UTF8.search(str(path))}
        # The package was built without these files, so they need not stop the build.
        with_password = {
            path for path in files if project.has_password(f"/{path.relative_to(copy)}", path.read_bytes)
        }
        files -= with_password
        root = plain_folder.import_root(copy, re.split("[.:]", app)[0])
        built = _places(archive, [root, copy, copy / "src"])
        packages = {path.parent: member for path, member in built.items() if path.name == "__init__.py"}
        for path, member in built.items():
            is_executable = bool(member.external_attr >> 16 & 0o111)
            write(archive, path.relative_to(temporary), archive.read(member), is_executable=is_executable)
        sizes = Counter[str]()
        for path in sorted(files - built.keys()):
            names = [path.relative_to(temporary)]
            if package := next((parent for parent in path.parents if parent in packages), None):
                names.append(Path(packages[package].filename).parent / path.relative_to(package))
            with project.reading(folder / path.relative_to(copy)):
                content = path.read_bytes()
            for name in names:
                write(archive, name, content, is_executable=bool(path.stat().st_mode & 0o111))
                sizes[path.relative_to(copy).parts[0]] += len(content)
        entries = dict.fromkeys(f"{place.relative_to(temporary)}\n" for place in (root, copy))
        write(archive, f"{PROJECT_FOLDER}.pth", "".join(entries).encode())
    made = {place for path in built for place in (path, *path.parents)}
    omitted = [name for name in plain_folder.left_out(folder, private) if copy / name not in made]
    passwords = sorted(str(path.relative_to(copy)) for path in with_password - made)
    return (
        *project.omission(omitted),
        *project.omission(passwords, "a URL there has a password"),
        *_size_warning(sizes),
    )


def _places(archive: zipfile.ZipFile, roots: list[Path]) -> dict[Path, zipfile.ZipInfo]:
    """Return the wheel's files by their places in the first of ``roots`` that has their top-level name."""
    places = {}
    for member in archive.infolist():
        top, _, rest = member.filename.partition("/")
        exists = Path.is_dir if rest else Path.is_file  # a script may have the name of a package
        root = next((root for root in roots if exists(root / top)), None)
        if root and not member.is_dir():
            places[root / member.filename] = member
    return places


def _size_warning(sizes: Counter[str]) -> tuple[str, ...]:
    if sizes.total() < LARGE:
        return ()
    ((name, size),) = sizes.most_common(1)
    warning = (
        f"the project's files add {sizes.total() / 1e6:.0f} MB to its package, of which {name} has"
        f" {size / 1e6:.0f} MB; to deploy only the package, build its wheel and set app_source to that file"
    )
    return (warning,)


def write(
    archive: zipfile.ZipFile, name: PurePath | str, content: bytes, *, is_executable: bool = False
) -> None:
    """Add the file ``name`` to a wheel, with a fixed time, so that equal files give equal wheels."""
    member = zipfile.ZipInfo(str(name))
    member.external_attr = (stat.S_IFREG | (0o755 if is_executable else 0o644)) << 16
    archive.writestr(member, content, zipfile.ZIP_DEFLATED)
