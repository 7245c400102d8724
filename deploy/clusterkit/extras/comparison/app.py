"""The Celery app of the cluster `compare`, which runs the functions that `clusterkit compare` benchmarks.

It calls only functions on an allowlist in the cluster's home directory. `clusterkit compare` writes that
file only for a cluster on loopback, so on any other cluster nothing can be called.
"""

from __future__ import annotations

import functools
import json
import os
from pathlib import Path
from typing import Any, Final

from celery import Celery

from clusterkit.extras.comparison import calls as comparison
from clusterkit.runtime import configure

#: The allowlist: {"functions": [...], "paths": [import paths]}.
ALLOWED_FILE: Final = "comparison.json"
CALL: Final = "comparison.call"
AWAIT: Final = "comparison.await"

app = Celery("comparison")
app.conf.task_routes = {AWAIT: {"queue": "asyncio"}}


@app.task(name=CALL, shared=False)
def call(function: str, arguments: list[Any]) -> Any:
    """Call `function` (`module:function`), or raise `PermissionError` if it is not on the allowlist."""
    _allow(function)
    return comparison.invoke(function, arguments)


@app.task(name=AWAIT, shared=False)
async def call_async(function: str, arguments: list[Any]) -> Any:
    """Await `function` (`module:function`). Raise `PermissionError` if it is not on the allowlist."""
    _allow(function)
    return await comparison.invoke_async(function, arguments)


@functools.cache
def _allow(function: str) -> None:
    """Raise unless `function` is on the allowlist, and extend `sys.path` so that it can be imported."""
    file = Path(os.environ.get("CLUSTERKIT_HOME", os.devnull)) / ALLOWED_FILE
    allowed = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {"functions": []}
    if function not in allowed["functions"]:
        message = (
            f"{function} may not be called here: only clusterkit compare allows functions, on its own cluster"
        )
        raise PermissionError(message)
    comparison.add_paths(allowed["paths"])


configure(app)
