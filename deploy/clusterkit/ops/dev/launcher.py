"""A process that `clusterkit dev` starts in advance, so that the app restarts faster after a file is saved.

    python -P launcher.py celery ARGUMENT...
    python -P launcher.py check APP SOURCE_FOLDER

The launcher imports Celery, which takes two thirds of a small app's start-up time, and then waits. To start
the app, `clusterkit dev` writes one line to the launcher's standard input. That line holds a suffix to
append to the worker's name, such as ``.b``.

This file runs in the app's virtual environment, so it must not import `clusterkit.ops`.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import signal
import sys
import time
import types
from typing import Final

#: Placeholder for the worker name's suffix, such as `.b`, in arguments and in $CLUSTERKIT_SERVICE.
SLOT: Final = "{slot}"
ENTRY_POINT: Final = "clusterkit.runtime.services.entry:app"
#: The path of the socket at which `clusterkit dev` lends its terminal to a debugger.
TERMINAL_VARIABLE: Final = "CLUSTERKIT_DEV_TERMINAL"
#: Sent on that socket when the debugger waits for a line.
READING: Final = b"\0"
#: From prctl(2).
_PR_SET_PDEATHSIG: Final = 1
#: The modules to import in advance, by the first argument. None of them imports the app.
_PRELOADED: Final = {
    "celery": ("clusterkit.runtime.configuration", "clusterkit.runtime.worker.consumer"),
    "check": ("clusterkit.runtime.configuration", "clusterkit.runtime.release.manifest"),
}
#: Seconds for which this process leaves the cores to a service that starts with it.
DELAY_VARIABLE: Final = "CLUSTERKIT_DEV_DELAY"


def check(name: str, source: str) -> None:
    """Import the Celery app ``name``, and print its task names, queues and settings as JSON.

    On failure, print the error and exit. The traceback shows only frames from the app's folder, ``source``.
    """
    from celery.app.utils import find_app  # noqa: PLC0415 - not before gevent's patches

    from clusterkit.runtime.errors import ClusterkitError, report  # noqa: PLC0415
    from clusterkit.runtime.release.import_error import shortened  # noqa: PLC0415
    from clusterkit.runtime.release.manifest import own_output, without_scans  # noqa: PLC0415

    def is_own(file: str) -> bool:  # the folder may also contain clusterkit and virtual environments
        is_library = file == __file__ or "/site-packages/" in file or "/.cluster/" in file
        return file.startswith(source + os.sep) and not is_library

    os.environ["CLUSTERKIT_APP"] = name
    with own_output() as output:
        try:
            json.dump(without_scans(find_app(ENTRY_POINT)), output)
        except ClusterkitError as error:
            sys.exit(report(error))
        except Exception as error:  # noqa: BLE001 - the app's code may raise anything
            sys.exit(shortened(error, is_own).rstrip())
    os._exit(0)  # the workers wait for this, and an orderly exit takes a tenth of a second


def _import_command() -> None:
    """Import Celery's command without its AMQP shell, whose libraries take a sixth of a worker's start."""
    name = "celery.bin.amqp"
    sys.modules[name] = placeholder = types.ModuleType(name)
    vars(placeholder)["amqp"] = importlib.import_module("click").Command("amqp")
    importlib.import_module("celery.bin.celery")
    del sys.modules[name]


def main() -> None:
    """Import Celery, wait for a line on standard input, then run the service named in the arguments."""
    # If `clusterkit dev` is killed, the kernel sends SIGTERM: a warm shutdown.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGTERM))
    kind, *arguments = sys.argv[1:]
    time.sleep(float(os.environ.pop(DELAY_VARIABLE, 0)))
    gc.disable()  # imports make little garbage, and collections would add a sixth to their time
    if kind == "celery":
        importlib.import_module("celery").maybe_patch_concurrency(arguments)
        _import_command()
    for module in _PRELOADED[kind]:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    if terminal := os.environ.get(TERMINAL_VARIABLE):
        importlib.import_module("clusterkit.runtime.worker.debugger").install(terminal, READING)
    line = sys.stdin.readline()
    if not line:
        return
    slot = line.strip()
    arguments = [argument.replace(SLOT, slot) for argument in arguments]
    os.environ["CLUSTERKIT_SERVICE"] = os.environ["CLUSTERKIT_SERVICE"].replace(SLOT, slot)
    importlib.invalidate_caches()  # files were created while this process waited
    if kind == "celery":
        sys.argv = ["celery", "--quiet", *arguments]  # no banner after each save
        sys.exit(importlib.import_module("celery.bin.celery").main())
    else:
        check(*arguments)


if __name__ == "__main__":
    main()
