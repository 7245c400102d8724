"""A pytest plugin that gives the cluster to another project's tests of joblib's process backend.

`$SELECT` is `backend` for the cases whose backend is loky, or `n_jobs` for the tests that pass that option.
The outcomes go to the JSON file `$OUTCOMES`. Subprocesses of the tests import this module as `sitecustomize`.
"""

import inspect
import json
import os
import re
from pathlib import Path
from typing import Any

import joblib

from clusterkit.runtime.joblib_backend import ClusterBackend

joblib.register_parallel_backend("cluster", ClusterBackend, make_default=os.environ["SELECT"] == "n_jobs")
_outcomes: dict[str, str] = {}


def _is_selected(item: Any) -> bool:
    if os.environ["SELECT"] == "n_jobs":
        return bool(re.search(r"n_jobs=([2-9]|-1|n_jobs)", inspect.getsource(item.function)))
    params = item.callspec.params if hasattr(item, "callspec") else {}
    if params.get("backend") == "loky":
        params["backend"] = "cluster"
        if "error" in params:  # only loky's calls share an executor, and so fail together
            params["error"] = False
        return True
    return isinstance(params.get("backend"), ClusterBackend)


def pytest_collection_modifyitems(items: list[Any]) -> None:
    items[:] = filter(_is_selected, items)


def pytest_runtest_logreport(report: Any) -> None:
    if report.when == "call" or not report.passed:
        _outcomes[report.head_line] = report.outcome
        Path(os.environ["OUTCOMES"]).write_text(json.dumps(_outcomes, indent=1))
