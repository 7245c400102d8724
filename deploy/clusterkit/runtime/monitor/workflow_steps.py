"""Draws the workflow around a task, from the links in the history. It reads a bounded number of tasks.

A workflow is a chain of steps, and each member of a group is again a chain. Celery makes only the last task
of that chain a member. A task's links look ahead, and a link with a position leaves the group that the steps
before it are in. So the drawing starts at the outermost chain, and finds each chain from its end.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Final, cast

from clusterkit.runtime.contract.attempts import MAX_STEPS, Link, State, word
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.tasks import Task

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from redis import Redis

    from clusterkit.runtime.contract.task_listing import Member, Step
    from clusterkit.runtime.monitor.history.queries import History

#: The members shown of a group.
SHOWN: Final = 100
#: The members of a group whose chains are drawn, and the groups of a workflow that get more than one.
_BRANCHES, _GROUPS = 5, 12
_SKIPPED: Final = "SKIPPED"
_FAILED: Final = frozenset({State.FAILURE, State.REVOKED, _SKIPPED})
#: The error that Celery gives a chord's body when a member has failed.
_MEMBER_FAILED: Final = re.compile(r"ChordError\(.Dependency ")


def around(history: History, store: Redis | None, task: Task) -> list[Step]:
    """Return the steps before and after ``task``, in order. Each is a task or a group.

    Without a ``store``, they have the states in the history.
    """
    own = Link("task", task.id, task.name)
    _, rest = _split(history, own)
    later = max(task.links, tuple(rest[1:]), key=len)  # until a node receives a step, an earlier one has them
    drawing = _Drawing(history, store, [rest[0] if rest else own, *later])
    outermost = _last_chain(drawing.path)
    links = [*_up_to(history, outermost[0]), *outermost[1:]]
    return [] if links == [own] else drawing.chain(links)


def name_of(task_id: str, steps: Sequence[Step]) -> str:
    """Return the name under which a task is drawn in ``steps``, or ""."""
    return next((member["name"] for member in _drawn(steps) if member["id"] == task_id), "")


def _drawn(steps: Sequence[Step]) -> Iterator[Member]:
    for step in steps:
        yield step
        for member in step.get("members", ()):
            yield from _drawn(member.get("earlier", ()))
            yield member


def _last_chain(links: Sequence[Link]) -> list[Link]:
    """Return the end of ``links`` that is in one chain: from the last group that they leave."""
    start = max((index for index, link in enumerate(links) if link.position is not None), default=0)
    return list(links[start:])


def _split(history: History, step: Link) -> tuple[list[Link], list[Link]]:
    """Return the steps of its chain before ``step``, and those from it on, as one earlier task has them."""
    if task := history.before(step.kind, step.id):
        links = _path(task)
        for index, link in enumerate(links):
            if index and link[:2] == step[:2] and link.position is None:
                return _last_chain(links[:index]), links[index:]
    return [], []


def _up_to(history: History, step: Link) -> list[Link]:
    """Return the latest steps before ``step`` in its own chain, and then that step."""
    links = [step]
    while len(links) <= MAX_STEPS:
        earlier, rest = _split(history, links[0])
        if not earlier:
            break
        links[:1] = [*earlier, rest[0]]  # only an earlier task knows the size of a group
    return links[-MAX_STEPS - 1 :]


def _path(task: Task) -> list[Link]:
    return [Link("task", task.id, task.name), *task.links]


def _end_in(group: Link, path: Sequence[Link]) -> Link | None:
    """Return the last task of the member of ``group`` that ``path`` starts in, if it starts in one."""
    for previous, link in pairwise(path):
        if link[:2] == group[:2] and link.position is not None and previous.kind == "task":
            return previous
    return None


@dataclass
class _Drawing:
    history: History
    store: Redis | None
    path: list[Link]
    """The task whose page is drawn, and its links."""
    groups: set[tuple[str, str]] = field(default_factory=set)
    """Those that are drawn so far. Reused ids could otherwise nest without an end."""

    def chain(self, links: Sequence[Link], following: Link | None = None) -> list[Step]:
        """Return the steps of ``links``, which lead to the step ``following``."""
        steps = []
        for link, after in zip(links, [*links[1:], following], strict=False):
            if link.kind == "task":
                (member,) = _members(self.history, self.store, [self.history.task(link.id) or _unsent(link)])
                steps.append(cast("Step", member | {"kind": "task", "has_task": link.id == self.path[0].id}))
            elif (link.kind, link.id) not in self.groups:
                self.groups.add((link.kind, link.id))
                steps.append(self._fork(link, after))
        return steps

    def _fork(self, link: Link, after: Link | None) -> Step:
        """Return a group, with the chains of its first members and of the member that has the own task."""
        history = self.history
        upstream = history.upstream(after, link.id, SHOWN) if after else []
        own = _end_in(link, self.path)
        ends = {end.id: end for end in (own, *(_end_in(link, _path(task)) for task in upstream)) if end}
        known = {task.id: task for task in history.tasks(ends)}
        unreached = [known.get(end.id) or _unsent(end) for end in ends.values()]
        step = _group(history, self.store, link, [task for task in unreached if not task.links])
        step["has_task"] = bool(own)
        members = step["members"]
        if own and own.id in known and all(member["id"] != own.id for member in members):
            members[-1:] = _members(history, self.store, [known[own.id]])
        # A member that is a chain which has failed early may still be waiting.
        stopped = {_end_in(link, _path(task)) for task in upstream if task.state in _FAILED}
        stopped_ids = {end.id for end in stopped if end}
        members.sort(key=lambda member: member["id"] not in stopped_ids and member["state"] not in _FAILED)
        for index, member in enumerate(members):
            if index < (_BRANCHES if len(self.groups) <= _GROUPS else 1) or (own and own.id == member["id"]):
                end = Link("task", member["id"], member["name"])
                member["earlier"] = self.chain(_up_to(history, end)[:-1], end)
        return step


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


def _group(history: History, store: Redis | None, link: Link, unreached: list[Task]) -> Step:
    """Count a group's members by state, and list the first: failed, then unfinished, then succeeded.

    The ``unreached`` tasks end the members that are chains, and are not recorded as members yet.
    """
    tasks = history.members(link.kind, link.id, SHOWN)
    counts = Counter(history.member_counts(link.kind, link.id))
    counts.subtract(map(_counted_as, tasks))
    tasks += unreached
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
        "has_task": False,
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
