"""Types for the app's environment variables and secrets in the inventory."""

import re
from typing import Annotated, Any, Final

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from clusterkit.ops.inventory.strict import Model, none_as_empty
from clusterkit.ops.inventory.yaml_source import describe_value
from clusterkit.runtime.core.config import url_variables

#: Keys that define the app's environment variables, at the top level and in each worker node.
APP_VARIABLES: Final = ("environment", "secrets")
#: The `PATH` of a service, before the app's programs are put in front.
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: Set by clusterkit, or able to make a service load code from outside its release or skip its warm shutdown.
RESERVED_VARIABLES = re.compile(r"CLUSTERKIT_.*|PYTHONPATH|PYTHONHOME|NOTIFY_SOCKET|REMAP_SIGTERM")
REMAP_SIGTERM_EFFECT: Final = "would make a stopping worker kill its running tasks"
NO_SOURCE: Final = (
    "must name the source of the secret, not its value. Use"
    " {file: secrets.yml}, {variable: NAME} or {command: pass show NAME}"
)


def _variable_name(value: str) -> str:
    if not _VARIABLE.fullmatch(value):
        raise ValueError(
            f"invalid variable name {value!r}: use letters, digits and _, not starting with a digit"
        )
    if value == "REMAP_SIGTERM":
        raise ValueError(f"{value} {REMAP_SIGTERM_EFFECT}: remove it, and limit the wait with `stop_timeout`")
    if RESERVED_VARIABLES.fullmatch(value):
        raise ValueError(f"{value} is reserved by clusterkit: choose another name")
    return value


def variable_value(value: str) -> str:
    """Return ``value`` if an environment variable can hold it.

    Raises:
        ValueError: The value is invalid. The message omits the value, which may be a secret.
    """
    if "\0" in value:
        raise ValueError("contains a NUL character, which is not allowed in environment variables")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("contains a lone surrogate, which is not valid UTF-8") from None
    return value


def _placeholder(value: str) -> str:
    if re.search(r"\$\{?CLUSTERKIT_\w*URL", value) and value not in url_variables.KEYS:
        raise ValueError(f"would not be replaced: the whole value must be {' or '.join(url_variables.KEYS)}")
    return value


def _expand_path(variables: dict[str, str]) -> dict[str, str]:
    if "PATH" not in variables:
        return variables
    folders = [SYSTEM_PATH if part in {"$PATH", "${PATH}"} else part for part in variables["PATH"].split(":")]
    for folder in folders:
        if not folder.startswith("/") or "$" in folder:
            raise ValueError(f"PATH contains {folder!r}: use absolute paths and $PATH, as in /opt/bin:$PATH")
    return variables | {"PATH": ":".join(folders)}


def _umask(value: Any) -> Any:
    # A task must be able to use its own files, hence the first digit.
    if isinstance(value, str) and re.fullmatch(r"0?0[0-7]{2}", value):
        return value
    raise ValueError('must be three octal digits in quotes, starting with 0, such as "027"')


def _text(value: Any) -> Any:
    # YAML converts `no` and `1.10`, so the original text cannot be recovered.
    if isinstance(value, str):
        return value
    raise ValueError(f"must be a string, not {describe_value(value)}: put it in quotes")


def _secret_source(value: Any) -> Any:
    # Any other value may be the secret itself, so the error must not include it.
    if isinstance(value, (dict, SecretSource)):
        return value
    raise ValueError(NO_SOURCE)


class SecretSource(Model):
    """The source of a secret's value. Set exactly one key.

    The value must be a string. It is read on the control machine at every deployment.
    """

    file: str | None = None
    """YAML file that maps the secret's name to its value, such as `secrets.yml`, relative to the inventory
    directory. It must be encrypted with `ansible-vault` or readable only by its owner."""

    variable: str | None = None
    """Name of an environment variable on the control machine."""

    command: str | None = None
    """Shell command that prints the value, such as `pass show shop/database`. One trailing newline is
    removed."""

    @model_validator(mode="after")
    def _check_single_source(self) -> SecretSource:
        given = [key for key in SecretSource.model_fields if getattr(self, key)]
        if len(given) > 1:
            raise ValueError(f"has {len(given)} sources ({', '.join(given)}): keep one")
        if not given:
            raise ValueError(NO_SOURCE)
        return self

    def __str__(self) -> str:
        return next(f"{key} {value}" for key, value in self.model_dump().items() if value)


class AppSecret(SecretSource):
    """A secret of the app: its source, and how the app receives it."""

    as_file: bool = False
    """Deliver the secret as a private file, and set the variable to the file's path. The output of `command`
    is then kept byte for byte, and may be binary."""


VariableName = Annotated[str, AfterValidator(_variable_name)]
VariableValue = Annotated[
    str, BeforeValidator(_text), AfterValidator(variable_value), AfterValidator(_placeholder)
]
Environment = Annotated[
    dict[VariableName, VariableValue], BeforeValidator(none_as_empty), AfterValidator(_expand_path)
]
EnvFiles = Annotated[
    tuple[Annotated[str, Field(min_length=1)], ...],
    Field(strict=False),
    BeforeValidator(
        lambda value: [value] if isinstance(value, str) else value, json_schema_input_type=str | list[str]
    ),
]
Umask = Annotated[str, BeforeValidator(_umask)]
Secret = Annotated[SecretSource, BeforeValidator(_secret_source)]
SecretSources = Annotated[
    dict[VariableName, Annotated[AppSecret, BeforeValidator(_secret_source)]],
    BeforeValidator(none_as_empty),
]
