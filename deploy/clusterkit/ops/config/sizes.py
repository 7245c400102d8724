"""The limits that follow a host's memory or disk (docs/howto/sizing.md#limits). All sizes are in MiB."""

from typing import Final
lazy from collections.abc import Mapping

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model.fields import mebibytes
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster, Group

MIB: Final = 1024 * 1024
#: Percent of a host's memory that remains after the system, the scheduler and the monitoring services.
_USABLE: Final = 90
#: Percent of a host's memory that is left to another role. The broker's is its memory alarm threshold.
_RESERVED: Final[dict[Group, int]] = {"brokers": 40, "workers": 20}
#: A store forks to rewrite its log and to synchronize a replica, which can double its memory use.
_FORK_FACTOR: Final = 2
#: Defaults are multiples of this, because a host's usable memory varies a little between kernels.
_STEP: Final = 128
#: The size of a store whose host was not inspected, such as the temporary one of `clusterkit check`.
_UNINSPECTED: Final = 1024
#: A broker's free disk limit: one to four of its write-ahead logs, which it must be able to flush.
_MIN_DISK_RESERVE: Final = 512
_MAX_DISK_RESERVE: Final = 2048
#: Valkey's default for a replica's output buffer.
_MIN_REPLICA_BUFFER: Final = 256
_MIN_PROMETHEUS_DISK: Final = 2048
#: The least space for the bodies of failed tasks, and that on a disk of unknown size.
_MIN_FAILED_SIZE: Final = 1024
#: RabbitMQ counts only bodies. Headers and tracebacks get as much space again, at 8 KiB for each task.
_FAILED_PER_MIB: Final = 128
#: A command holds all the messages of the queue while it reads them, which takes the broker's memory.
_MAX_FAILED_LENGTH: Final = 1_000_000


def memory_of(hosts: Mapping[str, HostFacts]) -> dict[str, int]:
    """Return the memory of each of ``hosts``."""
    return {name: facts.memory for name, facts in hosts.items()}


def disk_of(hosts: Mapping[str, HostFacts]) -> dict[str, int]:
    """Return the size of the disk of each of ``hosts``."""
    return {name: facts.disk for name, facts in hosts.items()}


def _rounded(size: int) -> int:
    """Round ``size`` down to a power of two, so that a small change of a host restarts no server."""
    return 1 << (max(size, 1).bit_length() - 1)


def history_disk_reserve(cluster: Cluster) -> int:
    """Return the most that the task history leaves free: twice the largest `broker_disk_reserve`."""
    return 2 * (_MAX_DISK_RESERVE if cluster.on_hosts else _MIN_DISK_RESERVE)


def broker_disk_reserve(cluster: Cluster, disk: int) -> int:
    """Return the free space below which a broker blocks publishers, on a disk of the size ``disk``."""
    if not cluster.on_hosts:  # a developer's disk is often large and nearly full
        return _MIN_DISK_RESERVE
    return min(max(_rounded(disk) // 64, _MIN_DISK_RESERVE), _MAX_DISK_RESERVE)


def failed_tasks(cluster: Cluster, disks: Mapping[str, int]) -> tuple[int, int]:
    """Return how many failed tasks the brokers keep, and the size of their bodies. ``disks`` is by host."""
    smallest = min(filter(None, map(disks.get, cluster.group("brokers"))), default=0)
    size = max(_rounded(smallest) // 8, _MIN_FAILED_SIZE)
    length = min(size * _FAILED_PER_MIB, _MAX_FAILED_LENGTH)
    return cluster.failed_max_length or length, cluster.failed_max_mib or size


def prometheus_disk(cluster: Cluster, disk: int) -> int:
    """Return the space beyond which Prometheus deletes its oldest data, on a disk of the size ``disk``."""
    if cluster.prometheus_disk:
        return mebibytes(cluster.prometheus_disk)
    return max(_rounded(disk) // 8, _MIN_PROMETHEUS_DISK)


def replica_buffer(cluster: Cluster, memory: Mapping[str, int]) -> int:
    """Return the size of the writes that the store's master keeps for a replica that is synchronizing."""
    smallest = min(memory.get(host, 0) for host in cluster.group("results"))
    return max(_rounded(smallest) // 16, _MIN_REPLICA_BUFFER)


def result_memory(cluster: Cluster, memory: Mapping[str, int]) -> int:
    """Return the size of the cluster's result store. ``memory`` is by host.

    All replicas get the same size, because any of them can become the master.
    """
    if cluster.result_memory:
        return mebibytes(cluster.result_memory)
    hosts = cluster.group("results")
    shares = [_store_share(cluster, host, memory[host]) for host in hosts if memory.get(host)]
    return min(shares, default=_UNINSPECTED)


def _store_share(cluster: Cluster, host: str, memory: int) -> int:
    """Return the default size of the store on ``host``."""
    # All containers of a Compose project share one machine.
    groups = _RESERVED if cluster.service_backend == "compose" else cluster.hosts[host].groups
    percent = _USABLE - sum(_RESERVED.get(group, 0) for group in groups)
    share = memory * percent // 100 // _FORK_FACTOR
    return max(share - share % _STEP, _STEP)


def refuse_oversized_store(cluster: Cluster, memory: Mapping[str, int]) -> None:
    """Raise `PreflightError` if a host would run out of ``memory`` before its result store is full."""
    size = result_memory(cluster, memory)
    problems = [
        f"{host}: {size}M for results, of {memory[host]}M"
        for host in cluster.group("results")
        if memory.get(host) and size > memory[host] * _USABLE // 100
    ]
    if problems:
        raise PreflightError(
            f"nothing was changed; `result_memory` exceeds {_USABLE} % of a host's memory:",
            problems,
            next_step="lower `result_memory`, or give these hosts more memory",
        )
