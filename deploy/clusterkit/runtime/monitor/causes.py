"""Says which failures have the same cause: the same error class, place in the app's code, and message.

A message is compared without its variable parts. When in doubt, two failures have different causes, because a
group can be dropped as a whole.
"""

from __future__ import annotations

import re
import zlib
from typing import Final, NamedTuple

from clusterkit.runtime.monitor import tracebacks

#: Separates the error's class from the digest in a `key`. It sorts before each character of a class.
SEPARATOR: Final = "#"
#: The characters of a message that are compared.
_COMPARED: Final = 300
_CLASS: Final = re.compile(r"[\w.]{0,100}")
_FRAME: Final = re.compile(r'  File "([^"\n]*)", line (\d+), in ([^\n]*)(?:\n[ |]*    ([^\n]*))?')
_LITERAL: Final = re.compile(r"""(['"])((?:\\.|(?!\1).)*)\1?""")
#: A value in quotes. An apostrophe in a word starts none.
_QUOTED: Final = re.compile(r"""(?<!\w)\\?(['"]).*?\1(?!\w)""")
_WORD: Final = re.compile(r"(?i)(\b(?:http|status|code|errno)\W{1,3}\d{1,3}\b)|[\w.+@/:%?&-]+")
#: A number, an id, an address or a path has one of these.
_VARIABLE: Final = re.compile(r"[\d@/]")


class Place(NamedTuple):
    """A frame of a traceback."""

    file: str
    line: str
    function: str
    source: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}"


def place(task_name: str, traceback: str) -> Place | None:
    """Return the innermost frame of the app, or None.

    An app may be installed like any library. It is the package that the task's name starts with, or else that
    of the outermost frame.
    """
    frames = [Place(*frame) for frame in _FRAME.findall(tracebacks.folded(traceback))]
    packages = [frame.file.partition("/")[0].removesuffix(".py") for frame in frames]
    named = task_name.partition(".")[0]
    own = named if named in packages else next(iter(packages), "")
    return next(
        (frame for frame, name in zip(frames[::-1], packages[::-1], strict=True) if name == own), None
    )


def key(task_name: str, error: str, traceback: str) -> str:
    """Return the class of ``error``, which is a `repr`, and a digest that is equal for the same cause."""
    frame = place(task_name, traceback)
    # Without the line's number, which the next release may change.
    parts = [_pattern(error[:_COMPARED]), *((frame.file, frame.function, frame.source) if frame else ())]
    digest = zlib.crc32("\n".join(parts).encode(errors="replace"))
    match = _CLASS.match(error)
    return f"{match[0] if match else ''}{SEPARATOR}{digest:08x}"


def _pattern(error: str) -> str:
    """Return ``error`` without its variable parts. The status of a response is not one."""
    unquoted = _LITERAL.sub(lambda literal: _QUOTED.sub("*", literal[2]), error)
    return _starred(unquoted)


def _starred(text: str) -> str:
    return _WORD.sub(lambda word: "*" if not word[1] and _VARIABLE.search(word[0]) else word[0], text)


def common(error: str) -> str:
    """Return what the errors with the `key` of ``error`` have in common, with `*` for each variable part."""
    name, bracket, message = error[:_COMPARED].partition("(")
    message = _LITERAL.sub(lambda literal: literal[1] + _QUOTED.sub("*", literal[2]) + literal[1], message)
    return name + bracket + _starred(message) if bracket else _starred(name)
