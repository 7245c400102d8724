"""Masks an error's message or traceback, which may be too long to search as a whole."""

from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.size_limits import LONGEST_TEXT
from clusterkit.runtime.masking import masker
from clusterkit.runtime.masking.shortening import GAP


def masked(text: str, secrets: masker.Secrets) -> str:
    """Return ``text`` like `shortening.shortened`, but masked. Only the parts that are kept are searched."""
    text = without_arguments(text)
    if len(text) <= LONGEST_TEXT:
        return masker.masked(text, secrets)
    half = LONGEST_TEXT // 2 - len(GAP)  # so that `shortened` does not cut the result again
    start, end = masker.masked(text, secrets, first=half), masker.masked(text, secrets, last=half)
    return f"{start}{GAP.format(len(text) - 2 * half)}{end}"
