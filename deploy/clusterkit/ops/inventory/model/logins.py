"""The people who may use Flower."""

import re
from typing import Annotated

from pydantic import AfterValidator

from clusterkit.runtime.contract.logins import COMMANDS, PROXY, LoginRole


def _login_name(value: str) -> str:
    if not re.fullmatch(r"[a-z0-9][a-z0-9._+'@-]{0,253}", value):
        raise ValueError(f"invalid login {value!r}: use a name or an email address, in lower case")
    if value in {COMMANDS, PROXY}:
        raise ValueError(f"the login {value!r} is reserved: choose another name")
    return value


LoginRoles = dict[Annotated[str, AfterValidator(_login_name)], LoginRole]
