"""Refuse a release that can break a waiting call (docs/howto/release.md#change-tasks-between-releases).

A release needs evidence that no such call is waiting. A rollback is refused only on evidence that one is,
because it is the way out of an incident, and broken calls are kept. Task queues and delay queues are only
counted: reading a message counts towards its delivery limit, and republishing it would reorder the queue or
restart its delay.
"""

from dataclasses import dataclass
from typing import Final
lazy from collections import Counter
lazy from collections.abc import Collection, Iterable, Sequence

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.release.checks import review, signatures
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues import waiting
lazy from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.runtime.contract.calls import Call
lazy from clusterkit.runtime.contract.manifest import Signatures
lazy from clusterkit.runtime.release.checks.signatures import Change

_CHANGES: Final = "these changes can break calls that were sent for the running release:"
_OUTCOME: Final = (
    "a call that no longer fits fails or is dead-lettered, and one with shifted arguments may run with them"
)


@dataclass(frozen=True)
class Interface:
    """The task names and the signatures of a release. ``signatures`` is None if none were recorded."""

    tasks: Collection[str]
    signatures: Signatures | None = None


def running(record: Record) -> list[Interface]:
    """Return the interfaces of the current release, and of any release that reached only some hosts."""
    return [
        Interface(release.tasks, release.signatures)
        for release in (record.current, record.unfinished)
        if release
    ]


def check(
    cluster: Cluster, old: Sequence[Interface], new: Interface, *, accept: bool, is_back: bool = False
) -> list[str]:
    """Check that ``new`` can run the calls of the ``old`` releases. Return warnings.

    ``accept`` turns every refusal into a warning. ``is_back`` marks the return to an earlier release, which
    is refused only for a call that was seen.

    Raises:
        ReleaseError: names each change, and where its calls may be waiting.
    """
    notes: list[str] = []
    compared = [
        release for release in old if review.required_tasks(release.tasks) and (is_back or release != new)
    ]
    if not all(release.signatures and new.signatures for release in compared):
        notes.append("the tasks' parameters were not compared, because one release did not record them")
    for release in old:
        notes += signatures.newly_named(release.signatures, new.signatures)
    found = [
        signatures.changes(release.tasks, release.signatures, new.tasks, new.signatures) for release in old
    ]
    changes = list(dict.fromkeys(change for some in found for change in some))
    if not changes:
        return notes
    lines = [line for change in changes for line in change.lines(advice=not (accept or is_back))]
    described = _section(_CHANGES, lines)
    if accept:
        return [*notes, f"{described}\n--allow-missing accepts them: {_OUTCOME}"]
    if is_back:
        return [*notes, _check_way_back(cluster, changes, described)]
    # An idle cluster is no excuse for a missing task, which also reveals a wrong `celery_app`.
    if all(change.new for change in changes):
        if not (places := _may_wait(cluster, old, changes)):
            return [*notes, f"{described}\nno such call is waiting; update any client that still sends one"]
        described += "\n" + _section("such calls may be waiting:", places)
    raise ReleaseError(
        f"nothing was changed: {described}",
        next_step=f"make each change in two releases ({signatures.GUIDE}). Once no such call is sent or"
        f" waiting, pass --allow-missing: {_OUTCOME}",
    )


def stranded(cluster: Cluster, withdrawn: Interface, current: Interface) -> str:
    """Return a warning about the calls that only the ``withdrawn`` release can run, or "" if it has none."""
    changes = signatures.changes(withdrawn.tasks, withdrawn.signatures, current.tasks, current.signatures)
    if not changes:
        return ""
    return _section(
        "It may have sent calls that the old release cannot run. They are deferred, and fail after"
        f" {cluster.unknown_task_timeout} s unless you release a fix;"
        f" {cluster.command('status')} names them:",
        (line for change in changes for line in change.lines(advice=False)),
    )


def _may_wait(cluster: Cluster, old: Sequence[Interface], changes: Sequence[Change]) -> list[str]:
    """Describe the places in which a call that ``changes`` break may be, now or during the rollout."""
    found = [
        f"the running schedule's entry {name!r} sends one until the workers have switched"
        for release in old
        for name, call in signatures.scheduled(release.signatures).items()
        if any(change.breaks(call) for change in changes)
    ]
    try:
        found += waiting.unread(cluster, confirm=not found)
        for queue, where in ((FAILED, "the failed tasks"), (DEAD_LETTERS, "the dead letters")):
            if not found:
                found += _broken(waiting.kept(cluster, queue), changes, f"among {where}", doubtful=True)
    except ClusterkitError as error:  # `up` also runs on a stopped cluster
        found.append(f"cannot tell: {error}")
    return list(dict.fromkeys(found))


def _check_way_back(cluster: Cluster, changes: Sequence[Change], described: str) -> str:
    """Raise `ReleaseError` if a worker node holds a call that ``changes`` break. Else return a warning."""
    repair = (
        f"after the next release, {cluster.command('failed retry')} runs the calls that failed, and with"
        " --dead those that were dead-lettered"
    )
    seen: list[str] = []
    try:
        seen = _broken(waiting.in_workers(cluster), changes, "in the worker nodes")
        places = [] if seen else waiting.unread(cluster, confirm=False)
    except ClusterkitError as error:
        places = [f"cannot tell: {error}"]
    if seen:
        raise ReleaseError(
            f"nothing was changed: {described}\n{_section('such calls are waiting:', seen)}",
            next_step=f"pass --allow-missing to go back anyway: {_OUTCOME}; {repair}",
        )
    unknown = [_section("no such call was seen, but some may be waiting:", places)] if places else []
    return "\n".join([described, *unknown, repair])


def _broken(
    calls: Counter[Call], changes: Sequence[Change], where: str, *, doubtful: bool = False
) -> list[str]:
    """Count the ``calls`` that each change breaks. ``doubtful`` adds those whose arguments are unknown."""
    numbers = {
        change.task: number
        for change in changes
        if (
            number := sum(
                times
                for call, times in calls.items()
                if change.breaks(call) or (doubtful and (call.task, call.positional) == (change.task, None))
            )
        )
    }
    return [f"{counted(number, 'call')} of {task} {where}" for task, number in numbers.items()]


def _section(title: str, lines: Iterable[str]) -> str:
    return "\n  ".join([title, *lines])
