"""Write a Compose project to a folder. `clusterkit compose up` and `export` both use these files."""

import contextlib
import hashlib
import json
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Mapping

import jinja2

from clusterkit.ops.build.project import EXPORT_RECORD
from clusterkit.ops.common import durable, resources
from clusterkit.ops.compose import images, plan
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.build.images import ComposeRelease
lazy from clusterkit.ops.compose.plan import Project, Service

#: The subfolder with passwords. Containers run as other users, so its files are world-readable, but the
#: subfolder itself has mode 0700. Containers mount its directories, and so see a replaced file at once.
SECRETS: Final = "secrets"
_WHEELS: Final = "images/worker/wheels"
_GITIGNORE: Final = f"""\
# Passwords, and the app's variables
/{SECRETS}/
# The built app and its dependencies
/{_WHEELS}/
"""
_UNQUOTABLE: Final = frozenset("'\\\n")


@dataclass(frozen=True)
class Edits:
    """The files that the user has edited since they were written, as paths relative to the folder."""

    kept: list[str]
    """Those of which there is no new version."""
    conflicts: list[str]


def contents(
    project: Project, planned: list[Service], sources: images.Sources, tags: Mapping[str, str]
) -> dict[str, bytes]:
    """Return the project's files by relative path. ``tags`` names the images, if they are already built.

    Raises:
        BadInputError: a variable has a character that Compose cannot read.
    """
    kit = resources.KIT / "compose"
    writable = {path: _mount_source(project, path) for path in images.writable(project.cluster)}
    template = jinja2.Template(
        (kit / "compose.yaml.j2").read_text(encoding="utf-8"),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
    )
    texts = {
        ".gitignore": _GITIGNORE,
        "services.yaml": (kit / "services.yaml").read_text(encoding="utf-8"),
        "compose.yaml": template.render(
            cluster=project.cluster,
            exported=project.exported,
            images=images.CONTEXTS,
            arguments=sources.arguments,
            tags=tags,
            stop_timeouts={service.name: service.stop_timeout for service in planned},
            writable=writable,
            volumes=[*project.services, *(writable.values() if project.exported else ())],
        ),
    }
    for service in planned:
        texts[f"{SECRETS}/{service.name}.env"] = _env_file(service.environment)
        texts |= {f"{SECRETS}/{service.name}/{name}": text for name, text in service.files.items()}
    files = {name: text.encode() for name, text in texts.items()}
    return files | {f"images/{name}": content for name, content in sources.files.items()}


def _mount_source(project: Project, path: str) -> str:
    """Return what backs the `writable` directory ``path``: a volume, or a folder in the state directory."""
    if project.exported:
        return "writable" + re.sub(r"[^\w.-]", "_", path, flags=re.ASCII)
    return f"../data{path}"


def _env_file(values: dict[str, str]) -> str:
    for name, value in values.items():
        if set(value) & _UNQUOTABLE:
            raise BadInputError(
                f"{name}: {value!r} cannot be passed to Compose: remove its quotes, backslashes and newlines"
            )
    return "".join(f"{name}='{value}'\n" for name, value in values.items())


def write_own(project: Project, files: Mapping[str, bytes], debian: str) -> list[str]:
    """Write the project of `compose up` to the state directory. Return the edited files that it replaced."""
    edited = edits(project.folder, files)
    write(project.folder, files, debian)
    for path in images.writable(project.cluster):
        shared = (project.folder / _mount_source(project, path)).resolve()
        shared.mkdir(parents=True, exist_ok=True)
        shared.chmod(0o777)
    variables = {
        plan.FILES_VARIABLE: ":".join(map(str, [project.folder / "compose.yaml", *project.variants])),
        "COMPOSE_PROJECT_NAME": project.name,
    }
    durable.write(project.environment_file, _env_file(variables).encode())
    return [*edited.kept, *edited.conflicts]


def edits(folder: Path, files: Mapping[str, bytes]) -> Edits:
    """Return the files in ``folder`` whose edits would be lost by writing ``files``."""
    written = _digests(folder)
    found = Edits([], [])
    for name in sorted({*written, *files}):
        new = _digest(files[name]) if name in files else None
        if (folder / name).exists() and _digest((folder / name).read_bytes()) not in {new, written.get(name)}:
            (found.kept if new == written.get(name) else found.conflicts).append(name)
    return found


def write(folder: Path, files: Mapping[str, bytes], debian: str, keep: list[str] | None = None) -> None:
    """Write ``files`` except those in ``keep``, delete those that are obsolete, and record their digests."""
    for name in (EXPORT_RECORD, f"{SECRETS}/{EXPORT_RECORD}", *files):
        if name not in (keep or ()) and not _is_inside(folder, name):
            raise BadInputError(f"{folder / name} leads through a symbolic link", next_step="remove the link")
    obsolete = _digests(folder).keys() - files.keys()
    durable.make_directory(folder / SECRETS, 0o700)
    (folder / SECRETS).chmod(0o700)
    (folder / EXPORT_RECORD).touch()  # even an interrupted export must stay out of the app's releases
    images.write_files(folder, {name: files[name] for name in files if name not in (keep or ())})
    for name in obsolete:
        (folder / name).unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # the directory is not empty
            os.removedirs((folder / name).parent)
    # The digests of files that Git ignores must not be committed either.
    private = {name for name in files if name.startswith((SECRETS, _WHEELS))}
    for place, names in ((folder, files.keys() - private), (folder / SECRETS, private)):
        record = {"debian": debian, "files": {name: _digest(files[name]) for name in sorted(names)}}
        images.write_files(place, {EXPORT_RECORD: json.dumps(record, indent=1).encode() + b"\n"})


def debian_of(folder: Path) -> ComposeRelease | None:
    """Return the Debian release of the project in ``folder``, or None if there is no project."""
    return _record(folder).get("debian")


def _digests(folder: Path) -> dict[str, str]:
    digests = _record(folder).get("files", {}) | _record(folder / SECRETS).get("files", {})
    # A record can come from Git, and `write` deletes what it lists.
    return {name: digests[name] for name in digests if _is_inside(folder, name) and (folder / name).is_file()}


def _is_inside(folder: Path, name: str) -> bool:
    """Return whether the path ``name`` leads into ``folder``, without `..` and symbolic links."""
    path = folder.resolve() / name
    return path == Path(os.path.realpath(path)) and folder.resolve() in path.parents


def _record(folder: Path) -> dict[str, Any]:
    """Return what `write` has recorded. Without a valid record, every file that differs counts as edited."""
    try:
        return dict(json.loads((folder / EXPORT_RECORD).read_bytes()))
    except FileNotFoundError, ValueError:
        return {}


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
