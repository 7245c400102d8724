"""Inventory models for queues, their tuning presets (profiles) and the worker nodes that consume them."""

import re
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, Literal, Self, get_args

from pydantic import BeforeValidator, Discriminator, Field, Tag, model_validator

from clusterkit.ops.inventory.app_variables import Environment, SecretSources
from clusterkit.ops.inventory.model.fields import CpuList, CpuQuota, Devices, Directories, Name, Names, Size
from clusterkit.ops.inventory.model.server_settings import UnitSettings
from clusterkit.ops.inventory.strict import Model
from clusterkit.ops.inventory.yaml_source import describe_value
from clusterkit.runtime.core.config.profiles import ENFORCING_POOLS, LONG_TASK, PROFILES

Pool = Literal["prefork", "threads", "asyncio", "gevent", "eventlet", "solo"]
POOLS: Final[tuple[Pool, ...]] = get_args(Pool)
#: Pools that can be resized while running.
RESIZED_POOLS: Final[frozenset[Pool]] = frozenset({"prefork", "gevent", "eventlet"})
ProfileName = Literal["default", "throughput", "long-tasks"]
DEFAULT_PROFILE: Final[ProfileName] = "default"


def _concurrency(value: Any) -> Any:
    if value == "auto" or isinstance(value, dict | Sizes):
        return value
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ValueError(
            "must be auto, an integer of at least 1, or bounds such as {min: 2, max: 16},"
            f" not {describe_value(value)}"
        )
    return value


class Sizes(Model):
    """Limits for a worker node that adjusts its own concurrency, independently on each host."""

    min: int = Field(default=1, ge=1)
    """Minimum number of concurrent tasks."""

    max: int = Field(ge=1)
    """Maximum number of concurrent tasks. The node runs fewer if its host lacks the capacity."""

    target_wait: int = Field(default=5, ge=1)
    """Seconds that a task should wait at most. The node raises its concurrency as soon as tasks would wait
    longer, and lowers it after having spare capacity for ten times `target_wait` (limited to 10 to 300 s)."""

    dry_run: bool = False
    """Stay at `max` and only report the recommended concurrency, in the log and the cluster status."""

    @model_validator(mode="after")
    def _check_order(self) -> Self:
        if self.min > self.max:
            raise ValueError(f"min ({self.min}) must not exceed max ({self.max})")
        return self


Concurrency = Annotated[
    Annotated[Literal["auto"] | int, Tag("[number]")] | Annotated[Sizes, Tag("[sizes]")],
    Discriminator(lambda value: "[sizes]" if isinstance(value, dict | Sizes) else "[number]"),
    BeforeValidator(_concurrency),
]


class QueueSettings(Model):
    """An entry of `queues`: a queue's limits, and the tuning preset for its workers.

    The limits are applied as RabbitMQ policies, so they can be changed while the queue holds messages.
    """

    profile: ProfileName = DEFAULT_PROFILE
    """Tuning preset for the queue's worker nodes. `default`: run short tasks in batches, and move waiting
    tasks away from long ones. `throughput`, only for tasks that take milliseconds: prefetch 60 messages per
    slot and do not log successful tasks. `long-tasks`: no extra prefetch, and a `time_limit` of one day. All
    queues of a worker node must have the same profile."""

    delivery_limit: int = Field(default=20, ge=1)
    """Maximum number of redeliveries (as after a worker crash) before a message is
    dead-lettered. If the limit is below 6, worker nodes do not raise their prefetch automatically."""

    max_length: int = Field(default=1_000_000, ge=1)
    """Maximum number of messages in the queue. Publishing to a full queue raises an error."""


class AutoConcurrency(Model):
    """Formula for `concurrency: auto`: ``per_core`` x cores + ``plus``."""

    per_core: int
    """Concurrent tasks per CPU core."""
    plus: int
    """Additional concurrent tasks, independent of the number of cores."""

    def on(self, cores: int) -> int:
        """Return the concurrency on a host with ``cores`` processor cores."""
        return self.per_core * cores + self.plus


#: Prefork: one process per core. Threads: five per core, the default of ThreadPoolExecutor in Python 3.5
#: to 3.7. Coroutines and greenlets are I/O-bound, so their number does not depend on the cores.
AUTO_CONCURRENCY: Final[frozendict[Pool, AutoConcurrency]] = frozendict(
    {
        "prefork": AutoConcurrency(per_core=1, plus=0),
        "threads": AutoConcurrency(per_core=5, plus=0),
        "asyncio": AutoConcurrency(per_core=0, plus=100),
        "gevent": AutoConcurrency(per_core=0, plus=100),
        "eventlet": AutoConcurrency(per_core=0, plus=100),
        "solo": AutoConcurrency(per_core=0, plus=1),
    }
)

