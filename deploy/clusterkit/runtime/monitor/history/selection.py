"""Turns the conditions of a search into SQL, and chooses the index."""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from clusterkit.runtime.contract.attempts import FINAL, State, text
from clusterkit.runtime.monitor.history import schema, text_search
from clusterkit.runtime.monitor.history.tasks import DROPPED, VIEWS

FAILURE: Final = schema.CODES[State.FAILURE]
#: As `Task.closure` and `Task.is_kept`.
IS_DROPPED: Final = f"instr(coalesce(json_extract(details, '$.detail'), ''), '{DROPPED}') = 1"
IS_SKIPPED: Final = f"(outcome IS {FAILURE} AND node = '' AND json_extract(details, '$.dead') IS NULL)"
IS_KEPT: Final = f"""(state = {FAILURE} AND json_extract(details, '$.discarded') IS NULL
    AND outcome IS NOT {schema.CODES[State.IGNORED]} AND NOT {IS_SKIPPED})"""
#: The condition of the index `by_closed`.
IS_CLOSED: Final = f"state = {FAILURE} AND ({IS_DROPPED} OR {IS_SKIPPED})"
#: The columns that the table `tallies` has in place of these conditions.
MARKS: Final = {"is_dropped": IS_DROPPED, "is_skipped": IS_SKIPPED, "is_kept": IS_KEPT}
#: The fields of a `queries.Filter` for which that table has the counts.
TALLIED: Final = frozenset({"name", "queue", "state", "kept", "closed", "finished"})
_FINISHED: Final = FINAL | {State.REVOKING}
#: What a view needs beyond its states, with the names of `MARKS` in braces.
_OF_VIEW: Final = {
    "WAITING": "coalesce(due, 0) <= :now",
    "DELAYED": "due > :now",
    "FAILURE": "(:closed OR NOT ({is_dropped} OR {is_skipped}))",
    "DROPPED": "{is_dropped}",
    "SKIPPED": "{is_skipped}",
}
_CONDITIONS: Final = {
    **{column: f"{column} = {schema.label(f':{column}')}" for column in ("name", "queue", "node", "release")},
    "parent_id": "parent_id = :parent_id",
    "prefix": f"{schema.PREFIX} = :prefix AND {schema.IS_COUNTED}",
    "since": "updated >= :since",
    "until": "updated < :until",
    "received_since": f"updated + 1.0 * received / {schema.TICKS} >= :received_since",
    "received_until": f"updated + 1.0 * received / {schema.TICKS} <= :received_until",
    "error_class": "error_class >= :error_class AND error_class < :error_class || '$'",  # `$` follows `#`
    "rerun": "rerun",
    "kept": "{is_kept}",
    "failed_since": "failed >= :failed_since",
    # Of an earlier attempt, value 0 is the outcome and value 6 the end.
    "failed_until": f"""(failed < :failed_until OR EXISTS (
        SELECT 1 FROM (
            SELECT updated + 1.0 * json_extract(value, '$[6]') / {schema.TICKS} AS at
            FROM json_each(earlier) WHERE json_extract(value, '$[0]') = {FAILURE}
        ) WHERE at >= coalesce(:failed_since, 0) AND at < :failed_until
    ))""",
}


def _conditions(wanted: Mapping[str, schema.SqlValue]) -> tuple[str, dict[str, schema.SqlValue]]:
    """Return the SQL for the fields of a `queries.Filter` other than its view and words, and its values."""
    values = dict(wanted) | {"now": time.time(), "text": text(wanted["text"].strip())}
    values["parent_id"] = schema.pack_id(text(wanted["parent_id"]))
    values["prefix"] = bytes.fromhex(wanted["prefix"].replace("-", ""))
    states = VIEWS.get(wanted["state"]) or {state for state in State if wanted["state"] in {"", state}}
    if wanted["finished"] is not None:
        states = states & _FINISHED if wanted["finished"] else states - _FINISHED
    # With a list of states, SQLite reads only the newest entries of each state in the index.
    conditions = [schema.among(states), *(sql for name, sql in _CONDITIONS.items() if values[name])]
    return " AND ".join(conditions), values


def of_tallies(wanted: Mapping[str, schema.SqlValue]) -> tuple[str, dict[str, schema.SqlValue]]:
    """Like `of`, for the table `tallies` and the fields `TALLIED`. It does not tell WAITING from DELAYED."""
    conditions, values = _conditions(wanted)
    view = "1" if wanted["state"] in {"WAITING", "DELAYED"} else _OF_VIEW.get(wanted["state"], "1")
    return f"tallies WHERE {conditions} AND {view}".format_map({name: name for name in MARKS}), values


def of(wanted: Mapping[str, schema.SqlValue], index: str = "") -> tuple[str, dict[str, schema.SqlValue]]:
    """Return the SQL after FROM, and its parameters, for the fields of a `queries.Filter`."""
    common, values = _conditions(wanted)
    conditions = [sql.format_map(MARKS) for sql in (common, _OF_VIEW.get(wanted["state"], "1"))]
    if is_closed := wanted["state"] in {"DROPPED", "SKIPPED"}:
        conditions.append(IS_CLOSED)
    has_failed = bool(wanted["error_class"] or wanted["failed_since"] or wanted["failed_until"])
    if has_failed:
        conditions.append("failed")
    matches = [schema.id_word(text(wanted["parent_id"]), "p")] if wanted["parent_id"] else []
    if values["text"]:
        search = text_search.parse(values["text"])
        matches.append(search.match)
        if search.patterns:
            conditions.append(text_search.CONDITION)
    values["match"] = " AND ".join(matches)
    if matches:
        return " AND ".join([f"{schema.MATCHING} WHERE words MATCH :match", *conditions]), values
    # SQLite does not know which conditions are rare.
    indexes = {
        "by_error": has_failed,
        "by_prefix": wanted["prefix"],
        "by_rerun": wanted["rerun"],
        "by_closed": is_closed,
        "by_due": wanted["state"] == "DELAYED",
        "by_name": wanted["name"],
        "by_queue": wanted["queue"],
    }
    index = index or next((index for index, applies in indexes.items() if applies), "by_state")
    return f"tasks INDEXED BY {index} WHERE {' AND '.join(conditions)}", values
