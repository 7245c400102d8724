"""The cluster's TCP ports and their defaults."""

from typing import Annotated, Any, Final

from pydantic import Field

from clusterkit.ops.inventory.strict import Model

#: Offset of each port from `port_base`. A base of 5000 gives AMQP its usual 5672.
PORT_OFFSETS: Final[dict[str, int]] = {
    "amqp": 672,
    "distribution": 673,
    "management": 674,
    "epmd": 369,
    "results": 379,
    "sentinel": 380,
    "flower": 555,
    "flower_backend": 556,
    "metrics": 558,
    "prometheus": 559,
    "alertmanager": 560,
    "alertmanager_peers": 561,
}
#: The standard (TLS) ports, used with systemd unless `port_base` is set.
STANDARD_PORTS: Final[dict[str, int]] = {
    "amqp": 5_671,
    "distribution": 25_672,
    "management": 15_671,
    "epmd": 4_369,
    "results": 6_379,
    "sentinel": 26_379,
    "flower": 443,
    "flower_backend": 5_555,
    "metrics": 5_557,
    "prometheus": 9_090,
    "alertmanager": 9_093,
    "alertmanager_peers": 9_094,
}
#: The ports that a single-machine cluster does not use.
ONLY_ON_HOSTS: Final = ("sentinel", "flower_backend", "prometheus", "alertmanager", "alertmanager_peers")
DEFAULT_PORT_BASE: Final = 24_000
HIGHEST_PORT: Final = 65_535
LOWEST_PORT_BASE: Final = 1_024
HIGHEST_PORT_BASE: Final = HIGHEST_PORT - max(PORT_OFFSETS.values())
Port = Annotated[int, Field(ge=1, le=HIGHEST_PORT)]


class Ports(Model):
    """TCP ports of the cluster. Each defaults to `port_base` plus a fixed offset.

    With systemd and no `port_base`, the defaults are the standard ports.
    """

    amqp: Port
    """AMQP, for workers and producers."""
    distribution: Port
    """Erlang distribution, between broker nodes and for RabbitMQ's CLI tools."""
    management: Port
    """RabbitMQ's HTTP API and management UI."""
    epmd: Port
    """Erlang port mapper daemon."""
    results: Port
    """The result store."""
    sentinel: Port
    """Sentinel, which tracks the result store's master. Used only with several `results` hosts."""
    flower: Port
    """Flower's web UI. With systemd, nginx serves this port over TLS."""
    flower_backend: Port
    """Flower itself, on loopback behind nginx. Used only with systemd."""
    metrics: Port
    """Prometheus exporter. With systemd, it listens on loopback behind nginx."""
    prometheus: Port
    """Prometheus, on loopback behind nginx. Used only with systemd."""
    alertmanager: Port
    """Alertmanager, on loopback. Used only with systemd."""
    alertmanager_peers: Port
    """Clustering between Alertmanagers. Used only with several `monitors` hosts."""


def default_ports(settings: dict[str, Any]) -> dict[str, int]:
    """Return the default port numbers by name, given `port_base` and `service_backend` in ``settings``."""
    base = settings.get("port_base")
    if base is None and settings.get("service_backend", "systemd") == "systemd":
        return STANDARD_PORTS
    if not isinstance(base, int) or not LOWEST_PORT_BASE <= base <= HIGHEST_PORT_BASE:
        base = DEFAULT_PORT_BASE  # Report an invalid port_base once, not again for every port.
    return {name: base + offset for name, offset in PORT_OFFSETS.items()}
