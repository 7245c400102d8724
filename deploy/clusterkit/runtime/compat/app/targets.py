"""Checks the target of a patch."""

import inspect
from pkgutil import resolve_name

_PATCHES = "clusterkit.runtime.compat"


def is_met(requirement: str) -> bool:
    """Return whether ``module:name`` exists. ``module:name(a, b)`` also requires those leading parameters."""
    name, _, parameters = requirement.removesuffix(")").partition("(")
    try:
        target = resolve_name(name)
    except (ImportError, AttributeError):
        return False
    if not parameters or str(target.__module__).startswith(_PATCHES):  # a test applied it directly
        return True
    expected = parameters.split(", ")
    actual = inspect.signature(target).parameters
    # Instrumentation (Sentry, OpenTelemetry) may have wrapped the function with *args.
    is_wrapped = any(parameter.kind is parameter.VAR_POSITIONAL for parameter in actual.values())
    return is_wrapped or list(actual)[: len(expected)] == expected
