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
    """Return the module name to store for the exception class `name` of `module`."""
    return STORED_MODULES.get(name, module) if module.startswith(_RUNTIME) else module


def with_current_module(stored: Any) -> Any:
    """Return the serialized exception ``stored``, with its old module name replaced by the current name.

    Return ``stored`` unchanged if this process has not imported the exception's class.
    """
    name = str(stored.get("exc_type")) if isinstance(stored, dict) else ""
    if name in STORED_MODULES and stored.get("exc_module") == STORED_MODULES[name]:
        for module_name, module in sys.modules.copy().items():
            if module_name.startswith(_RUNTIME) and name in vars(module):
                return {**stored, "exc_module": module_name}
    return stored
