"""Runs the `celery` script without loading its interactive shell.

Celery imports click-repl and prompt_toolkit, 6 MiB in every service, only to offer `celery amqp repl`.
Flower runs a copy of this file, also in older releases, so it must import nothing of clusterkit.
"""

import os
import runpy
import sys
from types import ModuleType

import celery


def main() -> None:
    """Run the script that the first argument names, with the `sys.argv` and `sys.path` that it would have."""
    # These versions call `register_repl` before they load the app, which can then import the real package.
    if (5, 0) <= tuple(map(int, celery.__version__.split(".")[:2])) <= (5, 7):
        placeholder = ModuleType("click_repl")
        vars(placeholder)["register_repl"] = lambda _group: sys.modules.pop("click_repl")
        sys.modules.setdefault("click_repl", placeholder)
    del sys.argv[0]
    if not os.environ.get("PYTHONSAFEPATH"):
        sys.path.insert(0, os.path.dirname(os.path.realpath(sys.argv[0])))  # noqa: PTH120 - gevent patches first
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
