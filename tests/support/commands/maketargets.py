"""The `make` command line that has a target for every `clusterkit` command."""

from pathlib import Path
from typing import Final

MAKE: Final = ("make", "--file", str(Path(__file__).with_name("commands.mk")))
