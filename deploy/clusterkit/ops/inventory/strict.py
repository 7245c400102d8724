"""Base class and helpers for the inventory models."""

from typing import Any

from pydantic import BaseModel, ConfigDict


class Model(BaseModel):
    """An immutable model that rejects unknown keys and does not coerce types."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


def none_as_empty(value: Any) -> Any:
    """Convert None (a YAML key without a value) to an empty mapping."""
    return {} if value is None else value
