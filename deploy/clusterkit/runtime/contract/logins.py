"""Who may use Flower: the file that a deployment writes beside Flower's configuration."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field
from typing import Final, Literal

LoginRole = Literal["viewer", "administrator"]
FILE: Final = "logins.json"
#: The login with which commands read the pages.
COMMANDS: Final = "clusterkit"
#: The login of a single sign-on proxy, and the header in which that proxy names the person.
PROXY, PROXY_HEADER = "single-sign-on", "X-Forwarded-Email"


@dataclass(frozen=True)
class Logins:
    """The role and the password of each login. A person who uses single sign-on has only a role."""

    roles: dict[str, LoginRole]
    passwords: dict[str, str] = field(repr=False)

    def identify(self, user: str, password: str, forwarded: str) -> str | None:
        """Return the name that a request has proven, which may have no role, or None.

        ``forwarded`` is the value of `PROXY_HEADER`, and counts only with the proxy's password. ``user`` is
        then ignored, because oauth2-proxy sends the person's name there too. The proxy can name only an
        email address, because a provider's user `admin` is not the login `admin`. Any other name gives "".
        """
        if self._accepts(PROXY, password):
            return forwarded.lower() if "@" in forwarded else ""
        return user if self._accepts(user, password) else None

    def _accepts(self, login: str, password: str) -> bool:
        expected = self.passwords.get(login, "")
        return bool(expected) and hmac.compare_digest(expected.encode(), password.encode())
