"""Rewrites the broker's ACCESS_REFUSED errors to say which inventory setting grants the permission."""

from __future__ import annotations

import re
from typing import Final

from amqp.exceptions import AccessRefused
from celery import Celery
from celery.exceptions import QueueNotFound

from clusterkit.runtime.contract.cluster_file import OWN_PRODUCERS, ClusterFile
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.access import ProducerRefusedError, denial
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.util.suggest import did_you_mean

#: RabbitMQ's (3.10 to 4.x) messages for a denied routing key and for a wrong password.
_TOPIC: Final = re.compile(r"access to topic '([^']*)'")
_LOGIN: Final = "Login was refused"


class MissingQueueError(ProducerRefusedError, QueueNotFound):
    """A producer has named a queue that the cluster does not have."""


def explained(error: AccessRefused, app: Celery) -> NotAllowedError:
    """Convert the broker's ACCESS_REFUSED to an error that names the user, the denied action and the fix."""
    cluster: ClusterFile | None = app.conf.get("clusterkit_cluster_file")
    if cluster is None:
        return NotAllowedError(f"the broker denied access: {error}")
    if _LOGIN in str(error):
        return denial(cluster)(
            f"the broker rejected the password of {cluster.user_label}", next_step=cluster.renewal
        )
    topic = _TOPIC.search(str(error))
    if topic is None:
        return denial(cluster)(f"the broker denied access to {cluster.user_label}: {error}")
    queue = named({"routing_key": topic[1]}) or topic[1]
    refused = f"{cluster.user_label} may not send to queue {queue!r}"
    if queue in cluster.queues:
        missing = f"add {queue!r} to `queues` of {cluster.user_label} in the inventory"
    else:
        refused += f". {did_you_mean(queue, cluster.queues, otherwise='Queues')}"
        own = (
            ""
            if cluster.producer in OWN_PRODUCERS
            else f" (and to those of {cluster.user_label}, if it lists any)"
        )
        missing = f"to create the queue, add it to `queues`{own} in the inventory"
    kind = MissingQueueError if cluster.producer and queue not in cluster.queues else denial(cluster)
    return kind(refused, next_step=f"{missing}, then run clusterkit up")