#: Seconds for which a node without a time limit may hold a message. A policy cannot turn RabbitMQ's consumer
#: timeout off. In milliseconds, this fits a signed 32-bit integer.
_UNLIMITED_HOLD: Final = 21 * 86_400
#: Seconds that a task is expected to take after its soft time limit.
_CLEAN_UP: Final = 300

#: Default `watchdog_timeout`. Where tasks share the main process, one may hold the GIL as long as on stock
#: Celery: two of RabbitMQ's default heartbeat timeouts. The solo pool has no heartbeats, and so no limit.
_WATCHDOG_TIMEOUTS: Final = dict.fromkeys(POOLS, 120) | {"prefork": 40, "solo": 0}

#: The device nodes that CUDA opens besides the GPU's own. NVIDIA's container runtime passes the same three.
_NVIDIA_CONTROL: Final = ("/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools")


@dataclass(frozen=True, kw_only=True)
class NodeKey:
    """The properties of a key of a worker node. Each field of `WorkerNode` has them in its annotation.

    Attributes:
        is_restored: Whether a rollback restores the value. It restores `environment` by variable instead.
        pools: The pools that accept the key. On another pool, it is an error.
        enforced_by: The pools that apply the key to plain functions. On another pool, it causes a warning.
        needs_systemd: Whether the other service managers refuse the key.
        needs_external: Whether only an external node accepts the key.
        if_external: What to do instead, if an external node refuses the key.
    """

    is_restored: bool
    pools: tuple[str, ...] = POOLS
    enforced_by: tuple[str, ...] = POOLS
    needs_systemd: bool = False
    needs_external: bool = False
    if_external: str = ""


_KEPT: Final = NodeKey(is_restored=False)
_RESTORED: Final = NodeKey(is_restored=True)
_PREFORK_LIMIT: Final = replace(_RESTORED, pools=("prefork",))
_HARD_LIMIT: Final = replace(_RESTORED, enforced_by=ENFORCING_POOLS["time_limit"])
_SOFT_LIMIT: Final = replace(_RESTORED, enforced_by=ENFORCING_POOLS["soft_time_limit"])
_EXTERNAL: Final = replace(_KEPT, needs_external=True)
_PLACEMENT: Final = replace(_KEPT, if_external="it runs on no host of the inventory")
_SECRETS: Final = replace(
    _KEPT, if_external="an export has no secrets of the app, so set them where the node is started"
)
_ON_HOSTS: Final = replace(_KEPT, if_external="set this where the node is started")
_UNIT_OPTION: Final = replace(_ON_HOSTS, needs_systemd=True)
_UNIT_LIMIT: Final = replace(_RESTORED, needs_systemd=True, if_external="limit the node's container instead")


