"""Stable command name of `clusterkit.runtime.services.exporter`."""

import json
import sys
from pathlib import Path

from clusterkit.runtime.services.exporter import main

main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")))
