"""What a cluster is, as frozen typed objects; their descriptions become the variables' reference.

``clusterkit.ops.inventory.loader`` makes a ``Cluster`` from an inventory directory. Rules that need more than
one value are in ``clusterkit.ops.inventory.rules``.
"""

from __future__ import annotations

import ipaddress
import os
import re
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, Final, Literal, Self, get_args
from urllib.parse import parse_qs, urlsplit

from pydantic import AfterValidator, BeforeValidator, Discriminator, Field, Tag, model_validator

from clusterkit.ops.inventory import app_requirements
from clusterkit.ops.inventory.app_variables import (
    APP_VARIABLES,
    Environment,
    Secret,
    SecretSource,
    SecretSources,
)
from clusterkit.ops.inventory.autoscale import Autoscale  # noqa: TC001 - pydantic needs it
from clusterkit.ops.inventory.hooks import Hooks  # noqa: TC001 - pydantic needs it
from clusterkit.ops.inventory.strict import Model, nothing_as_empty
from clusterkit.ops.inventory.yaml_source import say
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER, user_of
from clusterkit.runtime._config.profiles import LEAST_DELIVERY_LIMIT, PROFILES
from clusterkit.runtime._config.profiles import Name as ProfileName
from clusterkit.runtime._util.suggest import did_you_mean

Pool = Literal["prefork", "threads", "gevent", "eventlet", "solo"]
Backend = Literal["systemd", "supervisor", "compose"]
CelerySettings = Literal["no-loss", "stock"]
LogFormat = Literal["text", "json"]
LogLevel = Literal["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"]
Group = Literal["brokers", "results", "workers", "schedulers", "monitors"]

#: A command of make about a cluster that does not say which, in a sentence.
_UNNAMED: Final = re.compile(r"\bmake ((?:cluster|broker|queue|dlq)-[a-z]+)\b(?![^;,()]*\bCLUSTER=)")

GROUPS: Final[tuple[Group, ...]] = get_args(Group)
POOLS: Final[tuple[Pool, ...]] = get_args(Pool)

#: What each port is away from `port_base`; with a base of 5000 AMQP gets its usual 5672.
PORT_OFFSETS: Final[dict[str, int]] = {
    "amqp": 672,
    "distribution": 673,
    "management": 674,
    "epmd": 369,
    "results": 379,
    "sentinel": 380,
    "flower": 555,
    "flower_viewer": 556,
    "flower_admin": 557,
    "metrics": 558,
    "prometheus": 559,
    "alertmanager": 560,
    "alertmanager_peers": 561,
}
#: The ports that people and their tools know, with TLS; for hosts, unless `port_base` is given.
STANDARD_PORTS: Final[dict[str, int]] = {
    "amqp": 5_671,
    "distribution": 25_672,
    "management": 15_671,
    "epmd": 4_369,
    "results": 6_379,
    "sentinel": 26_379,
    "flower": 443,
    "flower_viewer": 5_555,
    "flower_admin": 5_556,
    "metrics": 5_557,
    "prometheus": 9_090,
    "alertmanager": 9_093,
    "alertmanager_peers": 9_094,
}
#: Seconds a worker has to stop, where a person waits for it at the terminal.
LOCAL_STOP_TIMEOUT: Final = 60
#: Seconds on top of a task's own time limit until its worker is ended by force.
STOP_MARGIN: Final = 30
#: The domain below which the hosts of a cluster know each other; reserved for private use (ICANN, 2024).
INTERNAL_DOMAIN: Final = "internal"
DEFAULT_PORT_BASE: Final = 24_000
HIGHEST_PORT: Final = 65_535
LOWEST_PORT_BASE: Final = 1_024
HIGHEST_PORT_BASE: Final = HIGHEST_PORT - max(PORT_OFFSETS.values())
#: Where a cluster under systemd has its files on every host; under supervisor it is `home`.
SYSTEM_HOME: Final = Path("/opt/clusterkit")

#: Keys whose values may look like templates, for Ansible gets to see none of them.
OF_THE_APP: Final = (*APP_VARIABLES, "hooks", "autoscale")

_NAME = re.compile(r"[a-z][a-z0-9_-]{0,39}")
_APP = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*(:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*)?")
#: What a collector's URL may end in: the path of one of its signals.
_SIGNAL = re.compile(r"/v1/(traces|logs)$")
#: A name after `django:` is that of one of its databases.
_OUTBOX = re.compile(r"django|[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*")
_GIT_URL = re.compile(r"git\+(https?|ssh|file)://\S+")
#: What may follow the # of a git URL, as pip has it; the second does nothing.
_GIT_KEYS = ("subdirectory", "egg")
_SSH_ADDRESS = re.compile(r"(\w+@[\w.-]+):(\S+)")
_SIZE = re.compile(r"[1-9]\d*[KMG]")
_PERCENT = re.compile(r"[1-9]\d*%")
_MAIL_SERVER = re.compile(r"[\w.-]+:\d{1,5}")
_CPU_LIST = re.compile(r"\d+(-\d+)?(,\d+(-\d+)?)*")
#: Names the kit or Celery uses for something else on the same broker.
_RESERVED_QUEUES = re.compile(r"celeryev|celery_delayed_.*")


