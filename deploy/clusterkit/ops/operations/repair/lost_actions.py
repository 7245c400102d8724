"""The commands that repeat the pauses and revokes of the audit log, after the result store has lost data.

A repair does not run them, because the log is not evidence enough. An action on a page is in the store until
a command copies it, so the lost data may have included a resume. A revoke by the app is not logged at all.
"""

import time
from itertools import takewhile
from typing import Final

from clusterkit.ops.state import audit
from clusterkit.runtime.contract import actions
from clusterkit.runtime.core.store.revokes import KEPT
from clusterkit.runtime.masking import masker
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.actions import Entry

#: The options of `task revoke` that select no task, and whether each has a value.
_NEUTRAL: Final = frozendict({
    "--cluster": True, "-c": True, "--yes": False, "-y": False, "--json": False, "--terminate": False,
})  # fmt: skip


def commands(cluster: Cluster) -> list[str]:
    """Return a command for each pause that has not ended, and for each revoke that may still matter.

    A command changes nothing if the store still has its effect.
    """
    entries = list(takewhile(_is_not_destruction, actions.latest(audit.lines(cluster))))
    achieved = [entry for entry in reversed(entries) if entry.outcome and entry.outcome.is_achieved]
    pauses: dict[str, Entry] = {}
    for entry in achieved:
        if entry.verb == "pause" and entry.subject in cluster.queues:
            pauses.setdefault(entry.subject, entry)  # a second pause keeps the first reason
        elif entry.verb == "resume":
            pauses.pop(entry.subject, None)
    # A revoke does not expire while a queue is paused.
    since = min([time.time(), *(pause.started for pause in pauses.values())]) - KEPT
    revokes = [entry for entry in achieved if entry.verb in {"revoke", "terminate"} and entry.started > since]
    repeats = [
        cluster.command("queue pause", queue, "--reason", _reason(pause)) for queue, pause in pauses.items()
    ]
    selections = filter(None, map(_selection, revokes))
    repeats += (cluster.command("task revoke", *selection, "--yes") for selection in selections)
    return list(dict.fromkeys(repeats))


def _is_not_destruction(entry: Entry) -> bool:
    return entry.words[:2] != ("cluster", "destroy") or entry.status != "ok"


def _reason(pause: Entry) -> str:
    words = [part for word in pause.words for part in _split(word)]
    given = words[words.index("--reason") + 1 :] if "--reason" in words else []
    return next(iter(given), "") or f"paused by {pause.who}"


def _split(word: str) -> list[str]:
    return word.split("=", 1) if word.startswith("--") else [word]


def _selection(revoke: Entry) -> list[str]:
    """Return the IDs or the `--job` of a revoke, or [] for a search, which would now match other tasks."""
    words = iter(part for word in revoke.words[2:] for part in _split(word))
    selection = []
    for word in words:
        if word not in _NEUTRAL:
            selection.append(word)
        elif _NEUTRAL[word]:
            next(words, None)
    if selection[:1] == ["--job"] and all(word.startswith("count=") for word in selection[2:]):
        return [] if masker.MASK in "".join(selection) else selection[:2]
    is_exact = not any(word.startswith(("-", "count=")) or masker.MASK in word for word in selection)
    return selection if is_exact else []
