"""Translate Pydantic validation errors into messages for inventory authors."""

import re
from typing import Any
lazy from collections.abc import Callable

lazy from pydantic import BaseModel
lazy from pydantic_core import ErrorDetails

from clusterkit.ops.inventory.app_variables import AppSecret, SecretSource
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model import Alerts, Ports, Producer, QueueSettings, Settings, Sizes, WorkerNode
from clusterkit.ops.inventory.model.settings import HostSource
from clusterkit.ops.inventory.yaml_source import KeyPath, describe_value
from clusterkit.runtime.util.suggest import did_you_mean

#: Location parts added by Pydantic (dictionary keys and union tags) that do not appear in the YAML.
_INTERNAL_PARTS = {"[key]", "[number]", "[sizes]"}
_SECTIONS: dict[str, type[BaseModel]] = {
    "ports": Ports,
    "alerts": Alerts,
    "hooks": Hooks,
    "hosts_from": HostSource,
}
_KINDS: dict[str, str] = {
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "string": "a string",
    "list": "a list",
    "tuple": "a list",
    "dict": "a mapping",
    "model": "a mapping",
    "path": "a path",
}


def describe(error: ErrorDetails) -> tuple[KeyPath, str]:
    """Return the key path of ``error`` and a readable message."""
    path: KeyPath = tuple(part for part in error["loc"] if part not in _INTERNAL_PARTS)
    kind = error["type"]
    if kind == "extra_forbidden":
        keys = list(_model_at(path[:-1]).model_fields)
        return path, f"unknown key. {did_you_mean(str(path[-1]), keys, otherwise='Keys')}"
    if kind == "missing":
        return path, "is required but missing"
    if kind.endswith("_type"):
        return path, _wrong_type(kind.removesuffix("_type"), error["input"])
    return path, _MESSAGES[kind](error) if kind in _MESSAGES else error["msg"]


def is_consequence(error: ErrorDetails) -> bool:
    """Return whether ``error`` reports an empty list only because Pydantic rejected all the list's items."""
    return error["type"] == "too_short" and bool(error["input"])


def _model_at(path: KeyPath) -> type[BaseModel]:
    model: type[BaseModel] = Settings
    match path:
        case ("secrets", _) | ("worker_nodes", _, "secrets", _):
            model = AppSecret
        case ("alerts", _) | ("broker_url" | "broker_api_url" | "result_url" | "flower_certificate",):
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
    return model


def _wrong_type(wanted: str, value: Any) -> str:
    kind = _KINDS.get(wanted, wanted)
    if value is None:
        return f"has no value: write {kind}, or delete the line"
    message = f"must be {kind}, not {describe_value(value)}"
    if wanted == "int" and isinstance(value, str) and value.removeprefix("-").isdecimal():
        return f"{message}: write {int(value)}"  # YAML also reads an unquoted 08 as a string.
    return message


def _bound(words: str, key: str) -> Callable[[ErrorDetails], str]:
    return lambda error: f"must be at {words} {error.get('ctx', {})[key]}, got {error['input']}"


def _choice(error: ErrorDetails) -> str:
    value, choices = error["input"], re.findall(r"'([^']*)'", error["ctx"]["expected"])
    got = repr(value) if isinstance(value, str) else describe_value(value)
    message = f"must be one of {', '.join(choices)}; got {got}"
    hint = did_you_mean(value, choices) if isinstance(value, str) else ""
    return f"{message}. {hint}" if hint.startswith("Did") else message


_MESSAGES: dict[str, Callable[[ErrorDetails], str]] = {
    "greater_than_equal": _bound("least", "ge"),
    "less_than_equal": _bound("most", "le"),
    "literal_error": _choice,
    "too_short": lambda _: "is empty; add at least one entry",
    "value_error": lambda error: str(error["ctx"]["error"]),
}