def _plain_name(value: str) -> str:
    if not _NAME.fullmatch(value):
        raise ValueError(
            f"{value!r} is no name: at most 40 lower-case letters, digits, - and _, beginning with a letter"
        )
    return value


def _queue_name(value: str) -> str:
    # A dot would let the delayed-delivery binding `#.name` of one queue match another's messages.
    _plain_name(value)
    if _RESERVED_QUEUES.fullmatch(value):
        raise ValueError(f"{value!r} is a name Celery uses itself")
    return value


def _app_name(value: str) -> str:
    if not _APP.fullmatch(value):
        meant = value.removesuffix(".py").strip("./").replace("/", ".")
        hint = f"Did you mean {meant!r}?" if _APP.fullmatch(meant) else "Write it as after celery -A"
        raise ValueError(f"{value!r} names no app. {hint}")
    return value


def _outbox(value: str) -> str:
    if value and not _OUTBOX.fullmatch(value):
        hint = "Did you mean 'django'?" if value.lower() == "django" else "Write django, or module:engine"
        raise ValueError(f"{value!r} names no database. {hint}")
    return value


def _collector(value: str) -> str:
    url = urlsplit(value)
    if value and (url.scheme not in {"http", "https"} or not url.hostname or url.query or url.fragment):
        raise ValueError(f"{value!r} is no URL of a collector: write it as http://collector:4318")
    if "@" in url.netloc:
        raise ValueError("has a name or password: give the header as OTEL_EXPORTER_OTLP_HEADERS in `secrets`")
    return _SIGNAL.sub("", value.rstrip("/"))


def _app_source(value: str) -> str:
    if not value:
        raise ValueError("is empty: write a path, a wheel file or a git URL")
    if value.startswith("git+") or "://" in value:
        _check_git_url(value)
    elif match := _SSH_ADDRESS.fullmatch(value):
        raise ValueError(f"{value!r} is no path. Did you mean 'git+ssh://{match[1]}/{match[2]}'?")
    return value


def _check_git_url(value: str) -> None:
    url = urlsplit(value)
    if "http" in url.scheme and "@" in url.netloc:
        raise ValueError(
            "has a name or password, which would get into records and onto hosts: leave it out."
            " git has it from its credential helper or ~/.netrc"
        )
    if not _GIT_URL.fullmatch(value):
        raise ValueError(f"{value!r} is no git URL: write git+https://server/project@tag (or git+ssh)")
    for key in parse_qs(url.fragment, keep_blank_values=True).keys() - _GIT_KEYS:
        raise ValueError(f"{value!r}: unknown {key!r} after #. {did_you_mean(key, _GIT_KEYS)}")


def _ip_address(value: str) -> str:
    try:
        ipaddress.ip_address(value)
    except ValueError:
        raise ValueError(f"{value!r} is no IP address") from None
    return value


def _network(value: str) -> str:
    try:
        ipaddress.ip_network(value)
    except ValueError as error:
        raise ValueError(f"{error}: write an address range such as 10.0.0.0/24, or one address") from None
    return value


def _size(value: Any) -> Any:
    if not isinstance(value, str) or not _SIZE.fullmatch(value):
        raise ValueError(f"{say(value)} is no size: a number with K, M or G, such as 512M")
    return value


def _cpu_quota(value: str) -> str:
    if not _PERCENT.fullmatch(value):
        raise ValueError(f"{value!r} is no share of processor time: write a percentage; 200% are two cores")
    return value


def _cpu_list(value: str) -> str:
    if not _CPU_LIST.fullmatch(value):
        raise ValueError(f"{value!r} is no list of processor cores: write 0-3 or 0,2")
    return value


def _mail_server(value: str) -> str:
    if value and not _MAIL_SERVER.fullmatch(value):
        raise ValueError(f"{value!r} is no mail server with its port: write smtp.example.org:587")
    return value


def _concurrency(value: Any) -> Any:
    if value == "auto" or isinstance(value, dict | Sizes):
        return value
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ValueError(
            "must be auto, a whole number of at least 1, or bounds such as {min: 2, max: 16},"
            f" not {say(value)}"
        )
    return value


