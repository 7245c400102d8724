"""Hold a release to the hashes in the app's lock file and in its `--hash` lines.

`uv pip compile` ignores them, so they are applied when the files are chosen. A package needs no hash if
clusterkit or the inventory adds it, or if it is a local project or a git commit, which have none.
"""

import email
import re
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final
lazy from collections.abc import Iterable, Mapping

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.ops.build import requirements, wheels
from clusterkit.ops.common.errors import ReleaseError
lazy from clusterkit.ops.build.app_inputs import App
lazy from clusterkit.ops.build.requirements import Line
lazy from clusterkit.ops.build.wheels import IndexFile, Target

#: A line of uv's output for a file from an index or a URL.
_DOWNLOADED: Final = re.compile(r"([\w.-]+)(?:==| @ https?:).*")


class Hashes:
    """The hashes that ``app`` lists. ``exported`` is its lock file, in the format of a requirements file."""

    def __init__(self, app: App, exported: str) -> None:
        locked = []
        if exported:
            with wheels.requirements_file([exported]) as name:
                locked = requirements.read(Path(name))
        self._listed: list[tuple[Line, str]] = [(line, str(app.lock)) for line in locked if line.hashes]
        # A lock file has no hash for a package whose index gives none.
        unhashed = [line for line in locked if not line.hashes]
        for file, lines in app.lines.items():
            listed = [(line, str(file)) for line in lines if line.hashes]
            self._listed += listed
            if not listed:  # as for pip, one hash in a file makes them mandatory there
                unhashed += [line for line in lines if not line.is_constraint]
        self._unhashed = unhashed

    def __bool__(self) -> bool:
        return bool(self._listed)

    def of(self, resolved: str) -> Listed:
        """Return the hashes for a line of uv's output: ``name==version``, a path or a URL."""
        matches = [(line, source) for line, source in self._listed if _is_for(line, resolved)]
        digests = {digest for line, _ in matches for digest in line.hashes}
        return Listed(frozenset(digests), " or ".join(dict.fromkeys(source for _, source in matches)))

    def check_unlisted(
        self, fetched: Iterable[str], added: Iterable[str], files: Iterable[Path], target: Target
    ) -> None:
        """Raise `ReleaseError` for ``fetched`` lines without a hash, unless the ``added`` packages need them.

        ``files`` are the release's wheels. Their own metadata decides, because uv may have read that of a
        file that is not listed.
        """
        if not self:
            return
        roots = [*map(Requirement, added), *(line.requirement for line in self._unhashed if line.requirement)]
        needed = _needed(roots, files, target)
        unlisted = [
            match[0].partition(" @ ")[0]
            for match in filter(None, map(_DOWNLOADED.fullmatch, fetched))
            if not (self.of(match[0]).hashes or match[1] in needed)
            if not any(line.location and _is_for(line, match[0]) for line in self._unhashed)
        ]
        if unlisted:
            sources = " or ".join(dict.fromkeys(source for _, source in self._listed))
            raise ReleaseError(
                f"the app needs {', '.join(unlisted)}, but {sources} has no hash for that",
                next_step="lock the dependencies again, for Linux and the hosts' Python (pip-compile needs"
                " --allow-unsafe for setuptools). To install a package without a hash, list it in app_source",
            )


@dataclass(frozen=True)
class Listed:
    """The ``hashes`` of one package, each as ``algorithm:digest``, and the ``source`` that lists them."""

    hashes: frozenset[str]
    source: str

    def allows(self, sha256: str) -> bool:
        """Return whether a file with this digest may be used. Without hashes, any file may."""
        return not self.hashes or f"sha256:{sha256}" in self.hashes

    def choose(self, package: Mapping[str, Any], target: Target) -> IndexFile | None:
        """Return the best listed file in a ``pylock.toml`` table, or None if only a download can tell.

        Raises:
            ReleaseError: the index has only other files for ``target``.
        """
        offered = wheels.index_files(package)
        best = wheels.best_file([file for file in offered if self.allows(file.sha256)], target)
        is_comparable = all(file.sha256 for file in offered) and all(
            digest.startswith("sha256:") for digest in self.hashes
        )
        if not best and is_comparable and (other := wheels.best_file(offered, target)):
            raise ReleaseError(
                f"the index's files of {package['name']} {package['version']} do not have the hashes in"
                f" {self.source}: {other.name} has sha256:{other.sha256}",
                next_step="check which index the package should come from, or lock it again",
            )
        return best


def _is_for(line: Line, resolved: str) -> bool:
    name, is_pin, version = resolved.partition("==")
    if not is_pin or "/" in resolved:
        file = PurePosixPath(requirements.location(resolved)).name
        return bool(line.location) and PurePosixPath(line.location).name == file
    if line.location or not line.requirement or canonicalize_name(line.requirement.name) != name:
        return False
    return line.requirement.specifier.contains(version, prereleases=True)


def _needed(roots: list[Requirement], files: Iterable[Path], target: Target) -> set[str]:
    """Return the names of the wheels among ``files`` that are in ``roots``, or that those require."""
    by_name = {wheels.name_of(file): file for file in files}
    seen: set[tuple[str, str]] = set()
    for root in roots:  # dependencies are appended during the loop
        name = canonicalize_name(root.name)
        for extra in ("", *root.extras):
            if name in by_name and (name, extra) not in seen:
                seen.add((name, extra))
                fields = email.message_from_string(wheels.metadata(by_name[name]))
                needs = map(Requirement, fields.get_all("Requires-Dist", ()))
                environment = target.markers | {"extra": extra, "python_full_version": target.full_version}
                roots += [need for need in needs if not need.marker or need.marker.evaluate(environment)]
    return {name for name, _ in seen}
