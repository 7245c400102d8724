"""Gives a program the app's environment variables byte for byte, whatever runs the program.

systemd, supervisor and Compose each read values in their own way: one takes quotes away, one cuts at `#`,
one fills in what follows a `$`. So a service gets all variables in one, in letters that none of them minds.

    CLUSTERKIT_ENVIRONMENT=eyJ... python -I -m clusterkit.runtime.base.environment PROGRAM [ARGUMENT]...

becomes PROGRAM with them, before any code of the app runs. Without the variable it reads what would be in it
from its standard input.
"""

from __future__ import annotations

import base64
import json
import os
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

#: The variable that has all of the app's.
VARIABLE: Final = "CLUSTERKIT_ENVIRONMENT"
#: The module name in service commands. It is the same in every release, so that rollbacks work.
COMMAND: Final = "clusterkit.runtime.base.environment"


def packed(variables: Mapping[str, str]) -> str:
    """Return ``variables`` as the value of the one variable; an empty text when there are none."""
    text = json.dumps(dict(sorted(variables.items())))
    return base64.b64encode(text.encode()).decode() if variables else ""


def unpacked(text: str | bytes) -> dict[str, str]:
    """Return the variables that were ``packed``."""
    variables: dict[str, str] = json.loads(base64.b64decode(text)) if text else {}
    return variables


def main() -> None:
    """Become the program on the command line."""
    environment = dict(os.environb)
    text = environment.pop(VARIABLE.encode(), b"") or sys.stdin.buffer.read()
    # As UTF-8 whatever the locale: os.environ would encode in that.
    environment |= {name.encode(): value.encode() for name, value in unpacked(text).items()}
    os.execve(sys.argv[1], sys.argv[1:], environment)  # noqa: S606 - becomes it