class Sizes(Model):
    """Bounds in the place of a `concurrency`: the node sizes itself, on each host for itself."""

    min: int = Field(default=1, ge=1)
    """Tasks at once that it always has slots for."""

    max: int = Field(ge=1)
    """Tasks at once that it has slots for at most, if its host has room for so many processes."""

    target_wait: int = Field(default=5, ge=1)
    """Seconds that a task may wait until it begins. The node grows at once when tasks would wait longer, and
    shrinks after ten times as long (10 to 300 s)."""

    # Hosts are not told of its default: a release from before it could not read its size.
    dry_run: bool = Field(default=False, exclude_if=lambda value: not value)
    """Whether the node stays at `max`, and only says in its log and the status which size it would take."""

    @model_validator(mode="after")
    def _in_order(self) -> Self:
        if self.min > self.max:
            raise ValueError(f"min ({self.min}) is above max ({self.max})")
        return self


Name = Annotated[str, AfterValidator(_plain_name)]
QueueName = Annotated[str, AfterValidator(_queue_name)]
Names = Annotated[tuple[str, ...], Field(strict=False)]
Concurrency = Annotated[
    Annotated[Literal["auto"] | int, Tag("[number]")] | Annotated[Sizes, Tag("[sizes]")],
    Discriminator(lambda value: "[sizes]" if isinstance(value, dict | Sizes) else "[number]"),
    BeforeValidator(_concurrency),
]
Size = Annotated[str, BeforeValidator(_size)]
Port = Annotated[int, Field(ge=1, le=HIGHEST_PORT)]
Packages = Annotated[
    tuple[Annotated[str, AfterValidator(app_requirements.package)], ...], Field(strict=False)
]
Directories = Annotated[
    tuple[Annotated[str, AfterValidator(app_requirements.directory)], ...], Field(strict=False)
]


#: The profile of a queue that names none.
DEFAULT_PROFILE: Final[ProfileName] = "latency"


class QueueSettings(Model):
    """What one queue's tasks are like, and its limits.

    The limits are policies, so that they can be changed while messages wait.
    """

    profile: ProfileName = DEFAULT_PROFILE
    """How worker nodes run the queue's tasks. `latency`: several in one go while they are short, and none
    waits behind a long one. `throughput`, for many tasks of milliseconds alone: always 60 messages taken per
    slot, no log lines of tasks that succeed. `long-tasks`: nothing taken in advance, and a day's
    `time_limit`. The queues of one worker node have the same."""

    delivery_limit: int = Field(default=20, ge=1)
    """How often a message is delivered again (its worker died, or its time limit ended it) before it
    goes to the dead letters. Below 6 worker nodes take no more in advance than `prefetch_multiplier` says."""

    max_length: int = Field(default=1_000_000, ge=1)
    """Messages the queue takes; publishers get an error beyond it."""


class AutoConcurrency(Model):
    """What `concurrency: auto` means on a host: ``per_core`` x cores + ``plus``."""

    per_core: int
    """Slots per processor core."""
    plus: int
    """Slots besides."""

    def on(self, cores: int) -> int:
        """Return the concurrency on a host with ``cores`` processor cores."""
        return self.per_core * cores + self.plus


#: Prefork runs Python on one core per process. Threads share one core between waits: five per core was
#: the default of Python's own ThreadPoolExecutor (3.5 to 3.7). Greenlets only wait, whatever the cores.
AUTO_CONCURRENCY: Final[dict[Pool, AutoConcurrency]] = {
    "prefork": AutoConcurrency(per_core=1, plus=0),
    "threads": AutoConcurrency(per_core=5, plus=0),
    "gevent": AutoConcurrency(per_core=0, plus=100),
    "eventlet": AutoConcurrency(per_core=0, plus=100),
    "solo": AutoConcurrency(per_core=0, plus=1),
}

#: Tasks after which a prefork pool's process is replaced unless the inventory says otherwise. With 1,000, a
#: node with short tasks forks several times a second, and `make bench BENCH=drain` loses 10 to 30 %.
DEFAULT_TASKS_PER_CHILD: Final = 10_000


