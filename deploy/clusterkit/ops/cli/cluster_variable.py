"""The environment variable that selects a cluster. The quick parser of `submit` imports this too."""

import sys
from typing import Final

VARIABLE: Final = "CLUSTER"


def announce(name: str) -> None:
    """Say that the cluster ``name`` comes from `VARIABLE`, which a shell may have for another purpose."""
    sys.stderr.write(f"note: the cluster is {name}, from ${VARIABLE}\n")
    sys.stderr.flush()
