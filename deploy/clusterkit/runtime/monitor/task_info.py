"""Describes a task and its workflow, for the Task page and `clusterkit task show`.

`describe` reads keys by name, and a bounded number of them. It never scans the store or reads a queue.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections import Counter
from datetime import UTC, datetime
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from celery import states

from clusterkit.runtime.contract import pauses, stored_results
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.store_keys import HISTORY, SCAN_COUNT
from clusterkit.runtime.core.store import history, revokes, settled
from clusterkit.runtime.core.store.history import FAILURES, MAX_STEPS, SPAN
from clusterkit.runtime.monitor import task_ids
from clusterkit.runtime.monitor.history.tasks import IN_BROKER

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.contract.cluster_file import ClusterFile

Json = dict[str, Any]
#: The members shown of a group, and the characters shown of a value.
SHOWN, _LONGEST = 100, 2_000
MAX_CHILDREN: Final = 10
#: The characters of a task's arguments in a list.
_LONGEST_ARGUMENTS: Final = 200
#: Celery stores the outcomes of a chord's members with their results, so they are read only up to this size.
_MAX_OUTCOME_BYTES: Final = 4_000_000
#: The state of the members that a chord has counted, if their outcomes were not read.
_FINISHED: Final = "FINISHED"
#: The state of a task or an attempt whose outcome may be lost, and of an id without any record.
UNKNOWN: Final = "UNKNOWN"
#: The error that Celery gives a chord's body when a member has failed.
_MEMBER_FAILED: Final = re.compile(r"ChordError\(.Dependency ")
#: State -> its sign, for readers who cannot tell colours apart, and its colour. Other states are running.
_SIGNS: Final = {
    **dict.fromkeys((*FAILURES, states.REJECTED), ("✕", "red")),
    **dict.fromkeys((states.RETRY, "REQUEUED", history.DEFERRED), ("↻", "yellow")),
    **dict.fromkeys((states.PENDING, states.RECEIVED, states.IGNORED, "UNFINISHED", UNKNOWN), ("○", "dim")),
    _FINISHED: ("?", "dim"),
    states.SUCCESS: ("✓", "green"),
}
#: The state of the members that are counted but not read, by their score.
_RANKS: Final = {
    history.FAILED: states.FAILURE,
    history.UNFINISHED: "UNFINISHED",
    history.SUCCEEDED: "SUCCESS",
}


def sign(state: str) -> tuple[str, str]:
    """Return the symbol and the colour (red, yellow, green, blue or dim) of ``state``."""
    return _SIGNS.get(state, ("▸", "blue"))


def arguments(args: str, kwargs: str) -> str:
    """Return the texts of a task's arguments as one short text."""
    text = " ".join(part for part in (args, kwargs) if part not in {"", "()", "[]", "{}"})
    return f"{text[:_LONGEST_ARGUMENTS]}…" if len(text) > _LONGEST_ARGUMENTS else text


def summaries(store: Any, events: dict[str, Json]) -> dict[str, Json]:
    """Return the state of each task in ``events`` as `describe` has it, for a list. ``store`` may be None.

    Raises:
        redis.exceptions.RedisError: the result store does not answer.
    """
    tasks = [_task(task_id, {}, [None] * 4, None, event) for task_id, event in events.items()]
    # A success needs no second opinion, and its result may be large.
    if store and (others := [task["id"] for task in tasks if task["state"] != states.SUCCESS]):
        tasks += _tasks(store, others, events.__getitem__, with_results=True)
    ended = {*FAILURES, states.SUCCESS, states.IGNORED, states.REJECTED}
    return {
        task["id"]: {name: task[name] for name in ("state", "label", "error", "due", "last_seen")}
        | {"is_revocable": task["state"] not in ended and not task["is_revoked"]}
        for task in tasks
    }


def whole_id(store: Any, text: str) -> str:
    """Return the id of the recorded task that was shortened to ``text``, or else ``text``.

    A shortened id needs a scan of the result store's keys.

    Raises:
        BadInputError: several ids start with ``text``.
    """
    if not task_ids.is_short(text):
        return text
    keys = [key.decode(errors="replace") for key in store.scan_iter(f"*{text}*", SCAN_COUNT)]
    prefixes = f"{HISTORY}task:", "celery-task-meta-"
    return task_ids.expand(
        text, (key[len(prefix) :] for key in keys for prefix in prefixes if key.startswith(prefix))
    )


