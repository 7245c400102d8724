"""Where a cluster's pages and its brokers' HTTP API are."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.config import flower

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


def pages(cluster: Cluster) -> dict[str, str]:
    """Return what a person opens in a browser."""
    found = {"flower": flower_pages(cluster)["admin"], "rabbitmq": brokers(cluster)[0]}
    if cluster.prometheus:
        found["metrics"] = f"{flower_pages(cluster)['viewer']}prometheus/"
    return found


def flower_pages(cluster: Cluster) -> dict[str, str]:
    """Return Flower's pages by the user who may open them; who only looks has pages of their own on hosts."""
    place = f"{cluster.listen_address(cluster.group('monitors')[0])}:{cluster.ports.flower}"
    page = f"{_scheme(cluster)}://{place.removesuffix(':443')}/"
    return {"viewer": page, "admin": f"{page}{flower.ADMIN_PREFIX}/"} if cluster.tls else {"admin": page}


def metrics(cluster: Cluster) -> list[str]:
    """Return where Prometheus finds the metrics: the same on every monitor."""
    port = cluster.ports.flower if cluster.tls else cluster.ports.metrics
    return [
        f"{_scheme(cluster)}://{cluster.listen_address(host)}:{port}/metrics"
        for host in cluster.group("monitors")
    ]


def brokers(cluster: Cluster) -> list[str]:
    """Return where RabbitMQ's HTTP API is, on every broker."""
    port = cluster.ports.management
    return [
        f"{_scheme(cluster)}://{cluster.listen_address(host)}:{port}/" for host in cluster.group("brokers")
    ]


def _scheme(cluster: Cluster) -> str:
    return "https" if cluster.tls else "http"
