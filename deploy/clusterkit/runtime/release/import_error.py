"""Summarizes why an app cannot be imported, so that a deployment can show the cause above the traceback."""

from __future__ import annotations

import contextlib
import logging
import re
import traceback
from collections.abc import Callable, Iterator
from typing import Final

#: Marks the summary's lines among the app's own output.
_MARK: Final = "clusterkit-import-error: "
_LIBRARY: Final = re.compile(r"^<|/(celery|clusterkit/runtime|kombu|redis)/")
#: The code that only passes an import on.
_MACHINERY: Final = re.compile(rf"{_LIBRARY.pattern}|/(django|importlib)/")
_LINE: Final = re.compile(rf"\n[ \t]*{_MARK}(.*)")


@contextlib.contextmanager
def without_repeats() -> Iterator[None]:
    """Log the errors of Celery's signal receivers only if the block succeeds.

    Otherwise Celery raises the first again, and the others follow from it.
    """
    logger, held = logging.getLogger("celery.utils.dispatch.signal"), list[logging.LogRecord]()

    def hold(record: logging.LogRecord) -> bool:
        held.append(record)
        return False

    logger.addFilter(hold)
    try:
        yield
    finally:
        logger.removeFilter(hold)
    for record in held:
        logger.handle(record)


def shortened(
    error: BaseException, is_shown: Callable[[str], bool] = lambda file: not _MACHINERY.search(file)
) -> str:
    """Format ``error`` and its causes with only the frames whose file ``is_shown``.

    An exception that was merely being handled is omitted if it adds no such frame.
    """
    whole = traceback.TracebackException.from_exception(error)
    link: traceback.TracebackException | None = whole
    while link:
        link.stack[:] = [frame for frame in link.stack if is_shown(frame.filename)]
        while (handled := link.__context__) and all(
            frame in link.stack or not is_shown(frame.filename) for frame in handled.stack
        ):
            link.__context__ = handled.__cause__ or handled.__context__
        link = link.__cause__ or link.__context__
    return re.sub(r'(?m)(?<=File ").*/site-packages/|^ +[\^~]+\n', "", "".join(whole.format()))


def summary(error: BaseException) -> str:
    """Return a marked line for ``error`` and each of its causes (`raise ... from`), the last cause first.

    Exceptions that were merely being handled are omitted: most are expected, such as a failed lookup. A
    missing module counts as a cause if the error names it, as Django's error does for a database driver.
    """
    lines: list[str] = []
    link: traceback.TracebackException | None = traceback.TracebackException.from_exception(error)
    while link:
        # A SyntaxError starts with indented lines that show its place.
        parts = list(link.format_exception_only())
        text = next(part for part in parts if not part.startswith(" ")).splitlines()[0]
        places = [
            f"{frame.filename}:{frame.lineno}" for frame in link.stack if not frame.filename.startswith("<")
        ]
        if getattr(link, "filename", None):
            places.append(f"{link.filename}:{link.lineno}")
        lines.insert(
            0, text + "".join(f" ({place.rpartition('site-packages/')[2]})" for place in places[-1:])
        )
        missing = re.match(r"No module named '([\w.]+)'", str(link.__context__))
        is_named = missing and missing[1] in re.findall(r"\w+(?:\.\w+)*", text)
        link = link.__cause__ or (link.__context__ if is_named else None)
    return _MARK + f"\n{_MARK}".join(
        [lines[0], *(f"which caused {line}" for line in lines[1:]), *_advice(error)]
    )


def _advice(error: BaseException) -> Iterator[str]:
    if "'Channel' object has no attribute 'client'" in str(error):
        yield "That line needs Redis as the broker (docs/howto/migrate.md#read-a-queues-length)."
    if any("django/core/checks/" in frame.filename for frame in traceback.extract_tb(error.__traceback__)):
        yield 'A Django system check ran it. To skip those, set `CELERY_SKIP_CHECKS: "1"` in `environment`.'


def place_of(error: BaseException) -> str:
    """Return the app's last line in the traceback of ``error``, as `file:line`, or else the error itself."""
    places = [
        f"{frame.filename.rpartition('site-packages/')[2]}:{frame.lineno}"
        for frame in traceback.extract_tb(error.__traceback__)
        if not _LIBRARY.search(frame.filename)
    ]
    return places[-1] if places else repr(error)


def cause_first(output: str) -> str:
    """Return the ``output`` of a failed import check, with the lines of `summary` moved to its start."""
    return "\n".join([*_LINE.findall(output), _LINE.sub("", output)])
