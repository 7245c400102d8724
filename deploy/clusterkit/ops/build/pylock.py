"""Convert a `pylock.toml` (PEP 751), which no single tool owns, to a requirements file with hashes."""

import re
lazy from collections.abc import Sequence
lazy from pathlib import Path

from packaging.utils import canonicalize_name
lazy from packaging.pylock import Package, Pylock, PylockValidationError

from clusterkit.ops.build.plain_folder import pyproject
from clusterkit.ops.common.errors import ReleaseError
lazy from clusterkit.ops.build.wheels import Target


def is_named(name: str) -> bool:
    """Return whether ``name`` is that of a standard lock file, such as `pylock.production.toml`."""
    return bool(re.fullmatch(r"pylock(\.[^.]+)?\.toml", name))


def export(path: Path, target: Target, extras: Sequence[str], groups: Sequence[str]) -> str:
    """Return the packages that the file ``path`` locks for ``target``, its default groups and ``groups``.

    Raises:
        ReleaseError: the file is invalid, or is for another Python.
    """
    try:
        lock = Pylock.from_dict(pyproject(path.parent, path.name))
    except PylockValidationError as error:
        raise ReleaseError(f"{path} is invalid: {error}", next_step="lock the app again") from None
    environment: dict[str, str | frozenset[str]] = {
        **target.markers,
        "python_full_version": target.full_version,
        "extras": frozenset(map(canonicalize_name, extras)),
        "dependency_groups": frozenset(map(canonicalize_name, [*(lock.default_groups or ()), *groups])),
    }
    if lock.environments and not any(
        marker.evaluate(environment, "lock_file") for marker in lock.environments
    ):
        raise ReleaseError(
            f"{path} is not for Python {target.python} on Linux ({target.machine})",
            next_step="lock the app again, for that platform too",
        )
    packages = [
        package
        for package in lock.packages
        if not package.marker or package.marker.evaluate(environment, "lock_file")
    ]
    # The file does not say that only this index has a package. As for the other tools, its hashes decide.
    indexes = dict.fromkeys(package.index for package in packages if package.index)
    options = [f"--extra-index-url {index}" for index in indexes]
    return "\n".join([*options, *(_requirement(package, path.parent) for package in packages), ""])


def _requirement(package: Package, folder: Path) -> str:
    if directory := package.directory:
        place = (folder / directory.path / (directory.subdirectory or "")).resolve()
        return "" if place == folder.resolve() else f"{package.name} @ {place.as_uri()}"  # "" is the app
    if source := package.vcs or package.archive:
        url = source.url or (folder / str(source.path)).resolve().as_uri()
        if package.vcs:
            url = f"{package.vcs.type}+{url}@{package.vcs.commit_id}"
        line = f"{package.name} @ {url}" + (
            f"#subdirectory={source.subdirectory}" if source.subdirectory else ""
        )
    else:
        line = f"{package.name}=={package.version}" if package.version else package.name
    files = filter(None, [*(package.wheels or ()), package.sdist, package.archive])
    hashes = [
        f"--hash={algorithm}:{digest}"
        for file in files
        for algorithm, digest in file.hashes.items()
        if algorithm in {"sha256", "sha384", "sha512"}  # pip accepts no others
    ]
    return " ".join([line, *hashes])
