"""Converts the JSON of an older backup, so that `backup` knows one format and today's inventory keys."""

import base64
import hmac
import io
import json
from pathlib import Path, PurePosixPath
from typing import Any, Final
lazy from collections.abc import Iterator

import yaml
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.loader import VAULT_FILE
from clusterkit.ops.state.credentials import keystore, vault
from clusterkit.runtime.contract import formats
from clusterkit.runtime.release.checks import rules

#: Removed top-level keys, and what the user may have to do instead.
_REMOVED: Final = frozendict(
    {
        "apps": "give each further app its own cluster, or a broker_url and result_url",
        "autoscale": "let your platform scale external nodes (docs/howto/external-workers.md)",
        "keep_db_connections": "use PgBouncer (docs/howto/django.md#cautions)",
        "logs": "let syslog-ng send the journal (docs/howto/operate.md#read-logs-and-traces)",
        "outbox": "nothing publishes the tasks in the table clusterkit_outbox; use delay_on_commit",
    }
)


def migrate(content: dict[str, Any], version: int, path: Path) -> list[str]:
    """Convert ``content``, the JSON of the backup ``path``, in place. Describe each setting that it loses.

    Raises:
        PreflightError: the secrets in a backup of format 1 cannot be decrypted.
        ValueError, KeyError, TypeError: the content is not that of a backup.
    """
    for name in ("modes", "shared"):
        content.setdefault(name, {})
    if version == 1:
        content["state"] = _vault_files(content, path)
    losses = []
    for files in (content["inventory"], content["shared"]):
        for name in files:
            if files is content["shared"] or _has_settings(name):
                files[name], removed = _without_removed_keys(files[name], content)
                losses += [f"{name}: the removed key {what}" for what in removed]
    return losses


def _vault_files(content: dict[str, Any], path: Path) -> dict[str, str]:
    """Return a vault and its password for `secrets.yml` and `pki/pki.yml`, if the backup has those.

    The hosts' certificates are left out; the deployment issues new ones from the same CA.
    """
    stored = [base64.b64decode(content["state"].get(name, "")) for name in ("secrets.yml", "pki/pki.yml")]
    if not stored[0]:  # the inventory has the vault
        return {}
    given = vault.from_environment() if any(text.startswith(vault.ENCRYPTED) for text in stored) else None
    passwords, ca = (_secrets(text, given, path) for text in stored)
    ca.pop("hosts", None)
    # Flower and the result store once had one password each.
    if isinstance(passwords.get("flower"), str):
        passwords["flower"] = {"admin": passwords["flower"]}
    if isinstance(passwords.get("results"), str):
        del passwords["results"]
    # Derived, so that a repeated restore recognizes the vault that it has written. No host has the CA's key.
    seed = json.dumps([passwords, ca], sort_keys=True).encode()
    key, password = (hmac.digest(seed, purpose, "sha256") for purpose in (b"key", b"password"))
    converted = {
        "format": formats.VAULT.version,
        "cluster": content["cluster"],
        "revision": 1,
        "changed": content["made"],
        "key": base64.urlsafe_b64encode(key).decode(),
        "passwords": passwords,
        "ca": ca,
    }
    # Only a cluster on hosts has a CA, and only that takes its vault password from the environment.
    own = given if ca else None
    files = {
        VAULT_FILE: (own or vault.Vault(typed=password.hex())).encrypt(yaml.safe_dump(converted).encode())
    }
    if not own:
        files[keystore.PASSWORD_FILE] = f"{password.hex()}\n".encode()
    return {name: base64.b64encode(text).decode() for name, text in files.items()}


def _secrets(stored: bytes, given: vault.Vault | None, path: Path) -> dict[str, Any]:
    if stored.startswith(vault.ENCRYPTED):
        if not (given and given.opens(stored)):
            raise PreflightError(
                f"the secrets in the backup {path} are encrypted with the cluster's vault password",
                next_step=f"set {vault.PASSWORD_VARIABLE} to that password",
            )
        stored = given.decrypt(stored, path)
    try:
        return dict(yaml.safe_load(stored) or {})
    except yaml.YAMLError:
        raise ValueError("its secrets are not valid YAML") from None  # the parser's error quotes the file


def _has_settings(name: str) -> bool:
    path = PurePosixPath(name)
    is_for_all = PurePosixPath("group_vars/all") in {path.parent, path.with_suffix("")}
    return is_for_all and path.suffix in {"", ".yml", ".yaml", ".json"}


def _without_removed_keys(encoded: str, content: dict[str, Any]) -> tuple[str, list[str]]:
    """Return a settings file without removed keys but with its comments, and what was removed."""
    editor = YAML()
    editor.preserve_quotes, editor.width = True, 4_096
    try:
        settings = editor.load(base64.b64decode(encoded))
    except YAMLError:  # the loader reports it, with its line
        return encoded, []
    if not isinstance(settings, dict):
        return encoded, []
    _drop_further_apps(settings.get("apps") or (), content)
    removed = list(_remove_keys(settings))
    if not removed:
        return encoded, []
    editor.dump(settings, edited := io.BytesIO())
    return base64.b64encode(edited.getvalue()).decode(), removed


def _remove_keys(settings: dict[str, Any]) -> Iterator[str]:
    if settings.get("logs"):
        settings.setdefault("log_format", "json")  # the log shipper implied it
    for key in sorted(_REMOVED.keys() & settings.keys()):
        del settings[key]
        yield f"{key}: {_REMOVED[key]}"
    ports = settings.get("ports") or {}
    if "flower_viewer" in ports:
        ports["flower_backend"] = ports.pop("flower_viewer")
        yield "ports.flower_viewer: ports.flower_backend has its value"
    if ports.pop("flower_admin", None):
        yield "ports.flower_admin: all logins use one address"
    for node in settings.get("worker_nodes") or ():
        if node.pop("may_declare_queues", None) is not None:
            yield f"may_declare_queues of node {node['name']}: list its queues in the inventory"
    acceptable = {rule.id for rule in rules.every() if rule.acceptable}
    for finding in [name for name in settings.get("accepted_findings") or () if name not in acceptable]:
        settings["accepted_findings"].remove(finding)
        yield f"accepted_findings: {finding}, which is no finding that can be accepted"


def _drop_further_apps(apps: Any, content: dict[str, Any]) -> None:
    """Leave out the virtual hosts of further apps, which a restore would take for the user's own."""
    vhosts = {f"{content['cluster']}.{app['name']}" for app in apps}
    for section, items in content["definitions"].items():
        if vhosts and isinstance(items, list):
            key = "name" if section == "vhosts" else "vhost"
            items[:] = [item for item in items if item.get(key) not in vhosts]
