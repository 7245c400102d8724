"""Add a package's project folder to its wheel, so that a release has the same files for any kind of project.

Hooks and `clusterkit exec` run in that folder, where tools find `alembic.ini` or `manage.py`. The built
packages replace their sources there, and are not installed a second time. As after an editable install,
code therefore finds the files beside its package, such as Django's ``BASE_DIR / "templates"``. The folder
is last on a service's ``sys.path``, so it hides no dependency.

What cannot move (see `_movable`) is in both places. A hook's ``python manage.py`` imports the folder's copy,
so the two copies are made equal.
"""

import csv
import io
import re
import shutil
import stat
import tempfile
import zipfile
from collections import Counter
from pathlib import Path, PurePath
from typing import Final
lazy from collections.abc import Collection

from clusterkit.ops.build import plain_folder, project
from clusterkit.runtime.core.config.app_setup import PROJECT_FOLDER

#: Bytes of added files from which the build reports their size.
LARGE: Final = 10_000_000
#: A name that a wheel cannot have.
_NOT_UTF8: Final = re.compile("[\udc80-\udcff]")
#: A wheel's metadata, and its files for other folders of the environment.
_NOT_IMPORTED: Final = re.compile(r"[^/]+\.(dist-info/|data/(?!purelib/.|platlib/.))")


def add(wheel: Path, folder: Path, app: str, private: Collection[Path]) -> tuple[str, ...]:
    """Add the project ``folder``, without its ``private`` paths, to ``wheel``. Return the build's warnings.

    ``app`` is the import path of the Celery app.
    """
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary) / PROJECT_FOLDER
        project.copy(folder, copy, private, link=True)
        files = {path for path in copy.rglob("*") if path.is_file() and not _NOT_UTF8.search(str(path))}
        # The package was built without these files, so they need not stop the build.
        with_password = {
            path for path in files if project.has_password(f"/{path.relative_to(copy)}", path.read_bytes)
        }
        files -= with_password
        root = plain_folder.import_root(copy, re.split("[.:]", app)[0])
        original = shutil.move(wheel, Path(temporary) / wheel.name)
        with zipfile.ZipFile(original) as source, zipfile.ZipFile(wheel, "w") as archive:
            places = [root, copy, copy / "src"]
            roots = _roots(source, places)
            moved = _movable(source, roots, places)
            built = _place_built_files(source, archive, roots, moved, Path(temporary))
            installed = {
                path.parent: Path(name).parent
                for path, name in built.items()
                if path.name == "__init__.py" and name.partition("/")[0] not in moved
            }
            sizes = Counter[str]()
            for path in sorted(files - built.keys()):
                names = [path.relative_to(temporary)]
                if package := next((parent for parent in path.parents if parent in installed), None):
                    names.append(installed[package] / path.relative_to(package))
                with project.reading(folder / path.relative_to(copy)):
                    content = path.read_bytes()
                for name in names:
                    write(archive, name, content, is_executable=bool(path.stat().st_mode & 0o111))
                    sizes[path.relative_to(copy).parts[0]] += len(content)
            search_path = dict.fromkeys([root, copy, *(roots[top] for top in moved)])
            lines = "".join(f"{place.relative_to(temporary)}\n" for place in search_path)
            write(archive, f"{PROJECT_FOLDER}.pth", lines.encode())
            _write_listings(archive, moved)
    made = {place for path in built for place in (path, *path.parents)}
    omitted = [name for name in plain_folder.left_out(folder, private) if copy / name not in made]
    passwords = sorted(str(path.relative_to(copy)) for path in with_password - made)
    return (
        *project.omission(omitted),
        *project.omission(passwords, "a URL there has a password"),
        *_size_warning(sizes),
    )


def _roots(source: zipfile.ZipFile, roots: list[Path]) -> dict[str, Path]:
    """Return, for each top-level name in the wheel ``source``, the first of ``roots`` that has it."""
    found: dict[str, Path] = {}
    for name in source.namelist():
        top, slash, _ = name.partition("/")
        exists = Path.is_dir if slash else Path.is_file  # a script may have the name of a package
        if top not in found and (root := next((root for root in roots if exists(root / top)), None)):
            found[top] = root
    return found


def _movable(source: zipfile.ZipFile, roots: dict[str, Path], places: list[Path]) -> set[str]:
    """Return the wheel's top-level packages and modules that work as well from their ``roots``.

    Namespace packages stay, because other distributions may share them. ``places`` will be on `sys.path`.
    """
    names = [name for name in source.namelist() if not _NOT_IMPORTED.match(name)]
    # A package may need what the build put beside it, such as shared libraries.
    if len({roots.get(name.partition("/")[0]) for name in names}) > 1:
        return set()
    tops = {name.partition("/")[0] for name in names if re.fullmatch(r"\w+(/__init__)?\.py", name)}
    # A script `shop.py` could hide the package `shop`, and the reverse.
    rivals = {top: top.removesuffix(".py") if top.endswith(".py") else f"{top}.py" for top in tops}
    return {top for top in tops & roots.keys() if not any((place / rivals[top]).exists() for place in places)}


def _place_built_files(
    source: zipfile.ZipFile, archive: zipfile.ZipFile, roots: dict[str, Path], moved: set[str], base: Path
) -> dict[Path, str]:
    """Write the wheel's files to their ``roots`` below ``base``, and unless ``moved``, to site-packages.

    Return each file's name in ``source`` by its place in the project.
    """
    built = {}
    for member in source.infolist():
        name, top = member.filename, member.filename.partition("/")[0]
        if member.is_dir() or re.fullmatch(r"[^/]+\.dist-info/RECORD", name):
            continue
        names = [] if top in moved else [name]
        if top in roots:
            built[roots[top] / name] = name
            names.append(str((roots[top] / name).relative_to(base)))
        is_executable = bool(member.external_attr >> 16 & 0o111)
        for target in names:
            write(archive, target, source.read(member), is_executable=is_executable)
    return built


def _write_listings(archive: zipfile.ZipFile, moved: set[str]) -> None:
    """Add the wheel's lists of its files and of its importable names, including the ``moved`` ones."""
    names = archive.namelist()
    info = next(name for name in names if re.fullmatch(r"[^/]+\.dist-info/METADATA", name)).partition("/")[0]
    # Without this file, `importlib.metadata` would infer the names from the files' places.
    if (top_level := f"{info}/top_level.txt") not in names:
        tops = {name.partition("/")[0].removesuffix(".py") for name in (*names, *moved)}
        write(archive, top_level, "".join(f"{top}\n" for top in sorted(tops) if top.isidentifier()).encode())
    record = io.StringIO()
    rows = ((name, "", "") for name in (*archive.namelist(), f"{info}/RECORD"))
    csv.writer(record, lineterminator="\n").writerows(rows)
    write(archive, f"{info}/RECORD", record.getvalue().encode())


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