def describe(
    store: Any, file: ClusterFile, task_id: str, events: Callable[[str], Json] = lambda _: {}
) -> Json:
    """Return what is known about a task, as JSON values (docs/reference/pages.md lists them).

    ``events`` returns what the history has for a task id: the fields of Flower's API, and `attempts`.

    Raises:
        redis.exceptions.RedisError: the result store does not answer.
    """
    (task,) = _tasks(store, [task_id], events, with_results=True)
    links, result, event = task.pop("links"), task.pop("stored"), events(task_id)
    is_known = bool(result or event or task["attempts"])
    if is_unmatched := task_ids.is_short(task_id) and not (is_known or links):
        task["is_revoked"] = False  # a revoke of a shortened id stops no task
    if is_unmatched or (task["state"] == states.PENDING and not (is_known or links)):
        task["state"] = task["label"] = UNKNOWN
    steps = _workflow(store, task_id, links, events)
    last, value = (task["attempts"] or [{}])[-1], result.get("result")
    is_error = result.get("status") in states.EXCEPTION_STATES
    progress = _progress(value) if result.get("status") == "PROGRESS" else None
    parent = result.get("parent_id") or event.get("parent_id")
    task |= {
        "queue": last.get("queue") or named({"routing_key": result.get("queue") or event.get("routing_key")}),
        **{name: _text(result.get(name, event.get(name))) for name in ("args", "kwargs")},
        "result": None if is_error or progress else _text(value) if result else event.get("result"),
        "traceback": result.get("traceback") if result else task["error"] and event.get("traceback"),
        "progress": progress,
        "sent": _time(event.get("sent") or result.get(SENT)),
        "next_retry": last.get("due") if task["state"] == states.RETRY else None,
        "parent": None if parent == task_id else parent,  # a task sends its own retry
        "children": [child_id for child_id in _sent_ids(result.get("children") or []) if child_id != task_id][
            :MAX_CHILDREN
        ],
        "action": "" if is_unmatched else _action(task["state"], last),
        "workflow": steps,
        "waiting": _waiting(steps),
    }
    paused = task["queue"] and not result.get("date_done") and pauses.read(store, [task["queue"]])
    kept = f"{file.result_expires / 3_600:g} h"
    notes = {
        "This ID looks shortened, and no task with a record matches it. If this is the whole ID, revoke the"
        " task with app.control.revoke().": is_unmatched,
        "No sender or worker has reported this task. The ID may be wrong or a group's, or its records have"
        " expired. Or the task was not announced, and waits in the broker or for an earlier step.": not (
            is_known or steps or is_unmatched
        ),
        f"This task was last seen {task['last_seen']}. Since then, the history has a gap, or the task has"
        " expired or left its queue without an event, as in a purge.": task["last_seen"],
        "This task has not started, or its start was not recorded.": not is_known and steps,
        "A worker has received this task. It waits for a free slot, or was deferred by a key or a rate"
        " limit.": task["state"] == states.RECEIVED,
        "A worker node could not run this message, so it waits for a node of another release. It fails after"
        " the inventory's unknown_task_timeout.": task["state"] == history.DEFERRED,
        "An attempt has no recorded end, so it may still be running and change the state.": (
            task["state"] in states.READY_STATES
            and len(task["attempts"]) > 1
            and any(attempt["state"] == states.STARTED for attempt in task["attempts"])
        ),
        "The app has its own result backend, so results and progress are not shown.": file.app_backend,
        "The result store has no result: the task ignores its result, or the result was forgotten, was"
        f" deleted for a retry, or has expired after {kept}.": task["state"] in states.READY_STATES
        and not (result or file.app_backend),
        f"Workers do not record the start of a plain task that succeeds within {history.LONG:g} s. Only"
        " the history has it, unless task_events is off or the history has a gap.": last
        and not last["started"]
        and last["state"] == states.SUCCESS,
        "The wait is unknown: the producer does not use clusterkit, or no result has the time of"
        " sending.": last.get("started") and last["wait"] is None,
        f"Earlier attempts are missing: at most {history.MAX_ATTEMPTS} are kept, for up to {kept}.": (
            (result.get("retries") or event.get("retries") or 0) >= max(len(task["attempts"]), 1)
        ),
        "The app's backend has the chord's size, so members that have not started may be missing.": (
            file.app_backend and any(step["kind"] == "chord" for step in steps)
        ),
        "Its group or chord was not recorded, or the record has expired.": result.get("group_id")
        and not steps,
        f"At most {MAX_STEPS} steps on each side of this task are shown.": len(steps) > MAX_STEPS,
        "The task raised Ignore, or was replaced. A replacement's last step takes over its ID.": (
            task["state"] == states.IGNORED
        ),
        "A revoke is stored, so this task will not start. If it is running, only Terminate stops it, and not"
        " on the threads and solo pools.": task.pop("is_revoked"),
        **{f"Its {pause}.": True for pause in (paused or {}).values()},
    }
    return task | {"notes": [note for note, applies in notes.items() if applies]}


