"""Reads the class names that older results and pickles contain."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any, Final

_PACKAGE: Final = "clusterkit.runtime."
#: Stored module name -> the current module, and the classes that were stored under the old name.
CLASSES: Final = {
    "_config.task_keys": ("core.config.task_keys", "TaskKeyError"),
    "_publish.connecting": ("core.publish.connecting", "TurnedAwayError"),
    "_publish.routes": ("core.publish.routes", "UnknownQueueError"),
    "_store.backend": ("core.store.backend", "Backend"),
    "_store.connection": (
        "core.store.connection",
        *("NotConfirmedError", "StoreLoginError", "StoreRefusedError", "TransientReplyError"),
    ),
    "_worker.receive.validation": ("worker.receive.validation", "MalformedTaskError"),
    "_worker.settle.deferral": ("worker.settle.deferral", "IncompatibleCallError"),
    "_worker.settle.failures": ("worker.settle.failures", "TaskExitedError", "TaskMemoryError"),
    "_worker.settle.republish": ("worker.settle.republish", "DeliveredTooOftenError"),
}


class _StoredModule(ModuleType):
    """An old module name, which imports the current module only when one of its classes is read."""

    def __getattr__(self, name: str) -> Any:
        current, *classes = CLASSES[self.__name__.removeprefix(_PACKAGE)]
        if name not in classes:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_PACKAGE + current), name)


def register_class_names() -> None:
    """Register the module names of `CLASSES` in ``sys.modules``, where Celery and pickle look first."""
    for name in CLASSES:
        sys.modules[_PACKAGE + name] = _StoredModule(_PACKAGE + name)