class WorkerNode(Model):
    """One entry of `worker_nodes`: a Celery worker node of this name on each of its hosts."""

    name: Name
    """Name of the node; Celery knows it as `name@host`."""

    pool: Pool = "prefork"
    """How tasks run side by side: processes (`prefork`), `threads`, greenlets (`gevent`; `eventlet` is
    deprecated), or one at a time in the worker's own process (`solo`)."""

    queues: Names = Field(min_length=1)
    """Queues the node takes tasks from; each is a key of `queues`."""

    concurrency: Concurrency = "auto"
    """Tasks running at once on each host. `auto` is one per core for prefork, five per core for threads,
    100 for gevent and eventlet; solo runs one whatever is said. Memory is not counted.
    With `{min: 2, max: 16, target_wait: 5}` the node sizes itself."""

    hosts: Names = Field(default=(), min_length=1)
    """Hosts of the group `workers` the node runs on. Default: all of them."""

    prefetch_multiplier: int = Field(default=1, ge=1)
    """Messages taken from the broker per slot, the running one included. The default is that of its queues'
    profile: 1, or 60 for `throughput`. With 1 a prefork node takes more while its tasks are short, unless
    its profile is `long-tasks`."""

    most_wait: float | None = Field(default=None, ge=0.02, le=1)
    """Seconds, from 0.02 to 1, that a task waits behind a long one before it goes to another process or
    node; and the seconds of work that each process takes in advance. Only for prefork, where the default is
    0.1. Less is fairer; more saves short tasks trips to the broker."""

    time_limit: int = Field(default=3_600, ge=1)
    """Seconds after which a task is ended by force. The broker's patience (`consumer_timeout`) follows
    from it. Only prefork and gevent enforce it. The default is that of its queues' profile: 3600, 60
    for `throughput`, 86400 for `long-tasks`."""

    soft_time_limit: int | None = Field(default=None, ge=1)
    """Seconds after which SoftTimeLimitExceeded is raised inside a task, so that it can clean up; below
    `time_limit`. Only prefork enforces it."""

    task_events: bool = True
    """Whether the node sends events of each task, which Flower and `make cluster-tune` need. Without them
    short tasks cost less; Flower still sees the node, and metrics still count every task."""

    max_tasks_per_child: int | None = Field(default=None, ge=1)
    """Tasks after which a pool process is replaced by a fresh one. Only for prefork, where the default
    is 10000."""

    max_memory_per_child: Size | None = None
    """Memory above which a pool process is replaced after its task, such as `512M`. What counts is all that
    the process has at that moment, the app included (`RSS`). Only for prefork."""

    cpu_affinity: Annotated[str, AfterValidator(_cpu_list)] | None = None
    """Processor cores the node may use, such as `0-3` or `0,2`; `concurrency: auto` counts these. Only with
    systemd."""

    cpu_quota: Annotated[str, AfterValidator(_cpu_quota)] | None = None
    """Share of processor time the node may use; `200%` are two cores, and `concurrency: auto` counts two.
    Only with systemd."""

    memory_max: Size | None = None
    """Memory of the whole node, such as `2G`; the kernel ends a process beyond it, and its task runs again.
    Only with systemd."""

    environment: Environment = Field(default={})
    """Environment variables that only this node's processes have, or have otherwise than the others."""

    secrets: SecretSources = Field(default={})
    """Secret ones that only this node's processes have, or have otherwise than the others."""

    writable: Directories = ()
    """Directories that only this node may write to, besides those of all."""

    @model_validator(mode="before")
    @classmethod
    def _fill_in(cls, data: Any) -> Any:
        if isinstance(data, dict) and data.get("pool", "prefork") == "prefork":
            return {"max_tasks_per_child": DEFAULT_TASKS_PER_CHILD, **data}
        return data

    @property
    def auto_concurrency(self) -> AutoConcurrency:
        """What `concurrency: auto` means for this node's pool."""
        return AUTO_CONCURRENCY[self.pool]

    @property
    def longest_hold(self) -> int:
        """Seconds for which it may have a message: that waits for the others of its slot, and runs itself.

        A slot has `prefetch_multiplier` messages of each queue.
        """
        return len(self.queues) * self.prefetch_multiplier * self.time_limit

    @property
    def most_cores(self) -> int | None:
        """Processor cores the node may use at most; None: all of its host's."""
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
        """Return the number of tasks that run at once, at most, on a host with ``cores`` processor cores."""
        if isinstance(self.concurrency, Sizes):
            return self.concurrency.max
        cores = min(cores, self.most_cores or cores)
        return self.auto_concurrency.on(cores) if self.concurrency == "auto" else self.concurrency


class Producer(Model):
    """One entry of `producers`: a program elsewhere that submits tasks, with users and rights of its own."""

    name: Name
    """Name of the producer: `make producer-export NAME=...` makes its files."""

    queues: Names = Field(default=(), min_length=1)
    """Queues it may send tasks to; each is a key of `queues`. Default: all of them."""

    results: bool = True
    """Whether it may read what tasks return, also those of others."""

    forget: bool = False
    """Whether it may delete results with `forget()`, including those of other producers."""

    chords: bool = False
    """Whether it may send chords despite `results: false`. That takes write access to the result store."""

    revoke: bool = False
    """Whether it may revoke and abort tasks, also those of others."""

    @property
    def user(self) -> str:
        """As whom it comes to the broker and the result store."""
        return user_of(self.name)


