"""Check that an inventory, the state in `.cluster/<name>/` and the hosts belong to the same cluster.

Comparing cluster names is not enough, because another checkout or inventory can use the same name.

- The state records the folder of its inventory.
- Each cluster has its own certificate authority (CA). A host with another CA belongs to another cluster.
- A single-machine cluster has no CA. The Erlang cookie in its data directory must match the state's cookie.
"""

import contextlib
import hashlib
import json
import re
from contextvars import ContextVar
from shlex import quote
from typing import Final
lazy from collections.abc import Iterator, Mapping
lazy from pathlib import Path

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records import takeover
from clusterkit.runtime.contract import formats
lazy from clusterkit.ops.inventory.model import Cluster

#: In the state directory: the path of the inventory, relative to the checkout if it is inside.
INVENTORY_FILE: Final = "inventory-path"
#: In the state directory: the formats of its files, and of what the cluster's broker and store hold.
FORMATS_FILE: Final = "formats.json"
_FORMATS: Final = (formats.STATE, formats.CONTRACT)
#: In the state's `pki/`: a digest of every CA that the cluster has had. A host may have missed a rotation.
_CA_DIGESTS_FILE: Final = "authorities"
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----", re.DOTALL)

#: The state directories and host names that this process has passed to `check_hosts`.
_checked: set[tuple[Path, frozenset[str]]] = set()
_any_ca: ContextVar[bool] = ContextVar("any_ca", default=False)


def check_inventory(cluster: Cluster) -> None:
    """Raise PreflightError if the cluster's state has a newer format, or comes from another inventory."""
    _check_formats(cluster)
    record = cluster.state_dir / INVENTORY_FILE
    owner = _read(record).rstrip("\n")
    if owner and keystore.has_secrets(cluster) and (cluster.root / owner).resolve() != cluster.directory:
        raise PreflightError(
            f"cluster {cluster.name!r} was deployed from the inventory {cluster.root / owner},"
            f" not from {cluster.directory}; nothing was changed",
            next_step="to deploy a second cluster, rename its inventory folder, which sets the cluster name."
            " If you only moved the inventory, delete the record of its old location:"
            f" rm {quote(str(record))}",
        )


def claim(cluster: Cluster, *, state_only: bool = False) -> None:
    """Record that the cluster's state directory belongs to this inventory. The caller must hold the lock.

    For a single-machine cluster, first check that the data directory (`home`) does not hold another
    checkout's cluster. ``state_only`` skips that check.

    Raises:
        PreflightError: the state directory or the data directory belongs to another inventory or checkout.
    """
    check_inventory(cluster)
    if not state_only:
        _check_home(cluster)
    inside = cluster.directory.is_relative_to(cluster.root)
    path = cluster.directory.relative_to(cluster.root) if inside else cluster.directory
    if _read(cluster.state_dir / INVENTORY_FILE) != f"{path}\n":
        write_private(cluster.state_dir / INVENTORY_FILE, f"{path}\n".encode())
    versions = json.dumps({kind.name: kind.version for kind in _FORMATS})
    if _read(cluster.state_dir / FORMATS_FILE) != versions:
        write_private(cluster.state_dir / FORMATS_FILE, versions.encode())


def _check_formats(cluster: Cluster) -> None:
    """Raise `formats.NewerFormatError` if a newer clusterkit has converted the cluster's data."""
    path = cluster.state_dir / FORMATS_FILE
    try:
        declared = json.loads(_read(path) or "{}")
        for kind in _FORMATS:
            kind.check(declared.get(kind.name), f"cluster {cluster.name!r}")
    except (ValueError, AttributeError) as error:
        raise PreflightError(
            f"cannot read {path}: {error}",
            next_step="delete that file, unless a newer clusterkit has changed the cluster",
        ) from None


@contextlib.contextmanager
def any_ca() -> Iterator[None]:
    """Skip the check that the hosts have this cluster's CA during the block, so the CA can be replaced."""
    token = _any_ca.set(True)
    try:
        yield
    finally:
        _any_ca.reset(token)


def check_hosts(cluster: Cluster, host_cas: Mapping[str, str]) -> None:
    """Check that the hosts belong to this cluster, by comparing their CA certificates with the local ones.

    ``host_cas`` maps each host name to the content of its `ca.pem`, which is empty if the host has no CA yet.

    Raises:
        PreflightError: lists the hosts that have another CA.
    """
    if _any_ca.get():
        return
    pki = cluster.state_dir / "pki"
    recorded = set(_read(pki / _CA_DIGESTS_FILE).split())
    known = recorded | _digests(_read(pki / "ca.pem"))
    found = {host: _digests(pem) for host, pem in sorted(host_cas.items())}
    if foreign := [host for host, digests in found.items() if digests and not digests & known]:
        takeover.refuse(cluster)
        raise PreflightError(
            "no host was changed; these hosts were deployed from another checkout:",
            [f"{host}: the CA certificate {cluster.home}/ca.pem matches none in {pki}" for host in foreign],
            next_step="commit and push the inventory's vault.yml in that checkout, then run git pull here;"
            f" if that checkout is lost, see {keystore.GUIDE}",
        )
    if known != recorded:
        with keystore.publishing(cluster):
            write_private(pki / _CA_DIGESTS_FILE, "".join(f"{digest}\n" for digest in sorted(known)).encode())
    _checked.add((cluster.state_dir, frozenset(cluster.hosts)))


def accepts(cluster: Cluster, host_ca: str) -> bool:
    """Return whether a host's CA certificate ``host_ca`` (PEM) is a current or former CA of ``cluster``.

    Also return True if the host has no CA yet, or if no check is needed (see `needs_host_check`).
    """
    pki, digests = cluster.state_dir / "pki", _digests(host_ca)
    known = {*_read(pki / _CA_DIGESTS_FILE).split(), *_digests(_read(pki / "ca.pem"))}
    return not digests or bool(digests & known) or not needs_host_check(cluster)


def needs_host_check(cluster: Cluster) -> bool:
    """Return whether this process must still verify that the hosts have this cluster's CA certificate."""
    return (
        cluster.has_ca and not _any_ca.get() and (cluster.state_dir, frozenset(cluster.hosts)) not in _checked
    )


def _check_home(cluster: Cluster) -> None:
    if cluster.service_backend != "supervisor" or cluster.home == cluster.state_dir.resolve():
        return
    path = cluster.home / "rabbitmq" / ".erlang.cookie"
    cookie = _read(path)
    if cookie and not (keystore.has_secrets(cluster) and cookie == secrets.of(cluster).erlang_cookie):
        raise PreflightError(
            f"the cluster in {cluster.home} was deployed from another checkout or inventory:"
            f" its Erlang cookie is not the one in {cluster.state_dir}; nothing was changed",
            next_step="run the command in the other checkout, or restore its backup here."
            " To create a separate cluster, set another `home` in the inventory."
            f" If the other checkout and its backups are lost, delete the cookie to pass this check:"
            f" rm {quote(str(path))}",
        )


def _digests(pem: str) -> set[str]:
    """Return a digest of each certificate in ``pem``, ignoring line endings, which terminals alter."""
    return {hashlib.sha256("".join(body.split()).encode()).hexdigest() for body in _CERTIFICATE.findall(pem)}


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError, PermissionError:  # the preflight reports the home of another user
        return ""
