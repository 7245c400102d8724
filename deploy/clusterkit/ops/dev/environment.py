"""Find the project's own Python environment, and supply what it lacks without changing it.

The runtime library and the missing packages are in folders of their own, which go on `PYTHONPATH`. Installing
them into the environment would not last, because `uv sync` removes whatever the lock file does not list.
"""

import contextlib
import hashlib
import json
import os
import re
import sys
import tomllib
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit
lazy from collections.abc import Callable, Iterable, Iterator

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit import runtime
from clusterkit.ops.build import plain_folder, tools
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ReleaseError
lazy from clusterkit.ops.build import wheels
lazy from clusterkit.ops.inventory.model import Cluster

#: The runtime library needs Python 3.11 or later.
_SITE_PACKAGES: Final = re.compile(r"python3\.(1[1-9]|[2-9]\d)t?")


def _candidates(folder: Path) -> Iterator[Path]:
    """Yield the active environment, any `.venv` and `venv` of ``folder`` or its workspace, and Poetry's."""
    active = os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")
    nearby = (plain_folder.find_upwards(folder, [name]) for name in (".venv", "venv"))
    yield from (Path(prefix) for prefix in (active, *nearby) if prefix)
    if plain_folder.find_upwards(folder, ["poetry.lock"]):
        with contextlib.suppress(ReleaseError):  # Poetry is missing, or has no environment
            yield Path(tools.run(["poetry", "env", "info", "--path"], "asking Poetry", folder).strip())


def of_project(cluster: Cluster, folder: Path) -> Path | None:
    """Return the first environment that can run a worker of the project in ``folder``, if any."""
    # This command's environment has Celery even if it lacks the app's packages.
    is_shared = (
        Path(sys.prefix).is_relative_to(cluster.root)
        if resources.INSTALLED
        else folder == resources.KIT / "tasks"
    )
    for prefix in _candidates(folder):
        if "celery" in _installed(prefix) and (is_shared or not prefix.samefile(sys.prefix)):
            return prefix
    return None


def _site_packages(prefix: Path) -> list[Path]:
    folders = prefix.glob("lib/python*/site-packages")
    return sorted(folder for folder in folders if _SITE_PACKAGES.fullmatch(folder.parent.name))


def _installed(prefix: Path) -> dict[str, str]:
    """Return the version of each package in the environment ``prefix``, by normalized name."""
    folders = (path for packages in _site_packages(prefix) for path in packages.glob("*-*.dist-info"))
    return {canonicalize_name(name): version for name, version in (x.stem.split("-", 1) for x in folders)}


def editable_folders(prefix: Path, root: Path) -> list[Path]:
    """Return the projects below ``root`` that ``prefix`` imports from source, such as a workspace's."""
    files = (file for each in _site_packages(prefix) for file in each.glob("*.dist-info/direct_url.json"))
    origins = [json.loads(file.read_bytes()) for file in files if "clusterkit" not in file.parent.name]
    urls = (origin["url"] for origin in origins if origin.get("dir_info", {}).get("editable"))
    return sorted(path for url in urls if (path := Path(unquote(urlsplit(url).path))).is_relative_to(root))


def additions(
    cluster: Cluster, prefix: Path, extras: Iterable[str], report: Callable[[str], None]
) -> list[Path]:
    """Return the folders that add the runtime library and its ``extras`` to the environment ``prefix``.

    Missing packages are downloaded once, in the versions that a release prefers.

    Raises:
        ReleaseError: a package cannot be downloaded.
    """
    library = Path(runtime.__file__).parent
    # The library's parent may be a site-packages folder, whose other packages would hide the project's.
    link = cluster.state_dir / "dev" / "library" / "clusterkit" / "runtime"
    if link.resolve() != library.resolve():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(library)
    installed = _installed(prefix)
    missing = {
        canonicalize_name(wanted.name): str(wanted)
        for wanted in _requirements(extras)
        if not (version := installed.get(canonicalize_name(wanted.name)))
        or not wanted.specifier.contains(version, prereleases=True)
    }
    if not missing:
        return [link.parents[1]]
    lock = resources.KIT / "requirements" / ("traces.txt" if cluster.traces else "worker.txt")
    present = sorted(installed.keys() - missing.keys())

    def install(target: Path) -> None:
        report(f"fetching {', '.join(missing)}, which {prefix} lacks; that environment stays as it is")
        command = ["uv", "pip", "install", "--python", str(prefix / "bin/python"), "--target", str(target)]
        with wheels.requirements_file(present) as excluded:
            command += ["--constraints", str(lock), "--excludes", excluded, *missing.values()]
            # Outside the project, whose settings of uv are meant for its own dependencies.
            tools.run(command, f"fetching {', '.join(missing)}", folder=Path("/"))

    key = repr((_site_packages(prefix), sorted(missing.values()), present, lock.read_bytes()))
    folder = cluster.root / ".cluster" / "wheels" / f"dev-{hashlib.sha256(key.encode()).hexdigest()[:12]}"
    return [link.parents[1], folder if folder.exists() else wheels.cached_folder(folder, install)]


def _requirements(extras: Iterable[str]) -> list[Requirement]:
    text = (resources.KIT / "deploy/clusterkit/runtime/pyproject.toml").read_text(encoding="utf-8")
    project = tomllib.loads(text)["project"]
    optional = (line for extra in extras for line in project["optional-dependencies"][extra])
    return [Requirement(line) for line in (*project["dependencies"], *optional)]