def _tasks(store: Any, ids: list[str], events: Callable[[str], Json], *, with_results: bool) -> list[Json]:
    with store.pipeline(transaction=False) as pipe:
        for task_id in ids:
            pipe.hgetall(f"{HISTORY}task:{task_id[: history.LONGEST]}").zmscore(
                revokes.KEY, revokes.members_of(task_id)
            )
            settled.result(pipe, task_id if with_results else "")
        found = iter(pipe.execute())
    return [
        _task(task_id, _decoded(next(found)), next(found), next(found), events(task_id)) for task_id in ids
    ]


def _task(task_id: str, links: Json, marks: list[float | None], stored: bytes | None, event: Json) -> Json:
    """Combine a task's history, revoke marks, stored result and events. The newest information wins."""
    result = settled.decode(stored) if stored else {}
    status, done = result.get("status", states.PENDING), _seconds(result.get("date_done"))
    error = _error(result.get("result")) if status in states.EXCEPTION_STATES else ""
    attempts = [json.loads(links[field]) for field in sorted(links) if field.startswith("@")]
    is_stored = bool(result or attempts)
    attempts = max(attempts, _reported_attempts(event), key=len)  # the store's expire first
    unrecorded: dict[str, Any] = {
        "state": status if done else event.get("state"),
        "started": event.get("started"),
        "ended": done or event.get("succeeded") or event.get("failed"),
        "sent": result.get(SENT) or event.get("sent"),
        "eta": event.get("eta"),
        "node": result.get("worker") or event.get("worker"),
        "error": error if done else event.get("exception"),
    }
    last, began = attempts[-1] if attempts else {}, unrecorded["started"] or (result.get("worker") and done)
    is_later = began and last and began > last.get("ended", began) and unrecorded["state"] != last["state"]
    # While the last recorded attempt runs, a result may come from another message with the same id.
    overlaps = done and "ended" not in last and done > last.get("started", done)
    if (began and not last) or is_later or (overlaps and _is_other_message(result.get(SENT), attempts)):
        last = unrecorded
        attempts.append(last)
    for reported in event.get("attempts", ())[-1:]:
        if last.get("ended") and reported["state"] == last["state"]:
            last |= {name: reported[name] for name in ("runtime", "release") if name in reported}
    state = _latest_state(result, last, links, event) if is_stored else event.get("state", status)
    due = max(_seconds(event.get("eta")) or 0, last.get("due", 0))
    is_delayed = state in IN_BROKER and due > time.time()
    is_revoked = any(marks[:2])
    state = revokes.outcome(task_id, states.PENDING if state in IN_BROKER else state, marks).get(
        "status", state
    )
    if is_revoked and is_delayed:  # no worker has it, so none can report that it already runs
        state = states.REVOKED
    label = str(state)
    if state == states.PENDING and event:
        label = "DELAYED" if is_delayed else "WAITING"
    last_seen = ""
    if _is_uncertain(state, last, event) and not (is_stored and state == states.STARTED):
        last_seen = label
        state = label = UNKNOWN
    if state != states.SUCCESS:
        error = (error if state == status else "") or last.get("error") or event.get("exception") or ""
    return {
        "id": task_id,
        "name": links.get("name") or event.get("name") or result.get("name") or "",
        "state": str(state),
        "label": "REVOKING" if is_revoked and state in IN_BROKER else label,
        "last_seen": last_seen,
        "due": _time(due) if state in IN_BROKER else None,
        "error": error[:_LONGEST] if state != states.SUCCESS else "",
        "attempts": [
            _attempt(attempt, before, attempts[number:])
            for number, (before, attempt) in enumerate(pairwise([{}, *attempts]), 1)
        ],
        "is_revoked": is_revoked and state not in states.READY_STATES,
        "links": links,
        "stored": result,
    }


