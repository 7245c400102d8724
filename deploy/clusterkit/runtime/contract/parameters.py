"""The parameters of a task as text, such as ``(to, body=...)``.

A manifest records this text, and a sender that has a task's code puts it into `HEADER`. Only the shape of a
call is described, not types or defaults.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterator, Mapping
from inspect import Parameter
from typing import Any, Final

from clusterkit.runtime.contract import workflow

if sys.version_info >= (3, 14):
    from annotationlib import Format

    #: ``inspect.signature`` for the app's functions, whose annotations may name types that are not imported.
    signature_of = functools.partial(inspect.signature, annotation_format=Format.STRING)
else:
    signature_of = inspect.signature

#: Has a line such as ``mail.send(to, body=...)`` for each task of the message that the sender has.
HEADER: Final = "clusterkit-parameters"
#: Characters of `HEADER`, enough for several hundred task names. All headers must fit in a frame of 128 KiB.
_LONGEST_HEADER: Final = 32_768
#: The parameters of a task that hides its real ones.
_ANY: Final = "(*args, **kwargs)"
#: The prefixes of the built-in tasks, and of the modules whose wrappers pass the arguments on unchanged.
_BUILT_IN: Final = ("celery.", "clusterkit.")
#: The executor's task. Its message has a keyword only if the previous release's workers must defer it.
_CALL: Final = "clusterkit.call"
#: The methods of a task class that can change the arguments of a call.
_HOOKS: Final = ("__call__", "apply_async", "before_start")
_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def of_message(
    tasks: Mapping[str, Any], name: str, body: Any, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the parameters of the tasks that a message calls: those in ``tasks``, or else ``inherited``."""
    names = dict.fromkeys(
        step.name
        for step in workflow.steps(name, body)
        if not step.name.startswith(_BUILT_IN) or (step.name == _CALL and step.kwargs)
    )
    return {
        name: of_task(tasks[name])[0] if name in tasks else inherited[name]
        for name in names
        if name in tasks or name in inherited
    }


def to_header(described: Mapping[str, str]) -> str:
    """Return `HEADER` for a dict of task name -> parameters. Later steps that do not fit are left out."""
    text = "".join(f"{name}{parameters}\n" for name, parameters in described.items())
    return text[:_LONGEST_HEADER].rpartition("\n")[0]


@functools.lru_cache(maxsize=256)
def from_header(text: str | None) -> Mapping[str, str]:
    """Reverse `to_header`. Accept any text."""
    lines = (line.rpartition("(") for line in (text or "").splitlines())
    return {name: f"({rest}" for name, _, rest in lines}


@functools.lru_cache(maxsize=4_096)
def of_task(task: Any) -> tuple[str, bool]:
    """Return the parameters of ``task``, and whether the app's own code can change a call on its way."""
    if hasattr(task, "flush_interval"):  # celery-batches passes a list of requests instead
        return _ANY, True
    try:
        # `__wrapped__` is the function as declared: a monitoring agent may replace `run`, in workers only.
        layers = [*_layers(task.__call__), *_layers(getattr(task, "__wrapped__", task.run))]
    except (TypeError, ValueError):  # compiled code may have no signature
        return _ANY, True
    hooks = [getattr(type(task), name) for name in _HOOKS]
    # The outermost function that names all its parameters, or else the innermost, describes the call.
    options: dict[str, Parameter] = {}
    while len(layers) > 1 and any(parameter.kind in _VARIADIC for parameter in layers[0][1]):
        wrapper, parameters = layers.pop(0)
        hooks.append(wrapper)
        options |= {parameter.name: parameter for parameter in parameters if parameter.default is ...}
    named = {parameter.name: parameter for parameter in layers[0][1]}
    for name, option in options.items():  # a wrapper's own keywords
        named.setdefault(name, option.replace(kind=Parameter.KEYWORD_ONLY))
    signature = inspect.Signature(sorted(named.values(), key=lambda parameter: parameter.kind))
    return str(signature).replace("=Ellipsis", "=..."), not all(map(_is_transparent, hooks))


def _layers(function: Any) -> Iterator[tuple[Any, list[Parameter]]]:
    """Yield ``function`` and each function that it wraps, with its unbound parameters."""
    bound = 0
    for _ in range(sys.getrecursionlimit()):
        if inspect.ismethod(function):
            function, bound = function.__func__, bound + 1
        declared = signature_of(function, follow_wrapped=False).parameters.values()
        parameters = [
            Parameter(given.name, given.kind, default=given.empty if given.default is given.empty else ...)
            for at, given in enumerate(declared)
            if at >= bound or given.kind not in _POSITIONAL
        ]
        yield function, parameters
        if not hasattr(function, "__wrapped__"):
            return
        function = function.__wrapped__
    raise ValueError("the function wraps itself")


def _is_transparent(function: Any) -> bool:
    # Not `__module__`, which `functools.wraps` copies.
    return bool(getattr(function, "__globals__", {}).get("__name__", "").startswith(_BUILT_IN))
