"""The app's environment variables in the inventory: names, values, and where secret ones come from."""

from __future__ import annotations

import re
from typing import Annotated, Any, Final

from pydantic import AfterValidator, BeforeValidator, model_validator

from clusterkit.ops.inventory.strict import Model, nothing_as_empty
from clusterkit.ops.inventory.yaml_source import say

#: The keys that have the app's environment variables: of the settings, and of each worker node.
APP_VARIABLES: Final = ("environment", "secrets")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: The kit's own, and those by which a service would find other programs and packages than its release's.
_RESERVED_VARIABLES = re.compile(r"CLUSTERKIT_.*|PATH|PYTHONPATH|PYTHONHOME|NOTIFY_SOCKET")
_NO_SOURCE: Final = (
    "has no source. The inventory never holds the value itself: write where it comes from, such as"
    " {file: secrets.yml}, {variable: NAME} or {command: pass show NAME}"
)


def _variable_name(value: str) -> str:
    if not _VARIABLE.fullmatch(value):
        raise ValueError(
            f"{value!r} is no variable's name: letters, digits and _, not beginning with a digit"
        )
    if _RESERVED_VARIABLES.fullmatch(value):
        raise ValueError(f"{value} is what the kit gives its services: take another name")
    return value


def variable_value(value: str) -> str:
    """Return ``value`` if an environment variable can have it.

    Raises:
        ValueError: says why not, without the value.
    """
    if "\0" in value:
        raise ValueError("holds a NUL, which no environment variable can")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("holds half a character (a surrogate), which is no text") from None
    return value


def _text(value: Any) -> Any:
    # What YAML makes of `no` or `1.10` is not what was written.
    if isinstance(value, str):
        return value
    raise ValueError(f"must be text, not {say(value)}: put it in quotes")


def _secret_source(value: Any) -> Any:
    # Whatever else stands there may be the secret itself: it is not repeated.
    if isinstance(value, (dict, SecretSource)):
        return value
    raise ValueError(_NO_SOURCE)


class SecretSource(Model):
    """Where a secret's value comes from at each deployment; just one of the keys.

    The value has to be text. It is read on the machine that runs `make`.
    """

    file: str | None = None
    """YAML file that has the value under the secret's name, such as `secrets.yml` beside `hosts.yml`. Its
    path is relative to the inventory. It is encrypted with `ansible-vault`, or only its owner can read it."""

    variable: str | None = None
    """Environment variable of who types `make`."""

    command: str | None = None
    """Shell command that prints the value, such as `pass show shop/database`; one line break at the end is
    no part of it."""

    @model_validator(mode="after")
    def _is_one(self) -> SecretSource:
        given = [key for key, value in self.model_dump().items() if value]
        if len(given) > 1:
            raise ValueError(f"has {len(given)} sources ({', '.join(given)}): keep one")
        if not given:
            raise ValueError(_NO_SOURCE)
        return self

    def __str__(self) -> str:
        return next(f"{key} {value}" for key, value in self.model_dump().items() if value)


VariableName = Annotated[str, AfterValidator(_variable_name)]
VariableValue = Annotated[str, BeforeValidator(_text), AfterValidator(variable_value)]
Environment = Annotated[dict[VariableName, VariableValue], BeforeValidator(nothing_as_empty)]
Secret = Annotated[SecretSource, BeforeValidator(_secret_source)]
SecretSources = Annotated[
    dict[VariableName, Secret],
    BeforeValidator(nothing_as_empty),
]