class Alerts(Model):
    """Where alerts go: to a web hook, by mail, or both."""

    webhook: Secret | None = None
    """Where the URL comes from to which each alert is posted as JSON, such as `{file: secrets.yml}`; a URL
    often is a password by itself."""

    mail_to: str = ""
    """Who gets mail: addresses with commas between them."""

    mail_from: str = ""
    """Address that mail comes from."""

    mail_server: Annotated[str, AfterValidator(_mail_server)] = ""
    """Name and port of the mail server, such as `smtp.example.org:587`. It has to offer TLS."""

    mail_user: str = ""
    """As whom to log in there, if it asks."""

    mail_password: Secret | None = None
    """Where the password for it comes from."""

    @model_validator(mode="after")
    def _is_complete(self) -> Alerts:
        mail = {key: getattr(self, key) for key in ("mail_to", "mail_from", "mail_server")}
        missing = [key for key, value in mail.items() if not value]
        if missing and len(missing) < len(mail):
            raise ValueError(f"mail needs {' and '.join(missing)}, too")
        if bool(self.mail_user) != bool(self.mail_password):
            raise ValueError("mail_user and mail_password need each other")
        return self

    @property
    def secrets(self) -> dict[str, SecretSource]:
        """Return where each secret value comes from, by its key."""
        found = {"webhook": self.webhook, "mail_password": self.mail_password}
        return {key: source for key, source in found.items() if source}


#: What each cluster has: those of `client.json` and `revoker.json` on the control machine.
_OWN_PRODUCERS: Final = (
    Producer(name="client", forget=True),
    Producer(name="revoker", forget=True, revoke=True),
)


class Ports(Model):
    """TCP ports of the cluster; each is `port_base` plus a fixed offset unless set here.

    On hosts, without a `port_base`, they are the well-known ones.
    """

    amqp: Port
    """AMQP, where workers and clients connect."""
    distribution: Port
    """Erlang distribution between broker nodes and their command line tools."""
    management: Port
    """RabbitMQ's HTTP API and web pages."""
    epmd: Port
    """Erlang's port mapper."""
    results: Port
    """The result store."""
    sentinel: Port
    """Sentinel, which knows the result store's master; only with several result hosts."""
    flower: Port
    """Flower's web pages; on hosts nginx with TLS."""
    flower_viewer: Port
    """The read-only Flower behind nginx, on loopback; only on hosts."""
    flower_admin: Port
    """The administrators' Flower behind nginx, on loopback; only on hosts."""
    metrics: Port
    """Metrics for Prometheus; on hosts behind nginx, on loopback."""
    prometheus: Port
    """Prometheus behind nginx, on loopback; only on hosts."""
    alertmanager: Port
    """Alertmanager, on loopback; only on hosts."""
    alertmanager_peers: Port
    """What Alertmanagers tell each other; only with several monitors."""


