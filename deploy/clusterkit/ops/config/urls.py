"""URLs of a cluster's web UIs, metrics and RabbitMQ HTTP API."""

from clusterkit.ops.state.credentials import existing
lazy from clusterkit.ops.inventory.model import Cluster


def pages(cluster: Cluster) -> dict[str, str]:
    """Return the URLs of the web UIs, by name."""
    urls = {"flower": flower(cluster), "rabbitmq": brokers(cluster)[0]}
    if cluster.prometheus:
        urls["metrics"] = f"{flower(cluster)}prometheus/"
    return urls


def flower(cluster: Cluster, host: str = "") -> str:
    """Return Flower's URL on the monitor ``host``, or else on the first."""
    place = f"{cluster.listen_address(host or cluster.group('monitors')[0])}:{cluster.ports.flower}"
    return f"{scheme(cluster)}://{place.removesuffix(':443')}/"


def monitors(cluster: Cluster) -> list[tuple[str, int]]:
    """Return the address and port of Flower on each monitor host."""
    return [(cluster.listen_address(host), cluster.ports.flower) for host in cluster.group("monitors")]


def metrics(cluster: Cluster) -> list[str]:
    """Return the metrics URL of each monitor host. All of them serve the same metrics."""
    port = cluster.ports.flower if cluster.on_hosts else cluster.ports.metrics
    return [
        f"{scheme(cluster)}://{cluster.listen_address(host)}:{port}/metrics"
        for host in cluster.group("monitors")
    ]


def brokers(cluster: Cluster) -> list[str]:
    """Return the management URL of each broker."""
    if not cluster.own_broker:
        api = existing.of(cluster).api
        return [f"{api.scheme}://{address}/" for address in api.addresses]
    port = cluster.ports.management
    return [
        f"{scheme(cluster)}://{cluster.listen_address(host)}:{port}/" for host in cluster.group("brokers")
    ]


def scheme(cluster: Cluster) -> str:
    """Return the URL scheme of the web UIs and APIs that clusterkit installs."""
    return "https" if cluster.has_ca else "http"
