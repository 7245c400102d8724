"""Importing this module restarts the running script with the Python interpreter in the project's `.venv`."""

import os
import sys
from pathlib import Path

_VENV = (Path(__file__).resolve().parent.parent / ".venv").resolve()

if Path(sys.prefix).resolve() != _VENV:
    if not (_VENV / "bin" / "python").exists():
        sys.exit("error: this checkout has no .venv yet\nnext:  clusterkit up")
    os.execv(_VENV / "bin" / "python", [str(_VENV / "bin" / "python"), *sys.argv])  # noqa: S606
