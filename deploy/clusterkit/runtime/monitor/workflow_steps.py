"""Draws the workflow around a task, from the links in the history. It reads a bounded number of tasks."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final, cast

from clusterkit.runtime.contract.attempts import MAX_STEPS, Link, State, word
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.tasks import Task

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redis import Redis

    from clusterkit.runtime.contract.task_listing import Member, Step
    from clusterkit.runtime.monitor.history.queries import History

#: The members shown of a group.
SHOWN: Final = 100
_SKIPPED: Final = "SKIPPED"
_FAILED: Final = frozenset({State.FAILURE, State.REVOKED, _SKIPPED})
#: The error that Celery gives a chord's body when a member has failed.
_MEMBER_FAILED: Final = re.compile(r"ChordError\(.Dependency ")


def around(history: History, store: Redis | None, task: Task) -> list[Step]:
    """Return the steps before and after ``task``, in order. Each is a task or a group.

    Without a ``store``, they have the states in the history.
    """
    own = Link("task", task.id, task.name)
    earlier, rest = _split(history, own)
    later = max(task.links, tuple(rest[1:]), key=len)  # until a node receives a step, an earlier one has them
    group = later[0][:2] if later and later[0].position is not None else None
    links = list(later) if group and not earlier else [*earlier, rest[0] if rest else own, *later]
    if links == [own]:
        return []
    added = len(earlier)
    while added < MAX_STEPS:
        earlier, rest = _split(history, links[0])
        if not earlier:
            break
        links[:1] = [*earlier, rest[0]]
        added += len(earlier)
    links = links[max(added - MAX_STEPS, 0) :]
    steps = []
    for index, link in enumerate(links):
        if link.kind == "task":
            (member,) = _members(history, store, [history.task(link.id) or _unsent(link)])
            steps.append(cast("Step", member | {"kind": "task", "has_task": link.id == task.id}))
        else:
            last_step = links[index - 1] if index and link.position is not None else None
            steps.append(_group(history, store, link, last_step, has_task=link[:2] == group))
    return steps


def _split(history: History, step: Link) -> tuple[list[Link], list[Link]]:
    """Return the steps before ``step``, and those from it on, as one earlier task has them."""
    earlier = history.before(step.kind, step.id)
    links = [Link("task", earlier.id, earlier.name), *earlier.links] if earlier else []
    index = next((index for index, link in enumerate(links) if index and link[:2] == step[:2]), 0)
    if not earlier or not index:
        return [], []
    if index > 1 and links[1].position is not None and not history.before("task", earlier.id):
        return links[1:index], links[index:]  # its group stands for it
    return links[:index], links[index:]


def _unsent(link: Link) -> Task:
    return Task(link.id, link.name, stored=State.PENDING)


def _members(history: History, store: Redis | None, tasks: Sequence[Task]) -> list[Member]:
    if store is not None:
        results.refresh(store, tasks, history.gaps())
    return [
        {
            "id": task.id,
            "name": task.name,
            "state": task.state,
            "error": task.current_error,
            "is_skipped": task.closure == _SKIPPED,
        }
        for task in tasks
    ]


def _counted_as(task: Task) -> str:
    return _SKIPPED if task.closure == _SKIPPED else task.state


def _group(
    history: History, store: Redis | None, link: Link, last_step: Link | None, *, has_task: bool
) -> Step:
    """Count a group's members by state, and list the first: failed, then unfinished, then succeeded."""
    tasks = history.members(link.kind, link.id, SHOWN)
    counts = Counter(history.member_counts(link.kind, link.id))
    counts.subtract(map(_counted_as, tasks))
    if last_step and not ((known := history.task(last_step.id)) and known.links):
        tasks.append(known or _unsent(last_step))  # the member is a chain, which has not got this far
    members = _members(history, store, tasks)
    members.sort(key=lambda member: (member["state"] not in _FAILED, member["state"] == State.SUCCESS))
    counts = Counter(map(_counted_as, tasks)) + counts
    size, reported = link.size, counts.total()
    if (
        link.kind == "chord" and store is not None
    ):  # Celery deletes these keys when the last member has finished
        prefix = f"celery-taskset-meta-{link.id}"
        sizes = cast("list[bytes | None]", store.mget([f"{prefix}.s", f"{prefix}.t"]))
        size = max(sum(int(part or 0) for part in sizes) if sizes[0] else 0, size)
        unseen = store.scard(f"{prefix}.d") - sum(counts[state] for state in (*_FAILED, State.SUCCESS))
        counts += Counter({State.UNKNOWN: min(unseen, size - counts.total())})
    counts += Counter({State.PENDING: size - counts.total()})
    # Nothing records the size of a plain group that a producer sends. A member's position can reveal gaps.
    is_exact = size or (link.kind == "chord" and history.has_each_position(link.kind, link.id))
    state = next(iter(counts), State.PENDING) if len(counts) <= 1 else State.STARTED
    names = dict.fromkeys(member["name"] for member in members if member["name"])
    return {
        "kind": link.kind,
        "has_task": has_task,
        "id": link.id,
        "name": ", ".join(list(names)[:3]),
        "state": State.FAILURE if counts.keys() & _FAILED else state,
        "error": "",
        "is_skipped": counts.keys() == {_SKIPPED},
        "size": counts.total(),
        "label": f"{link.kind} of {'' if is_exact else 'at least '}{counts.total():,}",
        "counts": {str(state): count for state, count in counts.items()},
        "members": members[:SHOWN],
        "unreported": counts.total() - reported,
    }


def waiting(steps: Sequence[Step]) -> str:
    """Return a sentence about the first failed step, or else about the step that the workflow has reached."""
    unstarted = State.PENDING, State.REPLACED  # the last step of a replacement has the replaced task's state
    reached = max((number for number, step in enumerate(steps) if step["state"] not in unstarted), default=0)
    failed = [step for step in steps if step["state"] in _FAILED]
    if failed and _MEMBER_FAILED.match(failed[0]["error"]):
        # Celery stores this error under the last step of the chord's body, although no step of the body ran.
        first = steps.index(failed[0])
        while first and (steps[first - 1]["kind"], steps[first - 1]["state"]) == ("task", State.PENDING):
            first -= 1
        if first and steps[first - 1]["kind"] == "chord":
            return (
                f"Stopped before {steps[first]['name']}: its chord failed, and a retry"
                " does not resume it. Send the chord again."
            )
    for step in (*failed, *(step for step in steps[reached:] if step["state"] != State.SUCCESS)):
        if step["kind"] == "task":
            state = _SKIPPED if step["is_skipped"] else word(step["state"])
            return f"{'Stopped at' if failed else 'Waiting for'} {step['name']} ({state})."
        lost = sum(count for state, count in step["counts"].items() if state in _FAILED)
        revoked = step["counts"].get(State.REVOKED, 0)
        unknown, total = step["counts"].get(State.UNKNOWN, 0), f"{step['size']:,} members"
        left = step["size"] - lost - unknown - step["counts"].get(State.SUCCESS, 0)
        sentences = {
            f"{lost - revoked:,} of {total} failed.": lost - revoked,
            f"Revoked: {revoked:,} of {total}.": revoked,
            f"The state of {unknown:,} of {total} is unknown.": unknown,
            f"Waiting for {left:,} of {total}.": left,
        }
        return " ".join(sentence for sentence, count in sentences.items() if count)
    return "Every step that is shown has succeeded." if steps else ""
