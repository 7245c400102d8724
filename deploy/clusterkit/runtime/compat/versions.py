"""Detects the installed Celery version, and reports whether clusterkit supports it.

Code that compares Celery versions belongs in the `compat` package only.
"""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from typing import TYPE_CHECKING, Final

import celery
import kombu
from celery.app.defaults import DEFAULTS

from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.tested import (
    TESTED,
    TESTED_LIBRARIES,
    describe_tested,
    describe_tested_libraries,
)

if TYPE_CHECKING:
    from clusterkit.runtime.contract.replies import Degradation

#: (major, minor)
CELERY: Final[tuple[int, int]] = celery.VERSION[:2]
#: Whether this process uses Celery's own worker and producer, unpatched (docs/support.md).
DEGRADED: Final = CELERY not in TESTED
#: Whether a program that only sends tasks gets clusterkit's producer, with its deadline and checks.
CAN_PUBLISH: Final = CELERY in {(5, 4), *TESTED}
#: Whether to use the `backport_*` modules, because the fixes of 5.7 are missing.
NEEDS_BACKPORTS: Final = CELERY < (5, 7)
#: Whether `publish` has this option. An older kombu would send it as a property of the message.
HAS_CONFIRM_TIMEOUT: Final = kombu.VERSION >= (5, 5)
_DETECTS_QUORUM_QUEUES: Final = "worker_detect_quorum_queues" in DEFAULTS

#: The guarantees that do not hold in degraded mode.
SUSPENDED: Final = (
    "publishing fails within 15 s if the broker does not accept a task",
    "a malformed message, SystemExit or MemoryError cannot stop a worker node",
    "a revoked task never starts, even after a node restarts",
    "a task that succeeded, or that is running during a release, does not run again",
    "a task that reaches its hard time limit during an outage is requeued",
    "delayed and rate-limited tasks do not block other tasks",
    "chords and groups finish despite Ignore, ignore_result or a cancelled task",
    "a node leaves an unresponsive broker within seconds",
    "a daylight saving time change skips no scheduled task",
    "failed tasks are kept",
    "custom options of a call arrive in request.properties",
    "`priority_order: redis` keeps the order of priorities",
    "no task of a paused queue starts",
    "pools resize without a restart, and task metrics are complete",
)


def base_class(original: type, backport: type) -> type:
    """Return ``backport`` if the installed Celery lacks the bug fixes of 5.7, otherwise ``original``."""
    return backport if NEEDS_BACKPORTS else original


def degradation() -> Degradation:
    """Report which clusterkit guarantees do not hold because the installed Celery version is untested."""
    return {"celery": celery.__version__, "suspended": list(SUSPENDED)} if DEGRADED else {}


def untested_libraries() -> list[str]:
    """Return the untested series among the libraries that clusterkit patches, as in ``["kombu 5.8"]``.

    They do not cause degraded mode: Celery sets no upper limits on them, so any reinstallation could.
    """
    if DEGRADED:  # nothing is patched
        return []
    untested = []
    for name, (oldest, newest) in TESTED_LIBRARIES.items():
        major, minor = importlib.import_module(name).VERSION[:2]
        if not oldest <= (major, minor) <= newest:
            untested.append(f"{name} {major}.{minor}")
    return untested


@functools.cache
def warn_if_untested() -> None:
    """Warn, once per process, if Celery or one of its libraries is untested."""
    if DEGRADED:
        problem = (
            f"runs in degraded mode, because Celery {celery.__version__} is untested. Some guarantees do not"
            f" hold: sending a task can block forever, for example. Install {describe_tested()}"
        )
    elif libraries := untested_libraries():
        problem = (
            f"is untested with {', '.join(libraries)}, so its guarantees may not hold."
            f" Install {describe_tested_libraries()}"
        )
    else:
        return
    warnings.warn(f"clusterkit {problem}, or upgrade clusterkit (docs/support.md)", stacklevel=2)


def require_eager_imports() -> None:
    """Raise `BadInputError` if all imports of this process are lazy, as Python 3.15 allows (PEP 810)."""
    if getattr(sys, "get_lazy_imports", str)() == "all":
        raise BadInputError(
            "lazy imports are on for the whole process, so Celery would miss tasks and signal handlers,"
            " including its built-in tasks",
            next_step="remove PYTHON_LAZY_IMPORTS=all, -X lazy_imports=all or sys.set_lazy_imports();"
            " use `lazy import` for single modules (docs/reference/init.md#the-apps-python-version)",
        )


def require_quorum_queues() -> None:
    """Raise `BadInputError` if the installed Celery cannot consume from a quorum queue."""
    if not (_DETECTS_QUORUM_QUEUES or hasattr(kombu.Connection, "qos_semantics_matches_spec")):
        raise BadInputError(
            f"Celery {celery.__version__} with kombu {kombu.__version__} cannot consume from the"
            " cluster's queues: it sets a global prefetch count, which quorum queues reject",
            next_step=f"require {describe_tested()} in your app; if a dependency pins another version,"
            " override it with `dependency_overrides` in the inventory",
        )


def require_backend_hooks(owner: object, *names: str) -> None:
    """Raise `BadInputError` if a newer Celery has removed ``names`` from its Redis backend's ``owner``."""
    missing = [name for name in names if not hasattr(owner, name)]
    if missing and not NEEDS_BACKPORTS:
        raise BadInputError(
            f"Celery {celery.__version__} cannot use the cluster's result store: it has no {missing[0]}",
            next_step=f"upgrade clusterkit, or require {describe_tested()} in your app",
        )


def disable_global_prefetch(connection: kombu.Connection) -> None:
    """Make a Celery before 5.5 set its prefetch count per consumer, as quorum queues require."""
    if not _DETECTS_QUORUM_QUEUES:
        connection.transport.qos_semantics_matches_spec = lambda _: True
