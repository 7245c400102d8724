"""What a deployment needs of the control machine's secrets, and the files that people connect with."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from clusterkit.ops.config import addresses, cluster_files
from clusterkit.ops.state import pki
from clusterkit.ops.state import secrets as secret_store
from clusterkit.runtime._config.cluster_file import ClusterFile

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.pki import Pki
    from clusterkit.ops.state.secrets import Secrets


@dataclass(frozen=True)
class Keys:
    """What a deployment needs of the control machine's secrets: passwords, and certificates on hosts."""

    secrets: Secrets
    pki: Pki | None

    @classmethod
    def load(cls, cluster: Cluster) -> Keys:
        """Read them, and make what is not there yet; the addresses of ``cluster`` are resolved."""
        secrets = secret_store.of(cluster)
        kept = pki.ensure(cluster.state_dir / "pki", addresses.identities(cluster)) if cluster.tls else None
        return cls(secrets, kept)

    def write_operator_file(self, cluster: Cluster) -> None:
        """Write the operator's file anew: new workers are asked with it before the deployment has ended."""
        path = cluster.state_dir / "operator.json"
        tasks = ClusterFile.load(path).tasks if path.exists() else {}
        self.write_authority(cluster)
        cluster_files.write(cluster_files.cluster_file(cluster, self.secrets, "operator", tasks), path)

    def write_cluster_files(self, cluster: Cluster, tasks: dict[str, str | None]) -> None:
        """Write what clients and the operator's command connect with; from now on clients know ``tasks``."""
        self.write_authority(cluster)
        cluster_files.write_here(cluster, self.secrets, tasks)

    def write_authority(self, cluster: Cluster) -> None:
        """Write whom the control machine's own connections trust; a private cluster has no certificates."""
        if self.pki:
            (cluster.state_dir / cluster_files.CA_FILE).write_text(self.pki.ca, encoding="utf-8")
