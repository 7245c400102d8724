"""Pydantic's validation errors in the words of somebody who writes an inventory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, get_args

from clusterkit.ops.inventory.app_variables import SecretSource
from clusterkit.ops.inventory.autoscale import Autoscale
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model import (
    Alerts,
    Ports,
    Producer,
    QueueSettings,
    Settings,
    Sizes,
    WorkerNode,
)
from clusterkit.ops.inventory.yaml_source import say
from clusterkit.runtime._util.suggest import did_you_mean

if TYPE_CHECKING:
    from collections.abc import Callable

    from pydantic import BaseModel
    from pydantic_core import ErrorDetails

    from clusterkit.ops.inventory.yaml_source import KeyPath

#: Parts of a place that nobody has written: a key itself, and a kind of value where there are several.
_PYDANTICS = {"[key]", "[number]", "[sizes]"}
_SECTIONS: dict[str, type[BaseModel]] = {
    "ports": Ports,
    "alerts": Alerts,
    "hooks": Hooks,
    "autoscale": Autoscale,
}
_KINDS: dict[str, str] = {
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "string": "text",
    "list": "a list",
    "tuple": "a list",
    "dict": "a mapping",
    "model": "a mapping",
    "path": "a path",
}


def describe(error: ErrorDetails) -> tuple[KeyPath, str]:
    """Return where ``error`` is in the settings, and what it says to a person."""
    path: KeyPath = tuple(part for part in error["loc"] if part not in _PYDANTICS)
    kind = error["type"]
    if kind == "extra_forbidden":
        return path, f"unknown key. {did_you_mean(str(path[-1]), _fields(path[:-1]), otherwise='Keys')}"
    if kind == "missing":
        return path, "is required and missing"
    if kind.endswith("_type"):
        return path, _wrong_type(kind.removesuffix("_type"), error["input"])
    return path, _MESSAGES.get(kind, _as_it_is)(error)


def is_consequence(error: ErrorDetails) -> bool:
    """Return whether ``error`` only follows from others: a list counts as empty when each entry is wrong."""
    return error["type"] == "too_short" and bool(error["input"])


def _fields(path: KeyPath) -> list[str]:
    """Return the keys that the mapping at ``path`` can have."""
    model: type[BaseModel] = Settings
    match path:
        case ("secrets", _) | ("worker_nodes", _, "secrets", _) | ("alerts", _):
            model = SecretSource
        case ("worker_nodes", _, "concurrency"):
            model = Sizes
        case ("worker_nodes", *_):
            model = WorkerNode
        case ("producers", *_):
            model = Producer
        case ("queues", _):
            model = QueueSettings
        case (str(key),):
            model = _SECTIONS.get(key, Settings)
    return list(model.model_fields)


def _wrong_type(wanted: str, value: Any) -> str:
    message = f"must be {_KINDS.get(wanted, wanted)}, not {say(value)}"
    if wanted == "int" and isinstance(value, str) and value.removeprefix("-").isdecimal():
        return f"{message}: write {int(value)}"  # 08 is text without quotes, too
    return message


def _bound(words: str, key: str) -> Callable[[ErrorDetails], str]:
    return lambda error: f"must be at {words} {error.get('ctx', {})[key]}, is {error['input']}"


def _choice(error: ErrorDetails) -> str:
    value, field = error["input"], error["loc"][-1]
    model = WorkerNode if error["loc"][0] == "worker_nodes" else Settings
    choices = get_args(model.model_fields[str(field)].annotation)
    message = (
        f"must be one of {', '.join(choices)}; is {repr(value) if isinstance(value, str) else say(value)}"
    )
    hint = did_you_mean(value, choices) if isinstance(value, str) else ""
    return f"{message}. {hint}" if hint.startswith("Did") else message


def _own(error: ErrorDetails) -> str:
    return str(error["ctx"]["error"])


def _as_it_is(error: ErrorDetails) -> str:
    return error["msg"]


_MESSAGES: dict[str, Callable[[ErrorDetails], str]] = {
    "greater_than_equal": _bound("least", "ge"),
    "less_than_equal": _bound("most", "le"),
    "literal_error": _choice,
    "too_short": lambda _: "is empty; it needs at least one entry",
    "value_error": _own,
}
