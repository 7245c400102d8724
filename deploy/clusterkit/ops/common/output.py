"""Shorten the output of a failed command for an error message."""


def end_of(text: str, count: int) -> list[str]:
    """Return the last ``count`` lines of ``text``, or more if that would cut a Python traceback."""
    lines = text.strip().splitlines()
    tracebacks = (number for number, line in enumerate(lines) if "Traceback (most recent call last)" in line)
    return lines[min(next(tracebacks, len(lines)), max(len(lines) - count, 0)) :]