class WorkerNode(Model):
    """An entry of `worker_nodes`: a Celery worker that runs on one or more hosts, or outside them."""

    name: Annotated[Name, _KEPT]
    """Node name. The Celery node name is `name@host`."""

    pool: Annotated[Pool, _RESTORED] = "prefork"
    """Celery execution pool: `prefork` (processes), `threads`, `asyncio` (many `async def` tasks on one event
    loop), `gevent` (greenlets), `eventlet` ([provisional](../howto/pools.md#eventlet)) or `solo` (one task at
    a time, in the main process)."""

    queues: Annotated[Names, _KEPT] = Field(default=(), min_length=1)
    """Queues to consume from. Each must be defined in the top-level `queues`, if any. Default: all."""

    concurrency: Annotated[Concurrency, _KEPT] = "auto"
    """Number of concurrent tasks (slots) on each host. `auto` means one per core for prefork, five per core
    for threads and 100 for asyncio, gevent and eventlet, regardless of memory. The solo pool always has one.
    With limits such as `{min: 2, max: 16, target_wait: 5}`, the node adjusts its own concurrency."""

    hosts: Annotated[Names, _PLACEMENT] = Field(default=(), min_length=1)
    """Hosts to run the node on, from the `workers` group. Default: all of them."""

    external: Annotated[bool, _KEPT] = False
    """The node runs on no host of the inventory: Docker, Kubernetes or systemd starts any number of replicas
    from the files that `clusterkit worker export NAME` writes."""

    scale_to_zero: Annotated[bool, _EXTERNAL] = False
    """Allow an external node to have no replica. Its tasks then wait, and the cluster counts as healthy."""

    grace_period: Annotated[int, _EXTERNAL] = Field(default=30, ge=5)
    """Seconds between the SIGTERM and the SIGKILL that stop a replica of an external node. Tasks that do not
    finish in time are requeued."""

    prefetch_multiplier: Annotated[int, _RESTORED] = Field(default=1, ge=1)
    """Number of messages to prefetch per slot, including that of the running task. Default: 1, or 60 if the
    node's queues have the `throughput` profile. If the value is 1, a prefork node raises its prefetch
    automatically while tasks are short, except with the `long-tasks` profile. If the app uses priorities, it
    stops at 4."""

    max_wait: Annotated[float | None, _PREFORK_LIMIT] = Field(default=None, ge=0.02, le=1)
    """Maximum time, in seconds (0.02 to 1), that a prefetched task waits behind a long task before it is
    moved to another process or node. Each process prefetches as many tasks as it can run in this time. Lower
    values spread tasks more evenly; higher values save broker round trips. Prefork only. Default: 0.1."""

    time_limit: Annotated[int | None, _HARD_LIMIT] = Field(default=None, ge=1)
    """Hard time limit per task, in seconds. Only prefork and gevent enforce it for every task; the other
    pools enforce it for `async def` tasks. RabbitMQ's `consumer_timeout` is derived from this limit, and is
    three weeks without one. Default: no limit (60 with the `throughput` profile, 86400 with `long-tasks`)."""

    soft_time_limit: Annotated[int | None, _SOFT_LIMIT] = Field(default=None, ge=1)
    """Seconds after which `SoftTimeLimitExceeded` is raised in a task, so that it can clean up. Must be less
    than `time_limit`. Only prefork enforces it for every task; other pools cancel `async def` tasks."""

    watchdog_timeout: Annotated[int | None, _RESTORED] = Field(default=None, ge=20, le=3_600)
    """Seconds for which the node's main process may be frozen, as by C code that holds the GIL, before it is
    restarted. The tasks of a lost host are redelivered after 1 to 1.5 times as long, except with solo.
    Default: 40 for prefork, no limit for solo, and 120 for the other pools."""

    task_events: Annotated[bool, _KEPT] = True
    """Send task events, which Flower and `clusterkit worker tune` need. Turning them off speeds up short
    tasks; Flower still lists the node, and metrics still count every task."""

    max_tasks_per_child: Annotated[int | None, _PREFORK_LIMIT] = Field(default=None, ge=1)
    """Replace a pool process after this many tasks, to contain a leak. Prefork only. Default: no limit."""

    max_memory_per_child: Annotated[Size | None, _PREFORK_LIMIT] = None
    """Replace a pool process between tasks if the process's resident memory (RSS, including the app) exceeds
    this size, such as `512M`. Prefork only."""

    cpu_affinity: Annotated[CpuList | None, replace(_UNIT_LIMIT, is_restored=False)] = None
    """CPU cores the node may use, such as `0-3` or `0,2`. `concurrency: auto` counts only these cores.
    Requires systemd."""

    cpu_quota: Annotated[CpuQuota | None, _UNIT_LIMIT] = None
    """CPU time limit of the node, as a percentage of one core. With `200%`, `concurrency: auto` counts two
    cores. Requires systemd."""

    memory_max: Annotated[Size | None, _UNIT_LIMIT] = None
    """Memory limit of the whole node, such as `2G`. If the node exceeds the limit, the kernel kills one of
    its processes, and that process's task is redelivered. Requires systemd."""

    devices: Annotated[Devices, _UNIT_OPTION] = ()
    """Character devices that the node may open, such as `[/dev/nvidia0, /dev/nvidia1]`. An NVIDIA GPU brings
    its control devices. With prefork, each process gets one GPU in `CUDA_VISIBLE_DEVICES`, and `concurrency:
    auto` means one process per GPU. Requires systemd."""

    unit_settings: Annotated[UnitSettings, _UNIT_OPTION] = Field(default={})
    """[Your own settings](../howto/brokers.md#change-the-servers-settings) for the section `[Service]` of the
    node's unit, such as `LimitNOFILE: 200000`. A list repeats the setting. Requires systemd."""

    stop_first: Annotated[bool | None, _ON_HOSTS] = None
    """[Stop the old node](../howto/release.md#stop-the-old-node-first) before its replacement starts. The
    node consumes nothing on that host meanwhile, and the canary check cannot compare it with the old release.
    By default, this happens if the app has a bootstep, or receives a node's start or stop signals."""

    environment: Annotated[Environment, _KEPT] = Field(default={})
    """Environment variables for this node only. They override the top-level `environment`."""

    secrets: Annotated[SecretSources, _SECRETS] = Field(default={})
    """Secret environment variables for this node only. They override the top-level `secrets`."""

    writable: Annotated[Directories, _ON_HOSTS] = ()
    """Directories this node may write to, in addition to the top-level `writable`."""

    @property
    def refused_keys(self) -> list[str]:
        """The keys that this node's pool does not accept."""
        return keys_refused_by(self.pool)

    @property
    def ignored_keys(self) -> list[str]:
        """The keys that this node's pool does not accept, or does not apply to plain functions."""
        unenforced = [name for name, key in NODE_KEYS.items() if self.pool not in key.enforced_by]
        return [*unenforced, *sorted(self.refused_keys)]

    @property
    def auto_concurrency(self) -> AutoConcurrency:
        """The formula for `concurrency: auto` with this node's pool and GPUs."""
        if self.gpus and self.pool == "prefork":
            return AutoConcurrency(per_core=0, plus=self.gpus)
        return AUTO_CONCURRENCY[self.pool]

    @property
    def hang_timeout(self) -> int:
        """The `watchdog_timeout` in seconds, or the pool's default. 0 means no limit."""
        return self.watchdog_timeout or _WATCHDOG_TIMEOUTS[self.pool]

    @property
    def gpus(self) -> int:
        """The number of NVIDIA GPUs among `devices`."""
        return sum(bool(re.fullmatch(r"/dev/nvidia\d+", path)) for path in self.devices)

    @property
    def needed_devices(self) -> list[str]:
        """The paths in `devices`, and the control devices of its GPUs."""
        return sorted({*self.devices, *(_NVIDIA_CONTROL if self.gpus else ())})

    @property
    def longest_task(self) -> int:
        """The seconds for which drains and alerts wait for a task. Without `time_limit`, it may run on."""
        return self.time_limit or max(LONG_TASK, (self.soft_time_limit or 0) + _CLEAN_UP)

    @property
    def longest_hold(self) -> int:
        """The longest time, in seconds, that the node may hold a message unacknowledged.

        In the worst case, a pool process prefetches `prefetch_multiplier` tasks from each queue, and runs
        them one after another for `time_limit` seconds each. The last message is held for that whole time.
        """
        if self.time_limit is None:
            return _UNLIMITED_HOLD
        return len(self.queues) * self.prefetch_multiplier * self.time_limit

    @property
    def max_cores(self) -> int | None:
        """The number of CPU cores allowed by `cpu_affinity` and `cpu_quota`, or None if neither is set."""
        limits = []
        if self.cpu_affinity:
            ranges = [part.partition("-") for part in self.cpu_affinity.split(",")]
            limits.append(
                len({core for low, _, high in ranges for core in range(int(low), int(high or low) + 1)})
            )
        if self.cpu_quota:
            limits.append(max(int(self.cpu_quota.removesuffix("%")) // 100, 1))
        return min(limits, default=None)

    def concurrency_on(self, cores: int) -> int:
        """Return the maximum number of concurrent tasks on a host with ``cores`` CPU cores."""
        if isinstance(self.concurrency, Sizes):
            return self.concurrency.max
        cores = min(cores, self.max_cores or cores)
        return self.auto_concurrency.on(cores) if self.concurrency == "auto" else self.concurrency


def _properties(name: str) -> NodeKey:
    for item in WorkerNode.model_fields[name].metadata:
        if isinstance(item, NodeKey):
            return item
    raise TypeError(f"the annotation of WorkerNode.{name} needs a NodeKey")


#: The properties of each key of a worker node.
NODE_KEYS: Final = frozendict({name: _properties(name) for name in WorkerNode.model_fields})


def keys_refused_by(pool: str) -> list[str]:
    """Return the keys that a node with ``pool`` cannot have. ``pool`` may be invalid."""
    return [name for name, key in NODE_KEYS.items() if key.pools != POOLS and pool not in key.pools]


def profiles_of(settings: dict[str, Any], node: Any) -> list[str]:
    """Return the names of the tuning presets (`profile`) of the queues that a worker node consumes.

    ``settings`` is the inventory before validation, and ``node`` is an entry of its `worker_nodes`. Invalid
    and duplicate names are left out.
    """
    queues, names = settings.get("queues"), node.get("queues") if isinstance(node, dict) else None
    if not isinstance(queues, dict) or not isinstance(names, list):
        return []
    written = [queues.get(name) or {} for name in names if isinstance(name, str) and name in queues]
    found = [queue.get("profile", DEFAULT_PROFILE) for queue in written if isinstance(queue, dict)]
    return [profile for profile in dict.fromkeys(map(str, found)) if profile in get_args(ProfileName)]


def profile_defaults(settings: dict[str, Any], node: Any) -> dict[str, Any]:
    """Return the default `prefetch_multiplier` and `time_limit` of the worker node ``node``.

    The values come from the tuning preset (`profile`) that the node's queues share. Return {} if the queues
    do not share a preset.
    """
    for name, profile in PROFILES.items():
        if [name] == profiles_of(settings, node):
            return {"prefetch_multiplier": profile.prefetch_multiplier, "time_limit": profile.time_limit}
    return {}
