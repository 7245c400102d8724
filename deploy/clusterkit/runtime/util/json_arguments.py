"""Parses the JSON that a user gives a command as a task's arguments."""

from __future__ import annotations

import json
from typing import Any, Final

from clusterkit.runtime.errors import BadInputError

#: Celery's own recursion fails in a worker at about 600 levels.
MAX_DEPTH: Final = 400


def parse(text: str, next_step: str) -> Any:
    """Return the value of the command-line argument ``text``.

    Raises:
        BadInputError: ``text`` is not JSON in UTF-8, or is nested more than `MAX_DEPTH` levels deep.
    """
    too_deep = BadInputError(f"ARGS is nested too deeply: the limit is {MAX_DEPTH} levels")
    try:
        value = json.loads(text.encode(errors="surrogateescape"))  # the bytes that the shell passed
    except UnicodeError as error:
        raise BadInputError(f"ARGS is not UTF-8: {error}", next_step="save the file as UTF-8") from error
    except ValueError as error:
        raise BadInputError(f"ARGS is not JSON: {error}", next_step=next_step) from error
    except RecursionError:
        raise too_deep from None
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        containers = [item for item in level if isinstance(item, list | dict)]
        if not containers:
            return value
        level = [
            child for item in containers for child in (item.values() if isinstance(item, dict) else item)
        ]
    raise too_deep
