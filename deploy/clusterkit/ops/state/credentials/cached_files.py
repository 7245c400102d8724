"""A clone's plain copies of the connection files and CA certificates that `keystore` keeps on the hosts."""

import json
from typing import Any, Final
lazy from collections.abc import Mapping
lazy from pathlib import Path

from clusterkit.ops.state.credentials.vault import bytes_of, write_private
from clusterkit.runtime.contract.cluster_file import OWN_PRODUCERS
lazy from clusterkit.ops.inventory.model import Cluster

#: In the state directory: the record of `state.existing`.
EXISTING_FILE: Final = "existing-servers"
#: In the state directory: the record of `records.configurations`.
CONFIGURATIONS_FILE: Final = "configurations"
_TRUSTED_CAS: Final = "pki/ca.pem"
#: Patterns of the files in the state directory that are rebuilt from `sealed`.
_CACHED: Final = (
    *(f"{name}.json" for name in ("operator", *OWN_PRODUCERS, "producers/*")),
    *("ca.pem", "pki/authorities", "ca-*.pem", EXISTING_FILE, CONFIGURATIONS_FILE),
)


def hide_cache(root: Path) -> None:
    """Make Git ignore `.cluster/` in the project ``root``, because it contains passwords in plain text."""
    path = root / ".cluster" / ".gitignore"
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        path.write_text("*\n", encoding="utf-8")


def _cached_paths(cluster: Cluster) -> dict[str, Path]:
    state = cluster.state_dir
    return {str(path.relative_to(state)): path for pattern in _CACHED for path in state.glob(pattern)}


def read(cluster: Cluster) -> dict[str, str]:
    """Return the text of each cached file by relative path, without the paths of this clone."""
    return {
        name: _with_ca_files(name, path.read_text(encoding="utf-8"), None)
        for name, path in _cached_paths(cluster).items()
    }


def _with_ca_files(name: str, text: str, folder: Path | None) -> str:
    """Return ``text``, the content of the file ``name``, with its CA certificates in ``folder``, if given.

    That folder differs between clones. Only JSON connection files name it; other text is returned unchanged.
    """
    if not name.endswith(".json"):
        return text
    content = json.loads(text)
    if content.get("store_ca_file") is None:  # both servers are the cluster's own
        paths = {"ca_file": str(folder / "ca.pem") if folder else ""}
    else:
        names = {key: content[key].rpartition("/")[2] for key in ("ca_file", "store_ca_file")}
        paths = {key: str(folder / name) if folder and name else name for key, name in names.items()}
    return json.dumps(content | paths, indent=1) + "\n"


def restore(cluster: Cluster, files: Mapping[str, str], ca: Mapping[str, Any]) -> bool:
    """Write the hosts' ``files`` and the vault's ``ca`` to this clone. Return whether anything changed."""
    state = cluster.state_dir
    hide_cache(cluster.root)
    wanted = {name: _with_ca_files(name, text, state) for name, text in files.items()}
    if ca:
        wanted[_TRUSTED_CAS] = "".join(
            authority["certificate"] for authority in (ca["authority"], ca["other"]) if authority
        )
    # A deployment copies a new CA of the existing servers before it takes the lock, and uploads it later.
    removable = {name: path for name, path in _cached_paths(cluster).items() if not name.startswith("ca-")}
    obsolete = [path for name, path in removable.items() if files and name not in wanted]
    for path in obsolete:
        path.unlink()
    changed = {name: text for name, text in wanted.items() if bytes_of(state / name) != text.encode()}
    for name, text in changed.items():
        (state / name).parent.mkdir(mode=0o700, exist_ok=True)
        write_private(state / name, text.encode())
    return bool(changed or obsolete)