def _reported_attempts(event: Json) -> list[Json]:
    """Return the history's attempts in the store's form, without deliveries that did not run or end."""
    return [
        attempt | {"state": history.DEAD if attempt.get("dead") else attempt["state"]}
        for attempt in event.get("attempts", ())
        if "ended" in attempt and attempt.keys() & {"started", "dead"} and attempt["state"] != "REPLACED"
    ]


def _latest_state(result: Json, last: Json, links: Json, event: Json) -> Any:
    """Return the newest of the states in a task's result, its ``last`` attempt and the history."""
    status = result.get("status", states.PENDING)
    done = _seconds(result.get("date_done"))
    stored_at = max(done or 0, last.get("ended") or last.get("started") or 0)
    # Without attempts, the announcement may come from a producer, which must not change a known task.
    sent = event.get("sent") or 0  # unknown if the producer does not use clusterkit
    if event.get("state") == states.PENDING and event.get("attempts") and sent > stored_at:
        return states.PENDING
    if last and done:
        return last["state"] if (last.get("started") or 0) > done else status
    if not done and event.get("state") == states.SUCCESS and event["succeeded"] > stored_at:
        return states.SUCCESS
    if last.get("sent") and links.get("resent") == str(last["sent"]):
        return status  # it waits for its next run
    return last["state"] if last and (last.get("ended") or status in states.ALL_STATES) else status


def _is_uncertain(state: str, last: Json, event: Json) -> bool:
    """Return whether the history doubts ``state``, and the ``last`` attempt adds nothing newer."""
    if not event.get("uncertain"):
        return False
    if state == event["state"]:
        return True
    # The history has a purged task as PENDING, whereas the store still says why it was in the broker.
    is_newer = (last.get("started") or 0) > event["timestamp"]
    return state in IN_BROKER and event["state"] in IN_BROKER and not is_newer


def _is_other_message(sent: float | None, attempts: list[Json]) -> bool:
    """Return whether the message that was sent at the time ``sent`` is certainly none of ``attempts``."""
    return all(sent and attempt.get("sent") and attempt["sent"] != sent for attempt in attempts)


def _attempt(fields: Json, before: Json, later: list[Json]) -> Json:
    started, ended, sent = (fields.get(name) for name in ("started", "ended", "sent"))
    due = max(sent or 0, _seconds(fields.get("eta")) or 0)
    due = due and max(due, before.get("ended") or 0)  # a requeued message keeps its time of sending
    return {
        # If its message has started again, its node was killed or cut off.
        "state": fields["state"] if ended or _is_other_message(sent, later) else UNKNOWN,
        **{name: _time(fields.get(name)) for name in ("started", "ended", "due")},
        "wait": round(fields.get("waited", max(started - due, 0)), 3) if started and due else None,
        "seconds": round(fields.get("runtime", max(ended - started, 0)), 3) if started and ended else None,
        **{name: fields.get(name) or "" for name in ("queue", "node", "release", "error", "detail")},
    }


def _workflow(store: Any, task_id: str, links: Json, events: Callable[[str], Json]) -> list[Json]:
    """Return the steps around a task, in order. Each is a task or a group."""
    keys = {f"task:{task_id}": links}
    if "group" in links and "before" not in links:  # it is drawn inside its group
        keys = {links["group"]: _decoded(store.hgetall(HISTORY + links["group"]))}
    elif not links.keys() & {"before", "after"}:
        return []
    for _ in range(MAX_STEPS):
        first, *_ = keys.values()
        *_, last = keys.values()
        if (key := first.get("before")) and key not in keys:
            keys = {key: _decoded(store.hgetall(HISTORY + key)), **keys}
        if (key := last.get("group") or last.get("after")) and key not in keys:
            keys[key] = _decoded(store.hgetall(HISTORY + key))
    steps = []
    for key, fields in keys.items():
        kind, _, name = key.partition(":")
        if kind == "task":
            step = _brief(*_tasks(store, [name], events, with_results=True))
        else:
            step = _group(store, kind, name, fields, events)
        steps.append(step | {"kind": kind, "has_task": key in {f"task:{task_id}", links.get("group")}})
    return steps


