"""Snapshots of the deployment state that all operators share, such as release history and drained hosts.

The hosts store the current snapshot, and the control machine keeps a copy in the files listed in `FILES`. A
host could be compromised, so snapshots are validated: they must not name a path on the control machine or
pass a Jinja template to Ansible.
"""

import json
import os
import re
from typing import Annotated, Any, Final, Self
lazy from pathlib import Path

from pydantic import ConfigDict, Field, model_validator

from clusterkit.ops.inventory.loader import SCALE_FILE
from clusterkit.ops.inventory.model.app_settings import APP_SETTINGS_FILE
from clusterkit.ops.inventory.omitted import ROUTING_FILE, Routing
from clusterkit.ops.inventory.strict import Model
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.runtime import __version__
lazy from clusterkit.ops.inventory.model import Cluster

BASELINE: Final = "baseline.json"
_RELEASES: Final = "releases.json"
#: The text files that all operators share. None may contain a secret in plain text.
FILES: Final = (
    *(_RELEASES, ROUTING_FILE, SCALE_FILE, "drained.json", "variables.json", BASELINE, "sealed"),
    *("takeover.json", "deployed.json", APP_SETTINGS_FILE, "own-vhost"),
)
#: In the state directory: the last snapshot that was read or written, without its files.
STAMP: Final = "snapshot.json"
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]*")
_TEMPLATE: Final = re.compile(r"\{[{%]|#jinja2")

Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
Files = dict[str, tuple[str, Annotated[int, Field(ge=0, lt=2**63)]]]


class Snapshot(Model):
    """One version of a cluster's deployment state, which the hosts store for all of its operators."""

    model_config = ConfigDict(defer_build=True)  # a local cluster never uses it

    version: tuple[int, int] = (0, 0)
    """(epoch, write count). Each command that takes the cluster lock starts a higher epoch."""
    kit: str = __version__
    """The version of clusterkit that last changed the cluster."""
    brokers: tuple[str, ...] = ()
    """The `state_hosts` of the last deployment that reached them (`shared.record_brokers`)."""
    running: str = ""
    """The lock holder's audit entry, cleared on exit. A leftover entry means that its command was killed."""
    files: Files = Field(default={})
    """File name -> (text, modification time in nanoseconds)."""
    archives: dict[Annotated[str, Field(pattern=r"^[\w-]+\.tar$")], Digest] = Field(default={})
    """File name of a release's archive -> digest of its index (`archives`)."""

    @model_validator(mode="after")
    def _check_files(self) -> Self:
        for name, (text, _) in self.files.items():
            try:
                valid = name in FILES and _is_safe(name, text)
            except ValueError, LookupError, TypeError, AttributeError:
                valid = False
            if not valid:
                raise ValueError(f"the file {name!r} is not a deployment state file, or has invalid content")
        return self

    def releases(self) -> list[str]:
        """Return the ids of the deployed releases, newest first, each once."""
        history = json.loads(self.files[_RELEASES][0]) if _RELEASES in self.files else []
        return list(dict.fromkeys(entry["id"] for entry in reversed(history) if not entry.get("withdrawn")))


def _is_safe(name: str, text: str) -> bool:
    if not name.endswith(".json"):
        return True
    value: Any = json.loads(text)
    if name == _RELEASES:
        # Hooks are shell commands, which are only compared.
        value = [{**entry, "hooks": None} for entry in value]
        if not all(_NAME.fullmatch(entry["id"]) for entry in value):
            return False
    elif name == BASELINE:
        value = value["facts"]
    # The first never reaches Ansible, and `deployed.load` validates the second.
    return name in {"drained.json", "deployed.json"} or not _TEMPLATE.search(json.dumps(value))


def paths(cluster: Cluster) -> dict[str, Path]:
    """Return file name -> path on the control machine for the deployment state files that operators share."""
    return {name: cluster.state_dir / name for name in FILES}


def collect(cluster: Cluster) -> Files:
    """Read the local deployment state files. Return file name -> (text, modification time in ns)."""
    return {
        name: (path.read_bytes().decode(), path.stat().st_mtime_ns)
        for name, path in paths(cluster).items()
        if path.exists()
    }


def texts(files: Files) -> dict[str, str]:
    """Return ``files`` without their modification times."""
    return {name: text for name, (text, _) in files.items()}


def apply(cluster: Cluster, snapshot: Snapshot) -> None:
    """Make the control machine's deployment state files match ``snapshot``, the copy stored on the hosts.

    Local files are overwritten or deleted. If this machine has never synchronized with the hosts, its files
    are first backed up to `.cluster/<name>/unshared/`.
    """
    present, is_cache = collect(cluster), bool(stamp(cluster))
    for name, path in paths(cluster).items():
        if present.get(name) == snapshot.files.get(name):
            continue
        if name in present and not is_cache:
            (cluster.state_dir / "unshared").mkdir(mode=0o700, exist_ok=True)
            write_private(cluster.state_dir / "unshared" / name, path.read_bytes())
        if name in snapshot.files:
            text, modified = snapshot.files[name]
            write_private(path, text.encode())
            os.utime(path, ns=(modified, modified))
        else:
            path.unlink()
    save_stamp(cluster, snapshot)


def save_routing(cluster: Cluster, routing: Routing) -> None:
    """Write the deployed queues and task routes to `routing.json` in the cluster's state directory."""
    write_private(cluster.state_dir / ROUTING_FILE, routing.model_dump_json().encode())


def save_app_settings(cluster: Cluster) -> None:
    """Write the settings of the deployed app to the cluster's state directory, for all other commands."""
    if cluster.app_settings:
        history = [setting.model_dump(exclude_defaults=True) for setting in cluster.app_settings]
        write_private(cluster.state_dir / APP_SETTINGS_FILE, json.dumps(history).encode())


def stamp(cluster: Cluster) -> Snapshot | None:
    """Return the metadata of the deployment state last read from or written to the hosts, or None."""
    try:
        return Snapshot.model_validate_json((cluster.state_dir / STAMP).read_bytes())
    except FileNotFoundError, ValueError:
        return None


def save_stamp(cluster: Cluster, snapshot: Snapshot) -> None:
    """Record that the control machine is in sync with ``snapshot``, by saving its metadata in a file."""
    write_private(cluster.state_dir / STAMP, snapshot.model_dump_json(exclude={"files"}).encode())
