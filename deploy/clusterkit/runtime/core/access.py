"""A producer's `NotAllowedError`, which is also the error that a program written for stock Celery catches.

Other processes get the plain class: a worker takes any `AccessRefused` for a failure of its own channel.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amqp.exceptions import AccessRefused
from redis.exceptions import NoPermissionError

from clusterkit.runtime.errors import NotAllowedError

if TYPE_CHECKING:
    from clusterkit.runtime.contract.cluster_file import ClusterFile


class ProducerRefusedError(NotAllowedError, AccessRefused):
    """The broker has refused a producer's password, message or control command."""

    def __init__(self, message: str, *, next_step: str = "") -> None:
        super().__init__(message, next_step=next_step)
        self.args = (message,)  # py-amqp adds three more, with which the error could not be unpickled


class RevokeRefusedError(ProducerRefusedError, NoPermissionError):
    """A producer may not revoke or abort tasks. Celery does the first through the broker."""


def denial(cluster: ClusterFile | None) -> type[NotAllowedError]:
    """Return the class of the error for an action that the broker denies to the user of ``cluster``."""
    return ProducerRefusedError if cluster and cluster.producer else NotAllowedError
