"""Receivers of Prometheus alerts."""

import re
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, Field, model_validator

from clusterkit.ops.inventory.app_variables import NO_SOURCE, Secret, SecretSource
from clusterkit.ops.inventory.model.fields import MailServer
from clusterkit.ops.inventory.strict import Model

#: The names of the receivers that the other keys define, and of the one for alerts that nobody takes.
_RESERVED: Final = ("slack", "webhook", "mail", "heartbeat", "nobody")
#: Matches `TYPE.KEY` of the settings that Alertmanager's documentation marks as `<secret>`.
_SECRET: Final = re.compile(
    r"(password|secret|token|key|credentials|webhook_url|token_id|Authorization|^slack\.api_url|^webhook\.url)$"
)


def _with_sources(settings: dict[str, Any], path: str) -> dict[str, Any]:
    """Return ``settings`` with each secret's source as a `SecretSource`. Refuse a secret's plain value."""
    result = dict(settings)
    for key, value in settings.items():
        if isinstance(value, dict) and len(value) == 1 and value.keys() <= SecretSource.model_fields.keys():
            result[key] = SecretSource.model_validate(value)
        elif isinstance(value, dict):
            result[key] = _with_sources(value, f"{path}.{key}")
        elif _SECRET.search(f"{path}.{key}") and not isinstance(value, SecretSource):
            raise ValueError(f"{key} {NO_SOURCE}")
    return result


def _receiver(settings: dict[str, Any]) -> dict[str, Any]:
    if not re.fullmatch(r"[a-z0-9]+", str(settings.get("type", ""))):
        raise ValueError("needs a type, such as `type: pagerduty` for Alertmanager's pagerduty_configs")
    return _with_sources(settings, settings["type"])


def _receiver_name(name: str) -> str:
    if name in _RESERVED or not re.fullmatch(r"[a-z][a-z0-9_]*", name):
        raise ValueError(f"invalid name {name!r}: use a-z, 0-9 and _, and none of {', '.join(_RESERVED)}")
    return name


def _sources(settings: dict[str, Any], path: str) -> dict[str, SecretSource]:
    sources = {}
    for key, value in settings.items():
        if isinstance(value, SecretSource):
            sources[f"{path}{key}"] = value
        elif isinstance(value, dict):
            sources |= _sources(value, f"{path}{key}.")
    return sources


class Alerts(Model):
    """The receivers of alerts. See [Set up alerts](../howto/alerts.md)."""

    slack: Secret | None = None
    """Source of the URL of a Slack incoming webhook, such as `{file: secrets.yml}`."""

    webhook: Secret | None = None
    """Source of the webhook URL, such as `{file: secrets.yml}`. It gets Alertmanager's JSON, which chat
    services refuse. The URL is treated as a secret because it often contains a token."""

    mail_to: str = ""
    """Comma-separated recipient addresses."""

    mail_from: str = ""
    """Sender address."""

    mail_server: MailServer = ""
    """SMTP server as `host:port`, such as `smtp.example.org:587`. It must support TLS."""

    mail_user: str = ""
    """SMTP user name, if the server requires authentication."""

    mail_password: Secret | None = None
    """Source of the SMTP password, such as `{file: secrets.yml}`."""

    receivers: dict[
        Annotated[str, AfterValidator(_receiver_name)], Annotated[dict[str, Any], AfterValidator(_receiver)]
    ] = Field(default={})
    """Further receivers by name. Each has a `type`, such as `pagerduty` or `telegram`, and the keys of one
    entry in Alertmanager's `TYPE_configs`. Give each secret as a source."""

    only: dict[str, Literal["page", "ticket"]] = Field(default={})
    """Receivers that take only one severity, such as `{oncall: page, mail: ticket}`."""

    heartbeat: Secret | None = None
    """Source of a URL, such as one of healthchecks.io, that is called every minute while rules are evaluated
    and no receiver keeps failing."""

    @model_validator(mode="after")
    def _check_complete(self) -> Alerts:
        mail = {key: getattr(self, key) for key in ("mail_to", "mail_from", "mail_server")}
        missing = [key for key, value in mail.items() if not value]
        if missing and len(missing) < len(mail):
            raise ValueError(f"email alerts also require {' and '.join(missing)}")
        if bool(self.mail_user) != bool(self.mail_password):
            raise ValueError("mail_user and mail_password must be set together")
        if unknown := sorted(self.only.keys() - self.types.keys()):
            raise ValueError(f"only names {unknown[0]!r}, but the receivers are {list(self.types)}")
        if (self.heartbeat or self.only) and (not self.types or "page" in self.unrouted):
            raise ValueError(
                "no receiver takes the severity `page`, so nobody would hear of an outage: add one"
            )
        return self

    @property
    def types(self) -> dict[str, str]:
        """Each receiver's type in Alertmanager, by name. The heartbeat is not a receiver."""
        own = {"slack": self.slack, "webhook": self.webhook, "mail": self.mail_to}
        types = {name: "email" if name == "mail" else name for name, is_set in own.items() if is_set}
        return types | {name: settings["type"] for name, settings in self.receivers.items()}

    @property
    def unrouted(self) -> tuple[str, ...]:
        """The severities that `only` keeps from every receiver."""
        taken = {self.only.get(name) for name in self.types}
        return tuple(sorted({"page", "ticket"} - taken)) if taken and None not in taken else ()

    @property
    def called(self) -> dict[str, str]:
        """`types`, and the heartbeat."""
        return self.types | ({"heartbeat": "webhook"} if self.heartbeat else {})

    @property
    def secrets(self) -> dict[str, SecretSource]:
        """Each secret's source by its key below `alerts`, such as `receivers.oncall.routing_key`."""
        return _sources(dict(self), "")
