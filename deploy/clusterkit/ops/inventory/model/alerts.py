"""Receivers of Prometheus alerts."""

from __future__ import annotations

from pydantic import model_validator

from clusterkit.ops.inventory.app_variables import (
    Secret,
    SecretSource,
)
from clusterkit.ops.inventory.model.fields import MailServer
from clusterkit.ops.inventory.strict import Model


class Alerts(Model):
    """Alert receivers: a webhook, email, or both."""

    webhook: Secret | None = None
    """Source of the webhook URL, such as `{file: secrets.yml}`. Each alert is posted to the URL as JSON. The
    URL is treated as a secret because it often contains a token."""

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

    @model_validator(mode="after")
    def _check_complete(self) -> Alerts:
        mail = {key: getattr(self, key) for key in ("mail_to", "mail_from", "mail_server")}
        missing = [key for key, value in mail.items() if not value]
        if missing and len(missing) < len(mail):
            raise ValueError(f"email alerts also require {' and '.join(missing)}")
        if bool(self.mail_user) != bool(self.mail_password):
            raise ValueError("mail_user and mail_password must be set together")
        return self

    @property
    def secrets(self) -> dict[str, SecretSource]:
        """Where to read the `webhook` and `mail_password` secrets from, by key. Unset keys are omitted."""
        sources = {"webhook": self.webhook, "mail_password": self.mail_password}
        return {key: source for key, source in sources.items() if source}
