"""Keeps the check of a chain's or chord's earlier tasks from blocking while the result store is down."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from celery.result import AsyncResult

from clusterkit.runtime.compat.results.result_consumer import try_reading

_check_parents: Final = AsyncResult._maybe_reraise_parent_error  # type: ignore[attr-defined, unused-ignore]


def patch_parent_checks() -> None:
    """Make ``get(timeout=...)`` of a chain or chord time out while the result store is down."""
    AsyncResult._maybe_reraise_parent_error = _try_checking_parents  # type: ignore[attr-defined, unused-ignore]


def _try_checking_parents(result: Any) -> None:
    try_reading(result.backend, partial(_check_parents, result))
