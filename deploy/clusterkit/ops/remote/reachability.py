"""Report that the cluster's firewall blocks this machine, before a command runs into timeouts."""

from __future__ import annotations

import contextlib
import selectors
import socket
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import operators

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: Seconds for a TCP handshake. A slower network costs one SSH query, and causes no error.
_CONNECT_TIMEOUT: Final = 1.0


def check(cluster: Cluster) -> None:
    """Raise PreflightError if all brokers are unreachable because their firewall blocks this machine.

    An outage with any other cause raises nothing. If a broker is reachable, the check costs one TCP
    handshake.
    """
    if not (cluster.on_hosts and cluster.firewall and cluster.own_broker) or not _all_brokers_time_out(
        cluster
    ):
        return
    from clusterkit.ops.remote import playbook, session  # noqa: PLC0415 - slow to import, and rarely needed

    for host, found in session.query(cluster, "operators", {}).of(playbook.Task.FIND_OPERATORS).items():
        address, admitted = found.get("control_address", ""), found.get("operators", [])
        if not operators.admits(admitted, address):
            others = f"; it admits {', '.join(admitted)}" if admitted else ""
            raise PreflightError(
                f"the firewall of {host} does not admit this machine ({address}){others}",
                next_step=operators.remedy(cluster, address),
            )


def _all_brokers_time_out(cluster: Cluster) -> bool:
    """Return whether TCP connections to all brokers time out, as they do when a firewall drops packets."""
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        for host in cluster.group("brokers"):
            connection = stack.enter_context(socket.socket())
            connection.settimeout(0)
            with contextlib.suppress(socket.gaierror):  # the command reports an unknown name
                connection.connect_ex((cluster.listen_address(host), cluster.ports.management))
            selector.register(connection, selectors.EVENT_WRITE)
        return not selector.select(_CONNECT_TIMEOUT)
