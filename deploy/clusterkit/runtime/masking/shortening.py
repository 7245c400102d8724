"""Shortens an error's text, traceback and arguments before they are masked or stored."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from kombu.utils import json

from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.size_limits import LONGEST_TEXT

#: Replaces the middle of a longer text. The masker looks for parts of secrets beside it.
GAP: Final = "\n[... {:,} characters left out ...]\n"
_MAX_ARGUMENTS_JSON: Final = 2**20


def shortened(text: str) -> str:
    """Return an error's ``text`` or traceback, with the middle cut out if it exceeds `LONGEST_TEXT`.

    Also remove the task's arguments from the message of Celery's `MaxRetriesExceededError`.
    """
    text = without_arguments(text)
    if len(text) <= LONGEST_TEXT:
        return text
    half = LONGEST_TEXT // 2
    return f"{text[:half]}{GAP.format(len(text) - 2 * half)}{text[-half:]}"


def short_arguments(arguments: Iterable[Any]) -> list[Any]:
    """Return an exception's ``arguments`` with long strings truncated.

    If the arguments still exceed 1 MiB as JSON, convert every argument to a string and truncate it.
    """
    short = [shortened(argument) if isinstance(argument, str) else argument for argument in arguments]
    if len(json.dumps(short)) <= _MAX_ARGUMENTS_JSON:
        return short
    return [shortened(str(value)) for value in short]
