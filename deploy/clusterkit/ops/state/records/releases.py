"""The release history of a cluster: which release was deployed, when and by whom.

A release is a build and the app's configuration (`configurations`). `targets` decides from the history what a
command deploys. The history is a JSON list in the state directory, newest last. Writing it requires the
cluster lock.
"""

import json
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final
lazy from collections.abc import Callable
lazy from pathlib import Path

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import omitted
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records import targets
from clusterkit.ops.state.records.release_entry import How, ReleaseEntry, Verdict
from clusterkit.ops.state.sharing import shared
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Signatures

FILE: Final = "releases.json"
_MAX_ENTRIES: Final = 100
#: Added to the end of a release's period, because clocks differ, and stopping nodes finish their tasks.
_AFTERMATH: Final = timedelta(minutes=1)


class Record:
    """The release history of one cluster, oldest first.

    ``entries`` has the complete rollouts, all rollbacks and the unfinished rollout, and
    ``withdrawn`` has all others.
    """

    def __init__(
        self, path: Path, entries: list[ReleaseEntry], on_write: Callable[[], None] = lambda: None
    ) -> None:
        self._path = path
        self._on_write = on_write
        self.entries = [entry for entry in entries if not entry.withdrawn]
        self.withdrawn = [entry for entry in entries if entry.withdrawn]
        self._before = [*self.withdrawn, *self.entries]

    @classmethod
    def load(cls, cluster: Cluster) -> Record:
        """Read the history, which is empty if the cluster was never deployed."""
        path = cluster.state_dir / FILE
        entries = json.loads(path.read_text(encoding="utf-8")) if path.exists() else []
        return cls(path, [ReleaseEntry(**entry) for entry in entries], lambda: shared.push(cluster))

    @property
    def current(self) -> ReleaseEntry | None:
        """The latest release that reached all hosts."""
        return next(reversed(self._completed()), None)

    @property
    def lineage(self) -> list[ReleaseEntry]:
        """The releases that were deployed and not rejected since, oldest first."""
        return targets.lineage(self.entries)

    @property
    def target(self) -> ReleaseEntry | None:
        """The release to keep or to return to: `current`, or the destination of a later rollback."""
        return next(reversed(self.lineage), None)

    @property
    def unfinished(self) -> ReleaseEntry | None:
        """The latest release if it reached only some hosts; otherwise None."""
        return self.entries[-1] if self.entries and not self.entries[-1].complete else None

    def tasks(self) -> dict[str, str | None]:
        """Return task name -> queue for the current release and for any partly deployed release."""
        return {
            name: queue
            for entry in (self.current, self.unfinished)
            if entry
            for name, queue in entry.tasks.items()
        }

    def pinned(self, cluster: Cluster) -> ReleaseEntry | None:
        """Return the `target` if a deployment must keep it instead of building the app, else None.

        A release is kept after a rollback, or if it was not built from the inventory's `app_source`.
        """
        target = self.target
        return target if target and targets.is_pinned(target, cluster.app_source) else None

    def find(self, name: str) -> ReleaseEntry | None:
        """Return the entry that a rollback to the build ID or `ReleaseEntry.name` would choose, or None."""
        return targets.find(self.entries, name)

    def name_of(self, entry: ReleaseEntry) -> str:
        """Return the ID of ``entry`` for a user, with the number only if its build has several of them."""
        others = (other for other in (*self.withdrawn, *self.entries) if other.id == entry.id)
        return entry.name if any(other.name != entry.name for other in others) else entry.id

    def way_to(self, entry: ReleaseEntry) -> tuple[str, ...]:
        """Return the arguments of `clusterkit` that roll back to ``entry``, or finish that rollback."""
        is_code_only = entry.how == "rollback" and not (entry.complete or entry.restores)
        return ("rollback", entry.id, "--code-only") if is_code_only else ("rollback", self.name_of(entry))

    def periods(self, release_id: str) -> tuple[tuple[datetime, datetime], ...]:
        """Return the (start, end) of each period in which a host may have run that build or entry."""
        ends = [entry.ended or entry.when for entry in self._completed()]
        found = []
        for entry in (
            each for each in (*self.withdrawn, *self.entries) if release_id in {each.id, each.name}
        ):
            own_end = entry.ended if entry.withdrawn else ""
            end = own_end or next((end for end in ends if end > (entry.ended or entry.when)), _now())
            found.append((datetime.fromisoformat(entry.when), datetime.fromisoformat(end) + _AFTERMATH))
        return tuple(found)

    def start(self, entry: ReleaseEntry) -> None:
        """Record that the rollout of ``entry`` has started."""
        self._before = [*self.withdrawn, *self.entries]
        self._write([*self._without_unfinished(), replace(entry, complete=False)])

    def judge(
        self, verdict: Verdict, regression: str = "", blamed: str = "", *, as_sender: bool = False
    ) -> None:
        """Note the canary check's result on the started rollout. The next change writes it."""
        self.entries[-1] = replace(
            self.entries[-1], verdict=verdict, regression=regression, blamed=blamed, as_sender=as_sender
        )

    def stops(self) -> list[ReleaseEntry]:
        """Return the rollouts stopped since new code last reached all hosts. Going back is no fix."""
        steps = pairwise(self._completed())
        since = max(
            (new.when for old, new in steps if new.id != old.id and new.how != "rollback"), default=""
        )
        entries = (*self.withdrawn, *self.entries)
        return [entry for entry in entries if entry.verdict == "stopped" and entry.when >= since]

    def refuse_stopped(self, cluster: Cluster, release_id: str) -> None:
        """Raise `ReleaseError` if the release was stopped, and has not reached all hosts since."""
        own = [release for release in (*self.withdrawn, *self.entries) if release.id == release_id]
        deployed = max((release.when for release in own if release.complete), default="")
        if stopped := [
            release for release in own if release.verdict == "stopped" and release.when > deployed
        ]:
            raise ReleaseError(
                f"nothing was changed: release {release_id} was stopped by the canary check at"
                f" {stopped[-1].when}: {stopped[-1].regression}",
                next_step="fix the app or revert the change; if the cause was outside the app, run"
                f" {cluster.command('release', '--allow-stopped')} to compare the release again",
            )

    def complete(self) -> None:
        """Record that the started rollout has reached every host."""
        self._write([*self.entries[:-1], replace(self.entries[-1], complete=True, ended=_now())])

    def fail(self) -> None:
        """Record that the started rollout has failed, and left some hosts on its release."""
        self._write([*self.entries[:-1], replace(self.entries[-1], failed=True)])

    def is_new(self, release_id: str) -> bool:
        """Return whether no rollout of this release has ever reached all hosts."""
        return all(entry.id != release_id for entry in self._completed())

    def undoes(self, release_id: str) -> bool:
        """Return whether deploying ``release_id`` returns from an unfinished release to the current one."""
        return bool(self.current and self.unfinished and self.current.id == release_id)

    def needs_hooks(self, release_id: str, hooks: list[str]) -> bool:
        """Return whether deploying ``release_id`` must run ``hooks``, the pre- and post-release commands.

        They are skipped only if ``release_id`` is the current release and the same commands succeeded for it.
        """
        return not self.current or (self.current.id, self.current.hooks) != (release_id, hooks)

    def record_hooks(self, hooks: list[str]) -> None:
        """Record that ``hooks`` succeeded for the latest release."""
        self._write([*self.entries[:-1], replace(self.entries[-1], hooks=hooks)])

    def restore(self) -> None:
        """Write the in-memory history to disk, discarding changes that other code has made to the file."""
        self._write(self.entries)

    def abandon(self, *, failed: bool = True) -> None:
        """Undo `start` for a failed or interrupted rollout that no host kept. It remains in ``withdrawn``."""
        undone = replace(self.entries[-1], failed=failed, withdrawn=True, ended=_now())
        self.withdrawn = []  # `_before` includes them
        self._write([*self._before, undone])

    def deployed(self, release_id: str, how: How, source: str, tasks: dict[str, str | None]) -> None:
        """Record that all hosts run release ``release_id``.

        After a rollback, `cluster up` stops rebuilding the app from source. This call makes it rebuild again.
        """
        if not self.runs(release_id):
            self._write([*self._without_unfinished(), new_entry(release_id, how, source, tasks)])

    def runs(self, release_id: str) -> bool:
        """Return whether all hosts already run ``release_id``, and it is not pinned."""
        known = self.current if not self.unfinished else None
        return bool(known and (known.id, known.pinned) == (release_id, False))

    def reach_target(self) -> None:
        """Record that all hosts run the `target`: withdraw an unfinished release, and complete a rollback."""
        if self.unfinished:
            self._write(self._without_unfinished(ended=_now()))
        if self.unfinished:
            self.complete()

    def update_tasks(
        self, tasks: dict[str, str | None], signatures: Signatures | None, findings: list[str] | None = None
    ) -> None:
        """Replace the tasks, the signatures and, if they are given, the findings of the newest entry."""
        for last in self.entries[-1:]:
            marks = last.findings if findings is None else findings
            if (updated := replace(last, tasks=tasks, signatures=signatures, findings=marks)) != last:
                self._write([*self.entries[:-1], updated])

    def _completed(self) -> list[ReleaseEntry]:
        return [entry for entry in self.entries if entry.complete]

    def _without_unfinished(self, ended: str = "") -> list[ReleaseEntry]:
        return [
            entry
            if entry.complete or entry.how == "rollback"
            else replace(entry, withdrawn=True, ended=ended)
            for entry in self.entries
        ]

    def _write(self, entries: list[ReleaseEntry]) -> None:
        """Replace ``self.entries`` with ``entries``, except that withdrawn ones join ``self.withdrawn``."""
        self.entries = targets.shortened([entry for entry in entries if not entry.withdrawn], _MAX_ENTRIES)
        withdrawn = [*self.withdrawn, *(entry for entry in entries if entry.withdrawn)]
        stopped = [entry for entry in withdrawn[:-_MAX_ENTRIES] if entry.verdict == "stopped"]
        self.withdrawn = [*stopped, *withdrawn[-_MAX_ENTRIES:]]
        history = [asdict(entry) for entry in (*self.withdrawn, *self.entries)]
        write_private(self._path, json.dumps(history, indent=1).encode())
        self._on_write()


def new_entry(
    release_id: str, how: How, source: str, tasks: dict[str, str | None], *, pinned: bool = False
) -> ReleaseEntry:
    """Return an entry stamped with the current time and user."""
    return ReleaseEntry(release_id, how, _now(), audit.person(), source, tasks, pinned)


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def tasks_of_clients(cluster: Cluster) -> dict[str, str | None]:
    """Return task name -> queue for the tasks that clients may send."""
    routing = omitted.deployed(cluster.state_dir)
    return routing.tasks if routing else {}
