"""Decide from the release history what a command deploys. `choose` is a pure function.

The history is replayed into a *lineage*: the releases that were deployed and not rejected since, oldest
first. The last one is the cluster's target. A release joins the lineage when it has reached every host. A
rollback counts from its start, so that no failure leads back to the release that it is leaving.

| Newest entry | `rollback` | `up` | `release` |
| --- | --- | --- | --- |
| Complete | The release before it | The source, unless pinned | The source |
| An unfinished release | The target | The source, unless pinned | The source |
| An unfinished rollback | Resumes | Resumes | The source |

The lineage is computed instead of stored, so that it also exists for histories that older versions wrote.
"""

from dataclasses import dataclass, replace
from typing import Literal
lazy from collections.abc import Sequence

lazy from clusterkit.ops.state.records.release_entry import How, ReleaseEntry

#: `redeploy` is for commands such as `host undrain`, which must not change the release.
type Verb = Literal["up", "release", "rollback", "redeploy"]


@dataclass(frozen=True)
class Request:
    """A command, as far as it decides what is deployed.

    Attributes:
        source: The inventory's `app_source`.
        other_source: Whether `--app-source` replaces that source.
        name: The release that a rollback names.
        code_only: Whether the app's configuration comes from the inventory, although the build is stored.
    """

    verb: Verb
    source: str = ""
    other_source: bool = False
    name: str = ""
    code_only: bool = False
    unpin: bool = False


@dataclass(frozen=True)
class Target:
    """What a command deploys.

    Attributes:
        build: The ID of a stored build, or "" to build the source.
        source: Where the stored build came from.
        configuration: The name of the entry whose configuration is deployed, or "" for the inventory's.
        pinned: Whether `up` keeps this release afterwards.
        kept: The entry that all hosts already had, if the command only keeps it. No hook runs then.
        rejects: The name of the unfinished release that a rollback leaves.
    """

    how: How = "up"
    build: str = ""
    source: str = ""
    configuration: str = ""
    pinned: bool = False
    kept: ReleaseEntry | None = None
    rejects: str = ""


def choose(entries: Sequence[ReleaseEntry], request: Request) -> Target | None:
    """Return what ``request`` deploys, or None if a rollback has no destination.

    ``entries`` is the history without its withdrawn entries, oldest first.
    """
    if request.verb == "rollback":
        return _rollback(entries, request)
    if request.verb == "release":
        return Target("release", pinned=request.other_source)
    line = lineage(entries)
    if not line or request.unpin:
        return Target()
    target, pinned = line[-1], is_pinned(line[-1], request.source)
    if request.verb == "up" and not pinned:
        return Target()
    is_recorded = target.restores if pinned else not request.code_only
    configuration = target.name if is_recorded and target.configuration else ""
    if not target.complete:
        return Target("rollback", target.id, target.source, configuration, pinned=True)
    return Target("up", target.id, target.source, configuration, target.pinned, kept=target)


def _rollback(entries: Sequence[ReleaseEntry], request: Request) -> Target | None:
    line = lineage(entries)
    if not line:
        return None
    newest, restores = entries[-1], not request.code_only
    if request.name:
        destination = find(entries, request.name)
    elif newest.how == "rollback" and not newest.complete:
        destination, restores = newest, restores and newest.restores
    elif not newest.complete:
        destination = line[-1]
    elif restores:
        destination = next((entry for entry in reversed(line) if entry.name != newest.name), None)
    else:
        destination = next((entry for entry in reversed(line) if entry.id != newest.id), None)
    if destination is None:
        return None
    configuration = destination.name if restores and destination.configuration else ""
    rejects = "" if _counts(newest) or newest.name == destination.name else newest.name
    return Target("rollback", destination.id, destination.source, configuration, pinned=True, rejects=rejects)


def recorded(
    entries: Sequence[ReleaseEntry], target: Target, entry: ReleaseEntry, *, is_restored: bool
) -> ReleaseEntry | None:
    """Return the entry with which the rollout of ``target`` starts, or None if the history already has it.

    ``entry`` has the build and the configuration. ``is_restored`` means that this is not the inventory's.
    """
    kept, pinned = target.kept, target.pinned
    source = target.source or entry.source
    entry = replace(
        entry, source=source, pinned=pinned, restores=pinned and is_restored, rejects=target.rejects
    )
    line = lineage(entries)
    if target.how != "up" or not line or line[-1].id != entry.id:
        return entry
    last = line[-1]
    if (last.name, last.pinned) == (entry.name, pinned) and (kept or entries[-1].complete):
        return None
    # The build stays, so its hooks have run, and its pin must still end as `is_pinned` describes.
    return replace(entry, hooks=last.hooks, how="release" if pinned and last.how == "release" else "up")


def lineage(entries: Sequence[ReleaseEntry]) -> list[ReleaseEntry]:
    """Return the newest entry of each release that repeated rollbacks would visit, with the target last."""
    line: list[ReleaseEntry] = []
    for entry in filter(_counts, entries):
        if entry.how == "rollback":
            places = (place for place, earlier in enumerate(line) if _returns_to(entry, earlier))
            place = max(places, default=len(line))
            rejected = {entry.rejects, *(later.name for later in line[place + 1 :])}
            line = [earlier for earlier in line[:place] if not _is_rejected(earlier, entry, rejected)]
        # An entry without a configuration is the same release as any other of its build.
        line = [*(earlier for earlier in line if earlier.name not in {entry.name, entry.id}), entry]
    return line


def shortened(entries: Sequence[ReleaseEntry], count: int) -> list[ReleaseEntry]:
    """Return the newest ``count`` entries, and older ones if a rejected release would otherwise return."""
    accepted = {entry.name for entry in lineage(entries)}
    for start in range(len(entries) - count, 0, -1):
        if accepted.issuperset(entry.name for entry in lineage(entries[start:])):
            return list(entries[start:])
    return list(entries)


def rolled_back(entries: Sequence[ReleaseEntry]) -> set[str]:
    """Return the IDs of the builds that a rollback has left, and that have not been deployed since."""
    return {entry.id for entry in filter(_counts, entries)} - {entry.id for entry in lineage(entries)}


def find(entries: Sequence[ReleaseEntry], name: str) -> ReleaseEntry | None:
    """Return the newest entry with the build ID or the name ``name``. An unfinished release comes last."""
    named = [entry for entry in reversed(entries) if name in {entry.id, entry.name}]
    return next(filter(_counts, named), next(iter(named), None))


def is_pinned(entry: ReleaseEntry, source: str) -> bool:
    """Return whether `up` keeps ``entry``. The pin of `--app-source` ends if ``source`` is the same."""
    return entry.pinned and not (entry.how == "release" and entry.source == source)


def _counts(entry: ReleaseEntry) -> bool:
    return entry.complete or entry.how == "rollback"


def _returns_to(rollback: ReleaseEntry, earlier: ReleaseEntry) -> bool:
    return earlier.name == rollback.name if rollback.restores else earlier.id == rollback.id


def _is_rejected(earlier: ReleaseEntry, rollback: ReleaseEntry, names: set[str]) -> bool:
    """Return whether ``earlier`` is among ``names``, or has their code if ``rollback`` is code-only."""
    if rollback.restores or earlier.id == rollback.id:
        return earlier.name in names
    return any(name == earlier.id or name.startswith(f"{earlier.id}.") for name in names)
