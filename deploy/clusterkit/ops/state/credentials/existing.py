"""The URLs and CAs of a cluster's existing servers: read by `up`, and recorded for all other commands.

The record has the logins, so it is kept like the cluster files: private on the control machine, and
encrypted on the hosts (`keystore`).
"""

import hashlib
import json
import re
import ssl
from dataclasses import asdict, fields, replace
from pathlib import Path

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model.existing import GUIDE, KEYS, Existing, parse
from clusterkit.ops.state.credentials import app_environment, cached_files, keystore
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.runtime.contract.cluster_file import replicas_for_majority
from clusterkit.runtime.errors import NoClusterError
lazy from clusterkit.ops.inventory.model import Cluster

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def recorded(cluster: Cluster) -> Existing:
    """Return the record of the last deployment. It is empty if the cluster has its own servers."""
    try:
        content = json.loads((cluster.state_dir / cached_files.EXISTING_FILE).read_bytes())
    except FileNotFoundError:
        return Existing()
    return Existing(
        **{field.name: content[field.name] for field in fields(Existing) if field.name in content}
    )


def of(cluster: Cluster) -> Existing:
    """Return what this command has read, or else the record. Raise `NoClusterError` if that lacks a URL."""
    urls = cluster.existing or recorded(cluster)
    for key in ("broker_url", "result_url"):
        if getattr(cluster, key) and not getattr(urls, key):
            raise NoClusterError(
                f"cluster {cluster.name!r} has not been deployed with its {key}",
                next_step=cluster.command("up"),
            )
    return urls


def confirming_replicas(cluster: Cluster) -> int:
    """Return how many replicas of the result store must confirm a write, be the store own or existing."""
    if not cluster.own_store:
        return of(cluster).store_replicas
    return replicas_for_majority(len(cluster.group("results"))) if cluster.sentinel else 0


def save(cluster: Cluster, found: Existing) -> None:
    """Record ``found`` for all operators. The caller must hold the cluster lock."""
    with keystore.publishing(cluster):
        write_private(cluster.state_dir / cached_files.EXISTING_FILE, json.dumps(asdict(found)).encode())


def read(cluster: Cluster) -> Existing:
    """Read the inventory's URLs and CA files. A command that fetches a secret may prompt for input.

    Raises:
        PreflightError: a value cannot be read or is invalid.
    """
    values, problems = app_environment.top_level(cluster, KEYS)
    for key, text in values.items():
        try:
            if text:
                parse(key, text)
        except ValueError as error:
            problems.append(f"{cluster.secret_places[key]}: {key}: the secret {error}")
    found = Existing(values["broker_url"], values["broker_api_url"], values["result_url"])
    names = {"broker_ca_file": "", "result_ca_file": ""}
    for key in filter(lambda key: getattr(cluster, key) and not problems, names):
        urls = (found.broker, found.api) if key == "broker_ca_file" else (found.store,)
        try:
            names[key] = _copy_ca(cluster, getattr(cluster, key), is_used=any(url.tls for url in urls))
        except ValueError as error:
            problems.append(f"{cluster.secret_places[key]}: {key}: {error}")
    if problems:
        raise PreflightError(
            "nothing was changed; the settings of the existing servers cannot be used:",
            problems,
            next_step=f"fix these problems and run the command again; see {GUIDE}",
        )
    return replace(found, broker_ca=names["broker_ca_file"], store_ca=names["result_ca_file"])


def _copy_ca(cluster: Cluster, written: str, *, is_used: bool) -> str:
    """Copy the certificates of a CA file to the state directory, and return the copy's name.

    The name depends on the content, so a new CA changes nothing for the services until they restart with it.
    """
    if not is_used:
        raise ValueError("has no effect without TLS: use amqps:// or rediss://, or remove this key")
    near, far = (base / Path(written).expanduser() for base in (cluster.directory, cluster.root))
    path = far if far.exists() and not near.exists() else near
    try:
        # Only the certificates: the copy is public, and the file may have a private key too.
        text = "".join(
            f"{certificate}\n" for certificate in _CERTIFICATE.findall(path.read_text("ascii", "ignore"))
        )
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except ssl.SSLError, ValueError:
        raise ValueError(f"{path} has no certificate in PEM format") from None
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    name = f"ca-{hashlib.sha256(text.encode()).hexdigest()[:12]}.pem"
    cluster.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (cluster.state_dir / name).exists():
        write_private(cluster.state_dir / name, text.encode())
    return name
