"""Give the broker what a release needs, without touching the servers: new queues, and longer timeouts.

The broker's live state decides, because an earlier version of the inventory or of clusterkit has set it.
"""

from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import topology
from clusterkit.ops.inventory import omitted
from clusterkit.ops.operations.deploy import existing_servers, extra_vars, prepare
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.lock import add_to_audit
from clusterkit.runtime.core.config import capabilities
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy.credentials import Credentials

_TIMEOUT: Final = "consumer-timeout"
_FILES: Final = ("/users.json", "/definitions.json")


@dataclass(frozen=True)
class Additions:
    """The ``missing`` queues, and the ``policies`` with a raised consumer timeout.

    ``is_timeout_per_queue`` is false before RabbitMQ 3.12, which has the timeout in a node's configuration.
    """

    missing: list[str]
    policies: list[dict[str, Any]]
    is_timeout_per_queue: bool

    @classmethod
    def of(cls, cluster: Cluster) -> Additions:
        """Compare ``cluster`` with its broker. Raise `ClusterUnreachableError` if that does not answer."""
        broker = session.administrator(cluster)
        bindings = broker.items(broker.scoped("bindings"), "source", "destination")
        bound = {binding["destination"] for binding in bindings if binding["source"] == topology.EXCHANGE}
        if deployed := omitted.deployed(cluster.state_dir):  # a queue that had left has lost its permissions
            bound &= set(deployed.queues)
        is_per_queue = _TIMEOUT in capabilities.of(broker.version()).policy_keys
        policies = []
        for policy in broker.get(broker.scoped("policies")) if is_per_queue else ():
            if policy["name"] in cluster.queues:
                needed = topology.consumer_timeout_ms(cluster, policy["name"])
                if needed > policy["definition"].get(_TIMEOUT, 0):
                    policies.append(policy | {"definition": policy["definition"] | {_TIMEOUT: needed}})
        return cls(sorted(cluster.queues.keys() - bound), policies, is_per_queue)

    def apply(self, cluster: Cluster, keys: Credentials, progress: Progress) -> None:
        """Raise the timeouts. If a queue is missing, declare all queues and permissions as `up` does.

        Raises:
            ReleaseError: a queue is missing, and a broker host is unreachable.
            PreflightError, DeployError, ClusterUnreachableError: a host or the broker refused the change.
        """
        broker = session.administrator(cluster)
        for policy in self.policies:
            broker.request("PUT", f"{broker.scoped('policies')}/{quote(policy['name'], safe='')}", policy)
            seconds = policy["definition"][_TIMEOUT] // 1000
            progress.notify(f"raised the consumer timeout of queue {policy['name']} to {seconds} s")
        if not self.missing:
            return
        if cluster.own_broker:
            self._declare_on_hosts(cluster, keys, progress)
        else:
            existing_servers.declare(cluster, keys.secrets, progress)
        progress.notify(f"added the queues {', '.join(self.missing)}")

    def _declare_on_hosts(self, cluster: Cluster, keys: Credentials, progress: Progress) -> None:
        """Also write the definitions on every broker, because a node loads the permissions when it starts."""
        brokers, lost = cluster.group("brokers"), []
        try:
            hosts = prepare.check_hosts(cluster, progress, only=brokers)  # some limits follow their disks
        except playbook.UnreachableError as error:
            lost = error.hosts
        if lost:  # outside the handler, or the advice would be to skip those hosts
            raise ReleaseError(
                f"the new queues {', '.join(self.missing)} need every broker host, but {', '.join(lost)}"
                " is unreachable; no service was changed",
                next_step="run the command again when the host is back, or leave those queues out until then",
            )
        variables = extra_vars.for_servers(cluster, keys, hosts)
        entries = variables["cluster_roles"]["rabbitmq"]
        files = {host: _definition_files(cluster, entry) for host, entry in entries.items()}
        playbook.run(cluster, "queues", variables | {"cluster_definitions": files}, progress)
        add_to_audit(brokers)


def _definition_files(cluster: Cluster, broker: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of the module `file_set`, from the data of the role `rabbitmq` for one host."""
    services = broker["service_set"]
    files = [file for file in services["files"] if file["path"].endswith(_FILES)]
    return {"owner": services["user"] if cluster.systemd else "", "files": files}


def lacking_node_timeout(running: Cluster | None, wanted: Cluster) -> int:
    """Return the consumer timeout that ``wanted`` needs in seconds, or 0 if the nodes are known to have it.

    ``running`` has the deployed configuration, if that was recorded.
    """
    needed = topology.consumer_timeout_ms(wanted)
    return 0 if running and topology.consumer_timeout_ms(running) >= needed else needed // 1000
