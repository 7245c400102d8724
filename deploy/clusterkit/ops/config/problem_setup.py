"""Describe a cluster to the catalogue of problems, which also runs on hosts, without the inventory."""

import shlex

from clusterkit.ops.config import topology
from clusterkit.runtime.monitor.catalogue.setup import NodeSetup, Setup
lazy from clusterkit.ops.inventory.model import Cluster


def setup_of(cluster: Cluster) -> Setup:
    """Return the part of the inventory on which conditions, remedies and alerts depend."""
    return Setup(
        name=cluster.name,
        option=tuple(shlex.split(cluster.option)),
        backend=cluster.service_backend,
        home=str(cluster.home),
        state_dir=str(cluster.state_dir),
        groups={str(group): hosts for group, hosts in cluster.members.items()},
        own_broker=cluster.own_broker,
        own_store=cluster.own_store,
        broker_hosts={member["node"]: member["name"] for member in topology.members(cluster)},
        internal_suffix=cluster.internal_name(""),
        queues=tuple(cluster.queues),
        served_queues=cluster.served_queues,
        default_queue=cluster.default_queue,
        max_lengths={name: queue.max_length for name, queue in cluster.queues.items()},
        nodes=tuple(
            NodeSetup(
                node.name, node.queues, node.hosts, cluster.longest_task_of(node), cluster.profile_of(node)
            )
            for node in cluster.worker_nodes
        ),
        exported=tuple(cluster.exported),
        stock=cluster.stock,
        result_expires=cluster.result_expires,
        unknown_task_timeout=cluster.unknown_task_timeout,
        failed_max_days=cluster.failed_max_days,
        ignored_start_errors=tuple(cluster.ignored_start_errors),
        receivers=dict(cluster.alerts.called),
        without_resolved=tuple(
            receiver["type"]
            for receiver in cluster.alerts.receivers.values()
            if not receiver.get("send_resolved", True)
        ),
        unrouted=cluster.alerts.unrouted,
    )
