"""The library that workers and producers import.

A cluster runs an app unchanged. A program that submits tasks can connect its app with one call:

```python
from celery import Celery
from clusterkit.runtime import configure

app = configure(Celery("mycompany"))
```

The public API is this package and its modules `client`, `aio`, `bulk`, `executor`, `joblib_backend`,
`errors`, `script` and `testing`. All other modules are internal, although their names have no leading
underscore.
"""

from __future__ import annotations

import importlib

# Importing `typing` would add a fifth to the CPU time of `clusterkit-worker alive`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from clusterkit.runtime.bulk import SubmissionRefusedError, SubmissionTimeoutError, arguments, submit_many
    from clusterkit.runtime.client import connect, wait
    from clusterkit.runtime.configuration import configure
    from clusterkit.runtime.errors import (
        BadInputError,
        ClusterkitError,
        ClusterUnreachableError,
        DeadLetterError,
        InterruptedByUserError,
        JobRefusedError,
        MessageTooLargeError,
        NoClusterError,
        NotAllowedError,
        NotCallableError,
        PublishTimeoutError,
        RefusedError,
        ResultsExpiredError,
        ResultTooLargeError,
        TaskFailedError,
        UnknownTaskError,
        WaitTimeoutError,
    )
    from clusterkit.runtime.executor import ClusterExecutor

__all__ = [
    "BadInputError",
    "ClusterExecutor",
    "ClusterUnreachableError",
    "ClusterkitError",
    "DeadLetterError",
    "InterruptedByUserError",
    "JobRefusedError",
    "MessageTooLargeError",
    "NoClusterError",
    "NotAllowedError",
    "NotCallableError",
    "PublishTimeoutError",
    "RefusedError",
    "ResultTooLargeError",
    "ResultsExpiredError",
    "SubmissionRefusedError",
    "SubmissionTimeoutError",
    "TaskFailedError",
    "UnknownTaskError",
    "WaitTimeoutError",
    "__version__",
    "arguments",
    "configure",
    "connect",
    "submit_many",
    "wait",
]
#: The version of the whole kit. Both distributions read it from here.
__version__ = "1.0.0rc4"

#: The module of each export that is not in `errors`.
_MODULES = {
    "ClusterExecutor": "executor",
    "SubmissionRefusedError": "bulk",
    "SubmissionTimeoutError": "bulk",
    "arguments": "bulk",
    "configure": "configuration",
    "connect": "client",
    "submit_many": "bulk",
    "wait": "client",
}


def __getattr__(name: str) -> Any:
    """Import an export on first use, so that the `clusterkit` command starts without importing Celery."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES.get(name, 'errors')}"), name)
