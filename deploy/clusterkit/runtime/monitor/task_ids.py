"""Shortens task ids for lists, and expands them again for the commands that take one."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from clusterkit.runtime.errors import BadInputError

#: Only random ids are shortened. An app's own id, such as `order-12`, may be the start of another task's.
_WHOLE, _SHORT = re.compile("[0-9a-f-]{32,}"), re.compile("[0-9a-f-]{8,}")
#: The ids of one `submit_many` differ only in their last group, which counts the items.
_COUNTED: Final = re.compile("[0-9a-f-]{23}-0000[0-9a-f]{8}")
_SHOWN: Final = len("01234567-89ab")


def shorten(task_id: str) -> str:
    """Return the first 13 characters of a random UUID or hash, or any other id unchanged."""
    return task_id[:_SHOWN] if _WHOLE.fullmatch(task_id) and not _COUNTED.fullmatch(task_id) else task_id


def is_short(text: str) -> bool:
    """Return whether ``text`` may be a shortened id: 8 to 31 characters of a UUID or hash."""
    return bool(_SHORT.fullmatch(text) and not _WHOLE.fullmatch(text))


def expand(text: str, known: Iterable[str]) -> str:
    """Return the id in ``known`` that was shortened to ``text``, or else ``text``.

    Raises:
        BadInputError: several ids start with ``text``.
    """
    ids = set(known)
    if text in ids or not is_short(text):
        return text
    found = sorted(task_id for task_id in ids if task_id.startswith(text) and _WHOLE.fullmatch(task_id))
    if len(found) > 1:
        raise BadInputError(
            f"{len(found)} task IDs start with {text}: {', '.join(found[:5])}", next_step="pass the whole ID"
        )
    return found[0] if found else text
