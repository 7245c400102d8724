#!/usr/bin/env python3
"""Benchmark one workload in a plain loop, threads, processes, Parallel Python and Celery's pools.

This runs `clusterkit compare`; --help lists the options.

Examples:
  compare.py --work cpu --only multiprocessing,prefork
  compare.py mymodule:resize --args '["picture.png", 200]'
"""

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    command = Path(sys.executable).with_name("clusterkit")
    os.execv(command, [str(command), "compare", *sys.argv[1:]])  # noqa: S606
