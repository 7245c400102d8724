"""Shortens the text of a traceback to what its reader looks for: the frames of the app."""

from __future__ import annotations

import re
from typing import Final

from clusterkit.runtime.util.plurals import counted

#: What precedes a module's own path: the folder of installed packages, of Python, or of a release's app.
_FOLDER: Final = re.compile(
    r'  File "(?:[^"\n]*/(?:(?:site|dist)-packages/|(?=clusterkit/runtime/))'
    r'|[^"\n]*/(?:lib/python3[\w.]*|releases/[^/"\n]+/app)/)'
)
#: Consecutive frames of these packages, each with its source lines. An exception group indents them.
_FRAMEWORK: Final = re.compile(
    r'(?:^([ |]*)  File "(?:celery|billiard|clusterkit)/.*\n(?:\1    .*\n)*)+', re.MULTILINE
)


def folded(traceback: str) -> str:
    """Return ``traceback`` with short paths, and one line in place of Celery's and clusterkit's frames."""

    def fold(frames: re.Match[str]) -> str:
        return f"{frames[1]}  ... {counted(frames[0].count('  File '), 'frame')} of Celery and clusterkit\n"

    return _FRAMEWORK.sub(fold, _FOLDER.sub('  File "', traceback))
