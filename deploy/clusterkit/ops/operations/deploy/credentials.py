"""Passwords and certificates for a deployment, and the JSON files with the clients' connection settings."""

from dataclasses import dataclass

from clusterkit.ops.common import durable
from clusterkit.ops.config import addresses, cluster_files
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.state.credentials import keystore, pki, secrets
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.contract.cluster_file import ClusterFile
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.pki import Pki
lazy from clusterkit.ops.state.credentials.secrets import Secrets


@dataclass(frozen=True)
class Credentials:
    """A cluster's passwords and, if it uses TLS, its certificates."""

    secrets: Secrets
    pki: Pki | None

    @classmethod
    def load(cls, cluster: Cluster) -> Credentials:
        """Load the credentials and generate missing ones. The hosts' IP addresses must be resolved first."""
        passwords = secrets.of(cluster)
        certs = pki.ensure(cluster, addresses.identities(cluster)) if cluster.has_ca else None
        return cls(passwords, certs)

    def write_operator_file(self, cluster: Cluster) -> None:
        """Rewrite `operator.json`, the connection settings that a deployment uses to query new workers."""
        path = cluster.operator_file
        tasks = ClusterFile.load(path).tasks if path.exists() else {}
        self.write_ca(cluster)
        with keystore.publishing(cluster):
            cluster_files.write(cluster_files.cluster_file(cluster, self.secrets, "operator", tasks), path)

    def write_cluster_files(self, cluster: Cluster, tasks: dict[str, str | None]) -> None:
        """Write the JSON files that producers and the `clusterkit` command use to connect to the cluster.

        ``tasks`` maps each task's name to its queue.
        """
        tasks = {} if cluster.servers_only else tasks
        self.write_ca(cluster)
        with keystore.publishing(cluster):
            cluster_files.write_here(cluster, self.secrets, tasks)
        shared.publish_routing(cluster, tasks)

    def write_ca(self, cluster: Cluster) -> None:
        """Write the CA certificate to the cluster's state directory. Do nothing if TLS is not used."""
        if self.pki:
            with keystore.publishing(cluster):
                durable.write(cluster.state_dir / CA_FILE, self.pki.ca.encode(), 0o644)
