"""Read what a build keeps from the deployed release, so that every clone builds the same one.

Only the versions come from the hosts; the wheels come from the package index. A host could be compromised,
and must not be able to add code to a new release. The exception is a wheel compiled from source, which
differs with each compilation. It is reused if the archive has the signature of the cluster's vault.
"""

import contextlib
import hashlib
from dataclasses import dataclass, field
from functools import partial
from typing import Final
lazy from collections.abc import Callable, Collection, Mapping
lazy from pathlib import Path

from clusterkit.ops.build.resolver import pins
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import archives, layer, shared
from clusterkit.ops.state.sharing.host_link import LinkError
lazy from clusterkit.ops.build.wheels import Target
lazy from clusterkit.ops.inventory.model import Cluster

#: The members of an archive with its versions, and with "HASH-PLATFORM WHEEL" for each source distribution.
VERSIONS: Final = "requirements.txt"
COMPILED: Final = "compiled.txt"


@dataclass(frozen=True)
class Archive:
    """The deployed release for one platform. The digests are those of `archives.IDENTITY`, or empty."""

    app: str = ""
    dependencies: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)
    compiled: Callable[[str, Path], Path | None] = lambda _sdist, _folder: None
    """Gets a source distribution, as in `COMPILED`, and a folder. Writes its wheel there, if it has one."""


@dataclass(frozen=True)
class Deployed:
    """The release that has last reached all hosts, by platform. ``remarks`` say what could not be read."""

    id: str = ""
    platforms: Mapping[Target, Archive] = field(default_factory=dict)
    remarks: tuple[str, ...] = ()

    @property
    def digest(self) -> str:
        """A digest of the dependencies, for cache entries."""
        parts = [
            (target, each.dependencies, each.versions) for target, each in sorted(self.platforms.items())
        ]
        return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]

    def on(self, target: Target) -> Archive:
        """Return the archive for ``target``. A new platform gets the versions of another one."""
        other = self.platforms[min(self.platforms)] if self.platforms else Archive()
        return self.platforms.get(target) or Archive(versions=other.versions)

    def has(self, dependencies: Mapping[Target, str]) -> bool:
        """Return whether these digests of ``dependencies`` are the deployed ones on every common platform."""
        common = self.platforms.keys() & dependencies.keys()
        return all(self.platforms[target].dependencies == dependencies[target] for target in common)


def read(cluster: Cluster, targets_of: Callable[[str], Collection[Target]]) -> Deployed:
    """Return the cluster's current release. ``targets_of`` returns the platforms of a release's id."""
    current = Record.load(cluster).current
    if not current:
        return Deployed()
    platforms, remarks = {}, []
    for target in targets_of(current.id):
        name = f"{current.id}-{target}.tar"
        local = cluster.state_dir / "builds" / name
        try:
            platforms[target] = _describe(shared.stored(cluster, name) or archives.Local(local))
        except (LinkError, ValueError, *layer.UNREADABLE) as error:
            with contextlib.suppress(*layer.UNREADABLE):
                platforms[target] = _describe(archives.Local(local))
            if target not in platforms:
                remarks.append(
                    f"cannot read release {current.id}, so unpinned dependencies may get other"
                    f" versions: {error}"
                )
    return Deployed(current.id, platforms, tuple(remarks))


def _describe(archive: archives.Local | archives.Stored) -> Archive:
    app, _, dependencies = archive.read(archives.IDENTITY).decode().partition(" ")
    words = archive.read(COMPILED).decode().split()
    compiled = dict(zip(words[::2], words[1::2], strict=True))
    wheels = compiled if compiled and archive.is_trusted() else {}
    versions = pins(archive.read(VERSIONS).decode().split())
    return Archive(app, dependencies, versions, partial(_compiled, archive, wheels))


def _compiled(
    archive: archives.Local | archives.Stored, wheels: Mapping[str, str], sdist: str, folder: Path
) -> Path | None:
    if sdist in wheels:
        with contextlib.suppress(LinkError, FileNotFoundError):  # the build compiles it instead
            content = archive.read(wheels[sdist])
            (folder / wheels[sdist]).write_bytes(content)
            return folder / wheels[sdist]
    return None
