"""Validation of task arguments."""

from __future__ import annotations

import functools
import inspect
import reprlib
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from pydantic import ConfigDict, ValidationError, validate_call

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")
R = TypeVar("R")


def checked(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate `function` to validate its arguments strictly against their annotations: `"5"` is not an int.

    Unlike Celery's `pydantic=True`, this also validates types such as `Annotated[int, Field(ge=0)]`. An
    invalid argument raises `ValueError`, because a client cannot rebuild pydantic's error from a JSON result.
    """
    signature = inspect.signature(function)
    validated = validate_call(config=ConfigDict(strict=True))(function)

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            arguments = signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise ValueError(f"{function.__name__}: {error}") from None
        try:
            # By name, so that the message shows "n" and not "argument 0".
            return validated(**arguments)  # type: ignore[call-arg]
        except ValidationError as error:
            raise ValueError(f"{function.__name__}: {_describe(error)}") from None

    # Celery checks the argument count at submission time and reads it from here.
    wrapper.__signature__ = signature  # type: ignore[attr-defined]
    return wrapper


def _describe(error: ValidationError) -> str:
    faults = error.errors(include_url=False)
    listed = [
        f"{'.'.join(str(part) for part in fault['loc'])}: {fault['msg']}, not {reprlib.repr(fault['input'])}"
        for fault in faults[:3]
    ]
    more = [f"and {len(faults) - 3} more"] if len(faults) > len(listed) else []
    return "; ".join(listed + more)