class Settings(Model):
    """The keys of `group_vars/all.yml`."""

    celery_app: Annotated[str, AfterValidator(_app_name)]
    """The Celery app to run, as after `celery -A`: `mysite`, `mysite.celery` or `mycompany.worker:app`."""

    app_source: Annotated[str, AfterValidator(_app_source)] = "."
    """Where the app comes from: a path (relative to the checkout), a wheel file, or a git URL
    (`git+https://server/project@tag#subdirectory=worker`). Extras go to its end: `../mycompany[worker]`."""

    environment: Environment = Field(default={})
    """Environment variables of the app, by name: of its worker nodes and the scheduler, and when a release is
    tried. Values are text, and arrive as they are written."""

    secrets: SecretSources = Field(default={})
    """Environment variables of the app whose values are secret: by name, where each value comes from."""

    system_packages: Packages = ()
    """Packages of the distribution that the app needs, such as `libpq5` or `ffmpeg`. Every host that gets a
    release has them installed."""

    writable: Directories = ()
    """Directories that all worker nodes may write to, such as `/srv/reports`. A missing one is made, and one
    that is there keeps its owner and mode. Hosts let a node write nowhere else."""

    hooks: Annotated[Hooks, BeforeValidator(nothing_as_empty)] = Field(default={}, validate_default=True)
    """Commands that run with each release, such as a migration of the database."""

    autoscale: Autoscale | None = None
    """How `make cluster-autoscale` adds and removes worker hosts. Only on hosts."""

    service_backend: Backend = "systemd"
    """What keeps the processes running: `systemd` on hosts that boot it, `supervisor` for a cluster that
    is private to one user, `compose` for containers (`make compose-up`)."""

    home: Path = Field(default=SYSTEM_HOME, strict=False)
    """Directory everything of the cluster lives in, relative to the checkout. Only with supervisor;
    default `.cluster/` and the cluster's name."""

    bind_address: Annotated[str, AfterValidator(_ip_address)] = "127.0.0.1"
    """IP address the services listen on. Only with supervisor; hosts listen on their own address."""

    port_base: int | None = Field(default=None, ge=LOWEST_PORT_BASE, le=HIGHEST_PORT_BASE)
    """Every port is this plus a fixed offset. Default with supervisor: 24000; on hosts the well-known ports.
    Change it when a second cluster runs on the same machine."""

    ports: Annotated[Ports, BeforeValidator(nothing_as_empty)]
    """Single ports that differ from `port_base` plus their offset."""

    default_queue: str = "default"
    """Queue of tasks that nothing else was said about; a key of `queues`."""

    queues: dict[QueueName, Annotated[QueueSettings, BeforeValidator(nothing_as_empty)]] = Field(min_length=1)
    """Every queue, by name. They are declared when the cluster is deployed, never by a misspelt name."""

    worker_nodes: tuple[WorkerNode, ...] = Field(min_length=1, strict=False)
    """The worker nodes."""

    producers: tuple[Producer, ...] = Field(default=(), strict=False)
    """Programs on other machines that submit tasks, such as web applications."""

    stop_timeout: int | None = Field(default=None, ge=1)
    """Seconds a stopping worker may go on with its running tasks; after that they go back to their queues.
    Default with supervisor: 60; on hosts the node's `time_limit` and half a minute."""

    result_expires: int = Field(default=86_400, ge=1)
    """Seconds a task's result is kept."""

    outbox: Annotated[str, AfterValidator(_outbox)] = ""
    """The database with tasks that belong to transactions: `django`, or where SQLAlchemy's engine is, as
    `mycompany.database:engine`. The scheduler's hosts send them. Without it nothing does."""

    log_level: LogLevel = "INFO"
    """Least severe messages the services log."""

    log_format: LogFormat = "text"
    """`json` has worker nodes and the scheduler log a JSON object a line, for those who collect logs."""

    traces: Annotated[str, AfterValidator(_collector)] = ""
    """Where OpenTelemetry's collector takes traces over HTTP, such as `http://collector:4318`: worker nodes
    send it one of each task. Without it they send none."""

    logs: Annotated[str, AfterValidator(_collector)] = ""
    """Where OpenTelemetry's collector takes logs over HTTP, such as `https://collector:4318`: hosts send it
    what the cluster's services log, worker nodes and the scheduler as with `log_format: json`. Only on
    hosts."""

    client_networks: Annotated[tuple[Annotated[str, AfterValidator(_network)], ...], Field(strict=False)] = ()
    """Address ranges from which clients may reach the broker, the result store and Flower, besides the
    machine that runs `make`. Only on hosts, where a firewall keeps everybody else out."""

    firewall: bool = True
    """Whether hosts get firewall rules for the cluster's ports (nftables). Only on hosts."""

    prometheus: bool = False
    """Whether the monitors run a Prometheus and an Alertmanager for this cluster. Only on hosts."""

    alerts: Annotated[Alerts, BeforeValidator(nothing_as_empty)] = Field(default={}, validate_default=True)
    """Who gets the alerts of `prometheus`. Without it they are only to be seen there."""

    rabbitmq_packages: str = ""
    """Where brokers take a newer RabbitMQ from than their Debian has: a folder of `.deb` files (relative to
    the checkout), or an apt source, as a `deb` line or the text of a `.sources` file. Only with systemd."""

    allow_untested: bool = False
    """Whether brokers may get a RabbitMQ that is newer than all that the kit was tried with."""

    drills: bool = False
    """Whether `make drill` may hurt this cluster: kill its processes, stop its hosts, cut its network. It
    also lets every producer kill worker processes. Labs have it."""

    celery_settings: CelerySettings = "no-loss"
    """`stock` runs the app with Celery's own defaults on classic queues without dead letters, to compare
    with: it loses tasks. Only where `drills` is true."""

    @model_validator(mode="before")
    @classmethod
    def _fill_in_ports(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        ports = data.get("ports")
        if ports is None or isinstance(ports, dict):
            data = {**data, "ports": default_ports(data) | (ports or {})}
        return data

    @model_validator(mode="before")
    @classmethod
    def _fill_in_profiles(cls, data: Any) -> Any:
        nodes = data.get("worker_nodes") if isinstance(data, dict) else None
        if not isinstance(nodes, list):
            return data
        filled = [profile_defaults(data, node) | node if isinstance(node, dict) else node for node in nodes]
        return {**data, "worker_nodes": filled}

    def profile_of(self, node: WorkerNode) -> ProfileName:
        """Return the profile of the queues of ``node``."""
        return self.queues[node.queues[0]].profile


def default_ports(settings: dict[str, Any]) -> dict[str, int]:
    """Return every port as ``settings``, as written, place them without their own key `ports`."""
    base = settings.get("port_base")
    if base is None and settings.get("service_backend", "systemd") == "systemd":
        return STANDARD_PORTS
    if not isinstance(base, int) or not LOWEST_PORT_BASE <= base <= HIGHEST_PORT_BASE:
        base = DEFAULT_PORT_BASE  # a wrong one is complained about as port_base, not once more as each port
    return {name: base + offset for name, offset in PORT_OFFSETS.items()}


def profiles_of(settings: dict[str, Any], node: Any) -> list[str]:
    """Return the profiles of the queues of ``node``, as written in ``settings``; none that are wrong."""
    queues, names = settings.get("queues"), node.get("queues") if isinstance(node, dict) else None
    if not isinstance(queues, dict) or not isinstance(names, list):
        return []
    written = [queues.get(name) or {} for name in names if isinstance(name, str) and name in queues]
    found = [queue.get("profile", DEFAULT_PROFILE) for queue in written if isinstance(queue, dict)]
    return [profile for profile in dict.fromkeys(map(str, found)) if profile in PROFILES]


def profile_defaults(settings: dict[str, Any], node: Any) -> dict[str, Any]:
    """Return what the profile of the queues of ``node``, as written, gives it unless it has its own."""
    for name, profile in PROFILES.items():
        if [name] == profiles_of(settings, node):
            return {"prefetch_multiplier": profile.prefetch_multiplier, "time_limit": profile.time_limit}
    return {}


class AppSource(Model):
    """Where the app comes from, sorted out."""

    kind: Literal["path", "wheel", "git"]
    """What ``location`` is."""
    location: str
    """Absolute path of a project or a wheel file, or a git URL."""
    extras: str = ""
    """Its extras that are wanted, as pip takes them: `[worker,reports]`."""


class Host(Model):
    """One machine of the inventory."""

    name: str
    """The inventory's name of it."""
    groups: tuple[Group, ...]
    """Groups the host belongs to."""
    address: str
    """Where the other hosts and clients reach it: `cluster_address`, or `ansible_host`, or the name."""


class Cluster(Settings):
    """A validated cluster: its settings with defaults filled in, its hosts, and what follows from both."""

    name: str
    """Name of the cluster: the inventory directory's."""
    directory: Path
    """The inventory directory."""
    root: Path
    """The checkout."""
    members: dict[Group, tuple[str, ...]]
    """Names of the hosts in each group."""
    hosts: dict[str, Host]
    """Every host by name."""
    scaled_hosts: tuple[str, ...] = ()
    """Those that `cluster-autoscale` has added, the oldest first."""
    nodes_everywhere: tuple[str, ...] = ()
    """The worker nodes that name no hosts, so that a new one runs them, too."""
    ports_place: str = ""
    """File and line of the inventory where ports are chosen."""
    secret_places: dict[str, str] = Field(default={})
    """File and line of each secret, by its path in the settings: `worker_nodes[0].secrets.TOKEN`."""
    warnings: tuple[str, ...] = ()
    """Settings that are allowed but better changed, with file and line."""

    @property
    def all_producers(self) -> tuple[Producer, ...]:
        """The inventory's producers and those that each cluster has, all with the names of their queues."""
        return tuple(
            one.model_copy(update={"queues": one.queues or tuple(self.queues)})
            for one in (*_OWN_PRODUCERS, *self.producers)
        )

    @property
    def state_dir(self) -> Path:
        """Directory on the control machine with the cluster's secrets and client file."""
        return self.root / ".cluster" / self.name

    @property
    def typed(self) -> str:
        """What an operator types after CLUSTER= to mean this one."""
        ours = self.directory.parent == self.root / "deploy" / "clusters"
        return self.name if ours else str(self.directory)

    def make(self, target: str, **variables: object) -> str:
        """Return what an operator types to have this done here: `make cluster-drain CLUSTER=lab HOST=h4`."""
        usual = self.typed == os.environ.get("CLUSTER", DEFAULT_CLUSTER) == DEFAULT_CLUSTER
        words = variables if usual else {"CLUSTER": self.typed, **variables}
        return " ".join(["make", target, *(f"{name}={quote(str(value))}" for name, value in words.items())])

    def named(self, advice: str) -> str:
        """Return ``advice`` with this cluster's name in each command of make that has none."""
        return _UNNAMED.sub(lambda found: self.make(found[1]), advice)

    def log_command(self, service: str, container: str) -> str:
        """Return what an operator types to see the log of ``service``, with Compose that of ``container``."""
        if self.service_backend == "compose":
            return f"docker compose --env-file {self.state_dir}/compose.env logs {container}"
        return self.make("cluster-logs", SERVICE=service)

    @property
    def app(self) -> AppSource:
        """Where the app comes from."""
        return app_source(self.app_source, self.root)

    @property
    def tls(self) -> bool:
        """Whether everything that goes over the network is encrypted: on hosts, not on one's own loopback."""
        return self.service_backend == "systemd"

    @property
    def stock(self) -> bool:
        """Whether the app runs with Celery's own defaults, to compare with: tasks get lost."""
        return self.celery_settings == "stock"

    @property
    def sentinel(self) -> bool:
        """Whether the result store is replicated, and Sentinel says which of its servers is the master."""
        return len(self.group("results")) > 1

    def internal_name(self, name: str) -> str:
        """Return the name a host, or a group as a whole (`brokers`), has for the cluster's other hosts."""
        return f"{name}.{self.name.replace('_', '-')}.{INTERNAL_DOMAIN}"

    def listen_address(self, host: str) -> str:
        """Return the IP address on which the services of ``host`` listen."""
        return self.bind_address if self.service_backend == "supervisor" else self.hosts[host].address

    def group(self, name: Group) -> tuple[str, ...]:
        """Return the names of the hosts in the group ``name``."""
        return self.members[name]

    def stop_timeout_of(self, node: WorkerNode) -> int:
        """Return the seconds ``node`` may take to stop."""
        return self.stop_timeout or (node.time_limit + STOP_MARGIN if self.tls else LOCAL_STOP_TIMEOUT)

    def writable_by(self, node: WorkerNode) -> list[str]:
        """Return the directories that ``node`` may write to, besides its own."""
        return sorted({*self.writable, *node.writable})

    def nodes_on(self, host: str) -> tuple[WorkerNode, ...]:
        """Return the worker nodes that run on ``host``."""
        return tuple(node for node in self.worker_nodes if host in node.hosts)

    def expected_nodes(self) -> list[tuple[str, WorkerNode]]:
        """Return what Celery should see: (`node@host`, its node) for each node on each of its hosts."""
        return [(f"{node.name}@{host}", node) for node in self.worker_nodes for host in node.hosts]

    def to_ansible(self) -> dict[str, Any]:
        """Return the model as JSON-safe values, with what playbooks would otherwise work out.

        The app's variables and hooks are no part of it: Ansible would take `{{` in there for a template.
        """
        left_out = {"warnings", "members", "ports_place", "secret_places", *OF_THE_APP}
        return {
            **self.model_dump(mode="json", exclude=left_out),
            "state_dir": str(self.state_dir),
            "app": self.app.model_dump(mode="json"),
            "tls": self.tls,
            "sentinel": self.sentinel,
            "addresses": {name: self.listen_address(name) for name in self.hosts},
            "internal_names": {name: self.internal_name(name) for name in (*self.hosts, *GROUPS)},
            "groups": {name: list(hosts) for name, hosts in self.members.items()},
            "worker_nodes": [
                {
                    **node.model_dump(mode="json", exclude=set(APP_VARIABLES)),
                    "auto_concurrency": node.auto_concurrency.model_dump(),
                    "most_cores": node.most_cores,
                    "profile": self.profile_of(node),
                    "prefetch_fixed": any(
                        self.queues[queue].delivery_limit < LEAST_DELIVERY_LIMIT for queue in node.queues
                    ),
                    "stop_timeout": self.stop_timeout_of(node),
                    "writable": self.writable_by(node),
                }
                for node in self.worker_nodes
            ],
            "expected_nodes": [name for name, _ in self.expected_nodes()],
        }


def app_source(source: str, root: Path) -> AppSource:
    """Sort out an `app_source`; a path is taken from ``root`` and need not exist."""
    where, bracket, extras = source.partition("[") if source.endswith("]") else (source, "", "")
    if where.startswith("git+"):
        return AppSource(kind="git", location=where, extras=bracket + extras)
    path = (root / Path(where).expanduser()).resolve()
    kind: Literal["wheel", "path"] = "wheel" if path.suffix == ".whl" else "path"
    return AppSource(kind=kind, location=str(path), extras=bracket + extras)


def is_apt_source(packages: str) -> bool:
    """Whether `rabbitmq_packages` is an apt source, not a folder: sources.list(5) has the two forms."""
    return packages.startswith("deb ") or "URIs:" in packages
