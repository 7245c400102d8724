"""Keeps the check of a chain's or chord's earlier tasks from blocking or failing the wait for its result."""

from __future__ import annotations

from functools import partial
from typing import Any

from celery.result import AsyncResult, ResultSet
from kombu.exceptions import DecodeError

from clusterkit.runtime.compat.results.result_consumer import try_reading


def patch_parent_checks() -> None:
    """Make ``get()`` of a chain or chord time out while the store is down, and skip undecodable parents."""
    AsyncResult._maybe_reraise_parent_error = _try_checking_parents  # type: ignore[attr-defined, unused-ignore]


def _try_checking_parents(result: Any) -> None:
    try_reading(result.backend, partial(_throw_first_failure, [*result._parents()][::-1]))


def _throw_first_failure(results: list[Any]) -> None:
    for result in results:
        try:
            result.maybe_throw()
        except DecodeError:
            if isinstance(result, ResultSet):
                _throw_first_failure(result.results)
            elif result._cache:  # the task itself has failed with this error
                raise
