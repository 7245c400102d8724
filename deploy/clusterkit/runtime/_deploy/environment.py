"""Start a program with the app's environment variables, byte for byte.

    CLUSTERKIT_ENVIRONMENT=eyJ... python -I -m clusterkit.runtime.base.environment PROGRAM [ARGUMENT]...

systemd, supervisor and Compose each alter values: they strip quotes, cut at `#` or expand `$`. A service
therefore gets all variables in one, as Base64-encoded JSON. If that one is unset, standard input is read.
"""

from __future__ import annotations

import base64
import json
import os
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

VARIABLE: Final = "CLUSTERKIT_ENVIRONMENT"
#: The module name in service commands. It is the same in every release, so that rollbacks work.
COMMAND: Final = "clusterkit.runtime.base.environment"


def packed(variables: Mapping[str, str]) -> str:
    """Encode `variables` as the value of `CLUSTERKIT_ENVIRONMENT`; an empty string if there are none."""
    text = json.dumps(dict(sorted(variables.items())))
    return base64.b64encode(text.encode()).decode() if variables else ""


def unpacked(text: str | bytes) -> dict[str, str]:
    """Decode the result of `packed`."""
    variables: dict[str, str] = json.loads(base64.b64decode(text)) if text else {}
    return variables


def main() -> None:
    """Replace this process with the program named on the command line."""
    environment = dict(os.environb)
    text = environment.pop(VARIABLE.encode(), b"") or sys.stdin.buffer.read()
    # Always UTF-8; os.environ would use the locale's encoding.
    environment |= {name.encode(): value.encode() for name, value in unpacked(text).items()}
    os.execve(sys.argv[1], sys.argv[1:], environment)  # noqa: S606
