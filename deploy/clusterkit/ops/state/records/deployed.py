"""The record of what was last deployed to a cluster on hosts: the inventory, the app and the hosts.

All operators share the record. It comes from hosts that could be compromised, so it is validated on reading.
"""

from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model import Cluster, Group
from clusterkit.ops.inventory.strict import Model
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records.revisions import Revision
from clusterkit.ops.state.sharing import shared

_FILE: Final = "deployed.json"
#: What a host name, a user name, a port or an address may look like: no template, and no option for SSH.
WORD: Final = r"^\w[\w.:@-]*$"
_Word = Annotated[str, Field(pattern=WORD)]
Part = Literal["inventory", "app"]
#: The host variables that say where a host is. None of them can run a command on the control machine.
Login = Literal["ansible_host", "ansible_port", "ansible_user", "cluster_address"]


class Stamp(Model):
    """An operator and a time in ISO 8601. The defaults are this command's operator and the current time."""

    who: str = Field(default_factory=audit.person)
    when: str = Field(default_factory=lambda: datetime.now(UTC).isoformat(timespec="seconds"))

    def __str__(self) -> str:
        return f"by {self.who} at {self.when}"


class Version(Stamp):
    """A deployed version of the inventory or of the app."""

    content: dict[str, str]
    """Subject, such as `host h4` or `environment.TZ` -> a digest of its value."""
    revision: Revision | None
    """None if the files were in no Git repository."""


class Machine(Model):
    """A host on which a deployment may have started services."""

    groups: tuple[Group, ...]
    login: dict[Login, _Word]


class Deployed(Model):
    """The whole record. A cluster that runs on this machine has only `logins`."""

    versions: dict[Part, Version] = Field(default={})
    hosts: dict[_Word, Machine] = Field(default={})
    """The hosts of the inventory."""
    signature: str = ""
    """With `hosts_from`, the `source_hosts.signature` of `hosts`."""
    skipped: dict[_Word, Stamp] = Field(default={})
    """The hosts that were unreachable during a deployment, and have not caught up."""
    logins: dict[str, str] = Field(default={})
    """Flower's logins, with their roles."""


def load(cluster: Cluster) -> Deployed:
    """Read the record. Raise `PreflightError` if it is invalid."""
    try:
        return Deployed.model_validate_json((cluster.state_dir / _FILE).read_bytes())
    except FileNotFoundError:
        return Deployed()
    except ValueError as error:
        raise PreflightError(
            f"cannot read what was last deployed from {cluster.state_dir / _FILE}: {error}",
            next_step=f"correct that file's entry in /var/lib/clusterkit-state/{cluster.name}/state.json on"
            " the broker hosts",
        ) from None


def update(cluster: Cluster, **fields: Any) -> None:
    """Replace ``fields`` of the record. The caller must hold the cluster lock."""
    before = load(cluster)
    after = before.model_copy(update=fields)
    if after != before:
        write_private(cluster.state_dir / _FILE, after.model_dump_json(indent=1).encode())
        shared.push(cluster)