def _group(store: Any, kind: str, name: str, links: Json, events: Callable[[str], Json]) -> Json:
    """Count a group's members by state, and describe the first: failed, then unfinished, then succeeded."""
    key, members, counts = f"{HISTORY}members:{kind}:{name}", list[Json](), Counter[str]()
    for rank, state in _RANKS.items():
        scores = rank, rank + SPAN - 1
        ids = [
            member_id.decode() for member_id in store.zrange(key, *scores, byscore=True, offset=0, num=SHOWN)
        ]
        if rank == history.SUCCEEDED:  # their results may be large
            tasks = _tasks(store, ids, events, with_results=False)
            members += [_brief(task) | {"state": state, "error": ""} for task in tasks]
        else:
            members += map(_brief, _tasks(store, ids, events, with_results=True))
        counts[state] += store.zcount(key, *scores) - len(ids)
    counts = Counter(member["state"] for member in members) + counts
    # Celery deletes a chord's size when the last member has finished.
    sizes = store.mget([f"celery-taskset-meta-{name}{suffix}" for suffix in (".s", ".t")])
    size = max(
        sum(int(size or 0) for size in sizes) if kind == "chord" and sizes[0] else 0,
        int(links.get("size", 0)),
    )
    others: str = states.PENDING
    finished = store.scard(f"celery-taskset-meta-{name}.d") if kind == "chord" else 0
    if finished > store.zcount(key, history.FAILED, "+inf"):  # records were evicted, or are not written yet
        outcomes, others = _outcomes(store, name), "UNFINISHED"
        counts = Counter(state for _, state in outcomes) or Counter(
            {state: counts[state] for state in (*sorted(FAILURES), states.SUCCESS)}
        )
        counts += Counter({_FINISHED: finished - counts.total()})
        known, shown = dict(outcomes), {member["id"] for member in members}
        counts += Counter(member["state"] for member in members if known and member["id"] not in known)
        failed = [
            member_id for member_id, state in known.items() if state in FAILURES and member_id not in shown
        ]
        members += map(_brief, _tasks(store, failed[:SHOWN], events, with_results=True))
        members = [member | {"state": known.get(member["id"], member["state"])} for member in members]
    members.sort(key=lambda member: (member["state"] not in FAILURES, member["state"] == states.SUCCESS))
    counts += Counter({others: size - counts.total()})
    # Nothing records the size of a plain group that a producer sends. A member's index can reveal gaps.
    has_gaps = not counts or any(store.zcount(key, rank + counts.total(), rank + SPAN - 1) for rank in _RANKS)
    is_exact = size or (kind == "chord" and not has_gaps)
    state = next(iter(counts), states.PENDING) if len(counts) <= 1 else states.STARTED
    return {
        "id": name,
        "name": ", ".join(list(dict.fromkeys(member["name"] for member in members if member["name"]))[:3]),
        "state": states.FAILURE if counts.keys() & FAILURES else state,
        "size": counts.total(),
        "label": f"{kind} of {'' if is_exact else 'at least '}{counts.total():,}",
        "counts": dict(counts),
        "members": members[:SHOWN],
    }


def _outcomes(store: Any, chord: str) -> list[tuple[str, str]]:
    """Return the id and state of each finished member of ``chord``, unless they are large or not JSON."""
    key = f"celery-taskset-meta-{chord}.j"
    if (store.memory_usage(key, samples=10_000) or 0) <= _MAX_OUTCOME_BYTES:
        read = store.lrange if store.type(key) == b"list" else store.zrange  # `result_chord_ordered`
        with contextlib.suppress(ValueError):
            return [tuple(stored_results.decode(encoded)[1:3]) for encoded in read(key, 0, -1)]
    return []


