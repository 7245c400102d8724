"""Keeps the module names of 1.0.0rc2 that service definitions, exports, messages and results contain.

Their reader may be older or newer than their writer, so every version writes the former name
(docs/decisions/0051-rooms.md). Code imports the current name.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec, SourceFileLoader

# As in the package's `__init__`: every probe imports this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import TypeVar

    _Class = TypeVar("_Class", bound=type)

_PACKAGE = "clusterkit.runtime."
#: Former name -> current name.
MOVED = {
    _PACKAGE + former: _PACKAGE + current
    for former, current in {
        # `ops` starts these inside a release, which may be older than the command.
        "_deploy.environment": "release.environment",
        "_deploy.hook": "release.hook",
        "_deploy.manifest": "release.manifest",
        "_worker.execute.asyncio_pool": "worker.execute.asyncio_pool",
        # These have classes with the decorator `keep`.
        "_config.task_keys": "core.config.task_keys",
        "_publish.connecting": "core.publish.connecting",
        "_publish.routes": "core.publish.routes",
        "_store.backend": "core.store.backend",
        "_store.connection": "core.store.connection",
        "_worker.receive.validation": "worker.receive.validation",
        "_worker.settle.deferral": "worker.settle.deferral",
        "_worker.settle.failures": "worker.settle.failures",
        "_worker.settle.republish": "worker.settle.republish",
    }.items()
}


def install() -> None:
    """Make the names in `MOVED` work with `import` and with `python -m`."""
    sys.meta_path.append(_Finder())


def keep(kind: _Class) -> _Class:
    """Store and pickle the class ``kind`` under the former name of its module.

    A result names the module of its exception, and a pickled `AsyncResult` that of its backend.
    """
    (former,) = (former for former, current in MOVED.items() if current == kind.__module__)
    sys.modules[former] = sys.modules[kind.__module__]  # Celery imports nothing to decode an exception
    kind.__module__ = former
    return kind


class _Finder:
    """Finds the former modules, and their packages, which are empty."""

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        if name in MOVED:
            from importlib.util import find_spec  # noqa: PLC0415 - few processes need it

            path = str(getattr(find_spec(MOVED[name]), "origin", None))
            return ModuleSpec(name, _Loader(name, path), origin=path)
        if name.startswith(_PACKAGE) and any(former.startswith(f"{name}.") for former in MOVED):
            return ModuleSpec(name, None, is_package=True)
        return None


class _Loader(SourceFileLoader):
    """Gives `python -m` the current module's code, and `import` that module itself instead of a copy."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
