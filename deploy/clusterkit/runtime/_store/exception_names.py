"""Stores clusterkit's exceptions under the module names that they had before clusterkit 0.3.0.

Celery stores an exception as module and class name, and rebuilds an unknown class as a plain `Exception`.
With the old names, `except` clauses still match when the client and the worker run different versions.
"""

from __future__ import annotations

import sys
from typing import Any, Final

_RUNTIME: Final = "clusterkit.runtime."
#: Class name -> its module in stored results.
STORED_MODULES: Final = {
    "DeliveredTooOftenError": "clusterkit.runtime.worker.rates",
    "MalformedTaskError": "clusterkit.runtime.worker.validation",
    "NotCallableError": "clusterkit.runtime.builtin.calls",
    "StoreLoginError": "clusterkit.runtime.results",
    "StoreRefusedError": "clusterkit.runtime.results",
    "TaskExitedError": "clusterkit.runtime.worker.failures",
    "TaskMemoryError": "clusterkit.runtime.worker.failures",
    "UnknownQueueError": "clusterkit.runtime.publishing.routes",
}


def stored_module(module: str, name: str) -> str:
    """Return the module name to write to the result store for the exception class `module.name`.

    For clusterkit's exceptions that moved in 0.3.0, this is the former module, which older clients can
    import. For any other exception it is `module`.
    """
    return STORED_MODULES.get(name, module) if module.startswith(_RUNTIME) else module


def with_current_module(stored: Any) -> Any:
    """Return the serialized exception ``stored``, with an `exc_module` in which Celery can find its class.

    Some of clusterkit's exceptions are stored under the module names that they had before version 0.3.0. Any
    other exception, or one whose class this process has not imported, is returned unchanged.
    """
    name = str(stored.get("exc_type")) if isinstance(stored, dict) else ""
    if name in STORED_MODULES and stored.get("exc_module") == STORED_MODULES[name]:
        for module_name, module in sys.modules.copy().items():
            if module_name.startswith(_RUNTIME) and name in vars(module):
                return {**stored, "exc_module": module_name}
    return stored