def _waiting(steps: list[Json]) -> str:
    """Return a sentence about the first failed step, or else about the step that the workflow has reached."""
    unstarted = states.PENDING, states.IGNORED  # the last step of a replacement has the replaced task's state
    reached = max((number for number, step in enumerate(steps) if step["state"] not in unstarted), default=0)
    failed = [step for step in steps if step["state"] in FAILURES]
    if failed and _MEMBER_FAILED.match(failed[0].get("error", "")):
        # Celery stores this error under the last step of the chord's body, although no step of the body ran.
        first = steps.index(failed[0])
        while first and (steps[first - 1]["kind"], steps[first - 1]["state"]) == ("task", states.PENDING):
            first -= 1
        if first and steps[first - 1]["kind"] == "chord":
            return (
                f"Stopped before {steps[first]['name']}: its chord failed, and a retry"
                " does not resume it. Send the chord again."
            )
    for step in (*failed, *(step for step in steps[reached:] if step["state"] != states.SUCCESS)):
        if step["kind"] == "task":
            return f"{'Stopped at' if failed else 'Waiting for'} {step['name']} ({step['state']})."
        lost = sum(count for state, count in step["counts"].items() if state in FAILURES)
        unknown, total = step["counts"].get(_FINISHED, 0), f"{step['size']:,} members"
        left = step["size"] - lost - unknown - step["counts"].get(states.SUCCESS, 0)
        sentences = {
            f"{lost:,} of {total} failed.": lost,
            f"{unknown:,} of {total} finished with an unknown outcome.": unknown,
            f"Waiting for {left:,} of {total}.": left,
        }
        return " ".join(sentence for sentence, count in sentences.items() if count)
    return "Every step that is shown has succeeded." if steps else ""


def _action(state: str, last: Json) -> str:
    """Return "retry", "terminate", "revoke" or "". A task that failed without running has no message."""
    if state in {states.FAILURE, history.DEAD}:
        return "retry" if last else ""
    if state in {states.SUCCESS, states.REVOKED}:
        return ""
    return "terminate" if last.get("state") == states.STARTED else "revoke"


def _sent_ids(children: list[Any]) -> list[str]:
    """Return the task ids in ``children``, which are in the form of Celery's ``as_tuple``."""
    return [
        sent_id for (name, _), members in children for sent_id in (_sent_ids(members) if members else [name])
    ]


def _brief(task: Json) -> Json:
    return {name: task[name] for name in ("id", "name", "state", "error")}


def _progress(value: Any) -> Json | None:
    """Return celery-progress's fields, or None if the app stores something else. A total of 0 is unknown."""
    with contextlib.suppress(TypeError, KeyError, ValueError, OverflowError):
        return {name: int(value[name]) for name in ("current", "total")} | {
            "step": _text(value.get("description"))
        }
    return None


def _error(value: Any) -> str:
    if not isinstance(value, dict) or "exc_type" not in value:
        return _text(value) or ""
    message = value.get("exc_message")
    return f"{value['exc_type']}({', '.join(map(repr, message if isinstance(message, list) else [message]))})"


def _unwrapped(fields: Json) -> Any:
    """Return the text of a standard type in kombu's JSON envelope, or else ``fields``."""
    match fields:
        case {"__type__": "decimal" | "datetime" | "date" | "time", "__value__": str(text)}:
            return text
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}}:
            with contextlib.suppress(ValueError):
                return str(UUID(digits))
    return fields


def _text(value: Any) -> str | None:
    value = json.loads(json.dumps(value), object_hook=_unwrapped)
    text = value if value is None or isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return f"{text[:_LONGEST]}…" if text and len(text) > _LONGEST else text


def _decoded(fields: dict[bytes, bytes]) -> Json:
    return {name.decode(): value.decode() for name, value in fields.items()}


def _seconds(text: Any) -> float | None:
    with contextlib.suppress(TypeError, ValueError):
        moment = datetime.fromisoformat(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None


def _time(seconds: float | None) -> str | None:
    with contextlib.suppress(OverflowError, ValueError, OSError):  # a retry may be due at any time
        return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds") if seconds else None
    return None
