"""The typed, immutable model of a cluster. Field docstrings become the inventory reference.

``inventory.loader`` builds a ``Cluster``; ``inventory.rules`` has the checks that span several settings.
"""

from clusterkit.ops.inventory.model.alerts import Alerts
from clusterkit.ops.inventory.model.app import AppSource, app_source
from clusterkit.ops.inventory.model.cluster import GROUPS, STOP_MARGIN, Cluster, Group, Host
from clusterkit.ops.inventory.model.ports import PORT_OFFSETS, STANDARD_PORTS, Ports
from clusterkit.ops.inventory.model.producers import Producer
from clusterkit.ops.inventory.model.settings import UPSTREAM, Settings, is_apt_source
from clusterkit.ops.inventory.model.workers import (
    AUTO_CONCURRENCY,
    POOLS,
    AutoConcurrency,
    Pool,
    QueueSettings,
    Sizes,
    WorkerNode,
)

__all__ = [
    "AUTO_CONCURRENCY",
    "GROUPS",
    "POOLS",
    "PORT_OFFSETS",
    "STANDARD_PORTS",
    "STOP_MARGIN",
    "UPSTREAM",
    "Alerts",
    "AppSource",
    "AutoConcurrency",
    "Cluster",
    "Group",
    "Host",
    "Pool",
    "Ports",
    "Producer",
    "QueueSettings",
    "Settings",
    "Sizes",
    "WorkerNode",
    "app_source",
    "is_apt_source",
]
