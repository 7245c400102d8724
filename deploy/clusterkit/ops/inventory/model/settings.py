"""The top-level settings of an inventory."""

from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import BeforeValidator, Field, model_validator

from clusterkit.ops.inventory.app_variables import (
    APP_VARIABLES,
    EnvFiles,
    Environment,
    SecretSource,
    SecretSources,
    Umask,
)
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model.alerts import Alerts
from clusterkit.ops.inventory.model.app import AppLocation, Requirements
from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.inventory.model.existing import ServerUrl
from clusterkit.ops.inventory.model.fields import (
    AppName,
    AppQueues,
    CollectorUrl,
    Directories,
    FindingIds,
    IpAddress,
    KitVersion,
    Networks,
    PackageNames,
    Packages,
    PythonVersion,
    QueueName,
    Scheduler,
    SetupFunction,
    StorageSize,
)
from clusterkit.ops.inventory.model.logins import LoginRoles
from clusterkit.ops.inventory.model.ports import HIGHEST_PORT_BASE, LOWEST_PORT_BASE, Ports, default_ports
from clusterkit.ops.inventory.model.producers import Producer
from clusterkit.ops.inventory.model.server_settings import RabbitmqPlugins, RabbitmqSettings, ValkeySettings
from clusterkit.ops.inventory.model.workers import ProfileName, QueueSettings, WorkerNode, profile_defaults
from clusterkit.ops.inventory.strict import Model, none_as_empty
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE

Backend = Literal["systemd", "supervisor", "compose"]
CelerySettings = Literal["no-loss", "stock"]
Provider = Literal["cluster", "app"]
LogFormat = Literal["text", "json"]
LogLevel = Literal["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"]

#: Installation directory with systemd. With supervisor, `home` sets it.
SYSTEM_HOME: Final = Path("/opt/clusterkit")

#: Keys that Ansible never evaluates, so their values may contain Jinja syntax.
UNTEMPLATED_KEYS: Final = (*APP_VARIABLES, "hooks", "receivers")


class HostSource(Model):
    """An Ansible inventory, and a host pattern for each role, such as `app`, `app,batch` or `app:&prod`."""

    inventory: str = Field(min_length=1)
    """A file, folder or script, as for `ansible -i`. Relative to this inventory, or to the project root."""
    address: str = ""
    """The host variable with the address for other hosts and clients. By default, the SSH address is used."""
    brokers: str = "brokers"
    """The hosts of RabbitMQ."""
    results: str = "results"
    """The hosts of the result store."""
    workers: str = "workers"
    """The hosts of the worker nodes."""
    schedulers: str = "schedulers"
    """The hosts of the scheduler."""
    monitors: str = "monitors"
    """The hosts of Flower."""


class Settings(Model):
    """The keys of `group_vars/all.yml`."""

    celery_app: AppName
    """The Celery app to run, as passed to `celery -A`: `mysite`, `mysite.celery` or
    `mycompany.worker:app`."""

    app_source: AppLocation = "."
    """Location of the app: a path, a wheel file, a git URL
    (`git+https://server/project@tag#subdirectory=worker`), or a requirement with a version
    (`apache-superset==6.1.0`). Append extras as for pip: `../mycompany[worker]`. A list may have several
    requirements, and one path, wheel or git URL. A path is
    relative to the inventory directory, or else to the project root."""

    app_setup: SetupFunction = ""
    """A function to call without arguments before the app is imported, as `module:function`, such as
    `nautobot:setup`. Worker nodes, the scheduler and the import check call it."""

    dependency_groups: PackageNames = ()
    """Dependency groups to install with the app: those of `[dependency-groups]`, Poetry or PDM in its
    `pyproject.toml`, or the categories of its `Pipfile`, where `dev` means `[dev-packages]`."""

    dependency_files: tuple[str, ...] = Field(default=(), strict=False)
    """The files that list the app's dependencies, relative to its folder: requirements files such as
    `requirements-prod.txt`, `pyproject.toml`, or one lock file. By default, the lock file of uv,
    Poetry, PDM or Pipenv, or else `pyproject.toml`, `requirements.txt` or `Pipfile`."""

    exclude_packages: PackageNames = ()
    """Python packages to leave out of a release, although the app or a dependency requires them, such as
    `uwsgi`. Packages that only they require are left out too."""

    dependency_overrides: Requirements = ()
    """Requirements, such as `redis==5.2.1`, that replace every other requirement for the same package,
    including its extras and its locked version. Use them if a package declares wrong version constraints."""

    python: PythonVersion = ""
    """The Python version that runs the app, from `"3.11"` to `"3.15"`. By default, the app's
    `.python-version` or `requires-python` decides. If a host's own Python does not match, a matching
    interpreter is installed with the app."""

    environment: Environment = Field(default={})
    """Environment variables for the app, as `NAME: value`. They are set for worker nodes, the scheduler and
    the import check of a new release. Values must be strings; Jinja syntax in them is not expanded.
    The values `$CLUSTERKIT_BROKER_URL` and `$CLUSTERKIT_RESULT_URL` become the cluster's URLs, also in a
    producer's `celery.env`. `PATH: /opt/bin:$PATH` extends the search path; the app's programs stay first."""

    secrets: SecretSources = Field(default={})
    """Secret environment variables for the app, as `NAME: source`, such as `TOKEN: {file: secrets.yml}`."""

    env_file: EnvFiles = ()
    """A file of `NAME=value` lines, such as `.env`, or a list of them, relative to the project root. Each
    deployment reads them on the control machine. Later files, `environment` and `secrets` take precedence."""

    system_packages: Packages = ()
    """apt packages that the app needs, such as `libpq5` or `ffmpeg`. They are installed on every host that
    receives a release."""

    writable: Directories = ()
    """Directories that all worker nodes may write to, such as `/srv/reports`. Missing directories are
    created; existing ones keep their owner and mode. With systemd, most other paths are read-only; each
    node has a private, writable `/tmp` and `/var/tmp`."""

    umask: Umask = "022"
    """The umask of tasks, hooks and the scheduler, in quotes. It also sets the mode of new `writable`
    directories. With the default, other users, such as a web server, can read what a task writes there."""

    working_directory: Literal["app", "state"] = "app"
    """Where tasks and hooks run. `app`: in the app's folder, if it has one; with systemd or Compose, that
    folder is read-only. `state`: in the service's own directory, which is writable and outlasts releases."""

    include_ignored: tuple[str, ...] = Field(default=(), strict=False)
    """Files that belong in a release although git ignores them, relative to the app's folder: paths such as
    `settings/config.py`, folders, or patterns such as `*.mo`. The build fails if an entry matches no file."""

    hooks: Annotated[Hooks, BeforeValidator(none_as_empty)] = Field(default={}, validate_default=True)
    """Commands to run with each release, such as a database migration."""

    canary: Annotated[Canary, BeforeValidator(none_as_empty)] = Field(default={}, validate_default=True)
    """How a rollout [checks a new release](../howto/release.md#stop-a-bad-release-at-the-canary) before it
    stops the old worker nodes."""

    service_backend: Backend = "systemd"
    """Process manager: `systemd` for servers, `supervisor` for a single-user cluster on one machine,
    or `compose` for containers (`clusterkit compose up`)."""

    compose_networks: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """[Networks of your own Compose project](../howto/compose.md#networks) that an exported cluster joins."""

    home: Path = Field(default=SYSTEM_HOME, strict=False)
    """Directory for all of the cluster's files. With systemd, it is always `/opt/clusterkit`. With
    supervisor, you can set a path relative to the project root; the default is `.cluster/<cluster name>`."""

    bind_address: IpAddress = "127.0.0.1"
    """IP address that the services listen on. Requires supervisor; with systemd, each host listens on its own
    address."""

    port_base: int | None = Field(default=None, ge=LOWEST_PORT_BASE, le=HIGHEST_PORT_BASE)
    """Base number for all ports: each port is this value plus a fixed offset. Change it to run a second
    cluster on the same machine. A new cluster is refused above 32000, because Linux gives higher ports to
    outgoing connections. Default: 24000, except with systemd, which uses the standard ports."""

    ports: Annotated[Ports, BeforeValidator(none_as_empty)]
    """Overrides for individual ports."""

    broker_url: ServerUrl = Field(default="", repr=False)
    """An [existing RabbitMQ](../howto/existing-servers.md) to use, as
    `amqps://USER:PASSWORD@HOST:5671/VHOST` or as a secret, such as `{file: secrets.yml}`. Separate several
    nodes with `;`. The login needs the tag `administrator` or `policymaker`, and the group `brokers` must be
    empty."""

    broker_api_url: ServerUrl = ""
    """The HTTP API of `broker_url`, without a login. Default: `https://HOST:15671`, or `http://HOST:15672`
    without TLS."""

    broker_ca_file: str = ""
    """A PEM file with the CA of `broker_url` and `broker_api_url`, relative to the inventory directory or the
    project root. Default: the system's CAs."""

    result_url: ServerUrl = Field(default="", repr=False)
    """An [existing Valkey or Redis](../howto/existing-servers.md) to use, as
    `rediss://USER:PASSWORD@HOST:6379/DATABASE` (or `valkeys://`) or as a secret. The group `results` must be
    empty."""

    result_ca_file: str = ""
    """A PEM file with the CA of `result_url`, like `broker_ca_file`."""

    max_message_size: int = Field(default=MAX_MESSAGE_SIZE, ge=2**16, le=MAX_MESSAGE_SIZE)
    """The largest message that the broker of `broker_url` accepts, in bytes."""

    default_queue: str = "default"
    """Queue for tasks that have no route. It must be defined in `queues`. If `queues` is left out, the
    default is the app's `task_default_queue`."""

    queues: dict[QueueName, Annotated[QueueSettings, BeforeValidator(none_as_empty)]] = Field(
        default={}, min_length=1
    )
    """All queues, by name. They are declared at deployment; publishing never creates a queue. Default: the
    queues in the app's settings, task options and beat schedule, and those that `worker_nodes` names."""

    worker_nodes: tuple[WorkerNode, ...] = Field(default=(), min_length=1, strict=False)
    """The Celery workers to run. Default: one prefork node for each `profile` that the queues use. The node
    is named after the profile, and consumes the queues that have it. If the app sets the
    [Celery setting that matches a node's key](celery-settings.md#mapped), that value is the default."""

    external_scheduler: bool = False
    """Run the scheduler like an external node, from the files that `clusterkit worker export scheduler`
    writes. The group `schedulers` is then optional."""

    producers: tuple[Producer, ...] = Field(default=(), strict=False)
    """Applications on other machines that submit tasks, such as web applications."""

    app_queues: AppQueues = ()
    """Queues that the app [declares and consumes itself](../howto/app-settings.md#the-apps-own-queues), with
    kombu. Worker nodes, hooks and the scheduler get full access to them. `*` stands for any text, but never
    matches a task queue or another name of the cluster."""

    app_exchanges: AppQueues = ()
    """Exchanges that the app declares itself, like `app_queues`."""

    stop_timeout: int | None = Field(default=None, ge=1)
    """Seconds that a stopping worker may spend finishing its running tasks. Unfinished tasks are then
    requeued. Default with systemd: the node's `time_limit` plus 30 s. For a node without a time limit, that
    is 3,630 s, or `soft_time_limit` plus 330 s if that is more. Default without systemd: 60 s."""

    serializers: tuple[str, ...] = Field(default=(), strict=False)
    """Serializers that the app may use besides JSON: `msgpack`, `yaml`, `pickle`, or the name of one that the
    app registers. With `pickle`, every producer can run any code on the workers."""

    result_backend: Provider = "cluster"
    """Where task results are stored: `cluster` for the cluster's result store, or `app` for the backend in
    the app's `result_backend` setting. With `app`, some guarantees depend on that backend. A new cluster
    [follows the app](../howto/app-settings.md#serializers-result-backend-and-scheduler) by default."""

    beat_scheduler: Scheduler = "cluster"
    """The beat scheduler: `cluster` for clusterkit's, `app` for the class in the app's `beat_scheduler`
    setting, or a class as `module:Class`, like `celery beat --scheduler`. A list runs several side by
    side. In every case, only one instance of each is active at a time. A new cluster follows the app by
    default."""

    schedule_from_tasks: bool = False
    """Allow tasks and hooks to [save, read and delete RedBeat
    entries](../howto/schedule.md#add-entries-at-run-time). A producer needs `schedule: true` instead."""

    result_expires: int = Field(default=86_400, ge=1)
    """Seconds to keep a task result. If the app sets `result_expires`, that is the default."""

    result_memory: StorageSize | None = None
    """Size of the result store, such as `1500M`. A full store evicts nothing, so the workers wait. The
    default [follows the smallest store host](../howto/sizing.md#the-size-of-the-result-store). Needs no
    restart."""

    unknown_task_timeout: int = Field(default=600, ge=0, le=86_400)
    """Seconds for which a message [waits for another
    release](../howto/release.md#change-tasks-between-releases) if its sender has a task or a parameter that
    the worker node lacks. With 0, nodes treat it as stock Celery does."""

    defer_calls_by_name: bool = False
    """Also defer a call whose sender knows only the task's name, if a worker node lacks the task or a
    parameter. A misspelt name then fails only after `unknown_task_timeout`."""

    priority_order: Literal["amqp", "redis"] = "amqp"
    """Which task priority runs first: with `amqp` the highest number, and with `redis` 0,
    [as on a Redis broker](../howto/migrate.md#keep-the-order-of-priorities). After a change, export the
    producers and external nodes again. A new cluster follows the app by default."""

    force_acks_late: bool = False
    """Override `acks_late=False` and `reject_on_worker_lost=False` on tasks, so that every task runs again
    after a crash. The tasks must be safe to run twice."""

    logins: LoginRoles = Field(default={"admin": "administrator", "viewer": "viewer"}, min_length=1)
    """[Who may use Flower](../howto/logins.md): each name or email address, with the role `viewer` or
    `administrator`. Passwords are generated."""

    single_sign_on: bool = False
    """Trust [a proxy with its own password](../howto/logins.md#use-single-sign-on) to name the person in the
    header `X-Forwarded-Email`. The email addresses in `logins` then have no password."""

    flower_certificate: SecretSource | None = None
    """[Your own certificate](../howto/logins.md#use-your-own-certificate) for Flower's DNS name: a secret,
    such as `{file: secrets.yml}`, with the chain and the private key in PEM. Requires systemd."""

    history_days: int = Field(default=7, ge=1, le=366)
    """Days for which the [task history](pages.md#the-task-history) keeps a task after its last event."""

    history_max_mib: int | None = Field(default=None, ge=32)
    """Size of the task history on each monitor, in MiB. The oldest successes are dropped first. The default
    is an eighth of the monitor's disk, from 2 to 16 GiB."""

    history_arguments: bool = True
    """Whether the task history records arguments, results and log lines. It always records errors."""

    masked_keys: tuple[Annotated[str, Field(pattern=r"^[A-Za-z][\w-]+$")], ...] = Field(
        default=(), strict=False
    )
    """More names of keys and parameters whose values are [masked](pages.md#secrets) in events and on
    pages, besides `password`, `token`, `api_key` and the like."""

    failed_max_days: int = Field(default=14, ge=1, le=365)
    """Days to keep a [failed task](../howto/failed-tasks.md)."""

    failed_max_length: int | None = Field(default=None, ge=1)
    """Number of failed tasks to keep with their tracebacks; further ones become dead letters. By default, it
    [follows the brokers' disks](../howto/failed-tasks.md#limits), from 131,072 to 1,000,000."""

    failed_max_mib: int | None = Field(default=None, ge=32)
    """Total size of the message bodies of the failed tasks, in MiB; further ones become dead letters. By
    default, up to an eighth of the smallest broker's disk, and at least 1,024."""

    log_level: LogLevel = "INFO"
    """Minimum level of the messages that services log."""

    log_format: LogFormat = "text"
    """Log format of worker nodes and the scheduler. `json` writes one JSON object per line."""

    traces: CollectorUrl = ""
    """URL of an OpenTelemetry collector (OTLP over HTTP), such as `http://collector:4318`. If set, worker
    nodes export a trace for each task."""

    client_networks: Networks = ()
    """Networks that the firewall allows to reach the broker, the result store and Flower, such as
    `10.0.0.0/24`. Operators are always allowed. Requires systemd."""

    worker_networks: Networks = ()
    """Networks of the external nodes. The firewall allows them to reach the broker, the result store and,
    for an autoscaler such as KEDA, RabbitMQ's HTTP API. Requires systemd."""

    client_certificates: Literal["none", "issued", "required"] = "none"
    """With `required`, the brokers accept AMQP connections only from producers and services that have a
    [client certificate](../howto/brokers.md#require-client-certificates). `issued` hands out the
    certificates without requiring them. Requires systemd."""

    operator_networks: Networks = ()
    """Networks from which people and CI jobs operate the cluster, such as a VPN's `10.8.0.0/24`. The firewall
    opens the clients' ports and RabbitMQ's HTTP API to them. Commands from elsewhere use SSH. If unset,
    `cluster up` admits its own address, unless it uses a bastion. Requires systemd."""

    firewall: bool = True
    """Install nftables rules that restrict access to the cluster's ports. Requires systemd."""

    prometheus: bool = False
    """Run Prometheus and Alertmanager on the `monitors` hosts. Requires systemd."""

    prometheus_disk: StorageSize | None = None
    """Disk space for Prometheus's 30 days of metrics, such as `20G`. Beyond it, the oldest are deleted. The
    default [follows each monitor's disk](../howto/sizing.md#monitoring-and-logs). Requires `prometheus:
    true`."""

    alerts: Annotated[Alerts, BeforeValidator(none_as_empty)] = Field(default={}, validate_default=True)
    """Receivers of alerts; requires `prometheus: true`. Without a receiver, no alert is sent."""

    rabbitmq_packages: str = ""
    """Source of a newer RabbitMQ than the distribution provides: `upstream` for
    [RabbitMQ's own repositories](../howto/brokers.md#install-a-newer-rabbitmq), a directory of `.deb` files
    (a path as in `app_source`), or an apt source (a `deb` line or a `.sources` text). Requires systemd."""

    rabbitmq_series: Annotated[str, Field(pattern=r"^(\d+\.\d+)?$")] = ""
    """The release series to install from `rabbitmq_packages`, in quotes, such as `"4.3"`. By default, the
    newest; from `upstream`, the newest tested. Running brokers change only with `clusterkit broker upgrade`.
    """

    rabbitmq_settings: RabbitmqSettings = Field(default={})
    """[Your own settings](../howto/brokers.md#change-the-servers-settings) for `rabbitmq.conf`, such as
    `vm_memory_high_watermark.relative: 0.6`. A change restarts the brokers, one at a time. Not with
    Compose."""

    rabbitmq_plugins: RabbitmqPlugins = ()
    """RabbitMQ plugins to enable besides `rabbitmq_management`, such as `rabbitmq_shovel`. Requires
    systemd."""

    valkey_settings: ValkeySettings = Field(default={})
    """[Your own settings](../howto/brokers.md#change-the-servers-settings) for the result store's
    `valkey.conf`, such as `io-threads: 4`. A list repeats the setting. A change restarts the stores, one at a
    time. Not with Compose."""

    accepted_findings: FindingIds = ()
    """The ids of the [findings](findings.md) of `clusterkit check` that you accept, such as
    `early-ack`. A task or setting that a finding did not concern before is still shown once."""

    ignored_start_errors: tuple[Annotated[str, Field(pattern=r"^[\w.<>]+$")], ...] = Field(
        default=(), strict=False
    )
    """Receivers of start-up signals, such as `shop.celery.warm_cache`, that may raise without failing
    `clusterkit check` or making the cluster unhealthy. Celery still logs the error."""

    ignored_advisories: tuple[Annotated[str, Field(pattern=r"^CVE-\d{4}-\d+$")], ...] = Field(
        default=(), strict=False
    )
    """[Security advisories](../howto/brokers.md#run-servers-without-known-vulnerabilities) to stop warning
    about, such as `CVE-2026-66079`, because your package has the fix or you accept the risk."""

    allow_untested: bool = False
    """Allow a RabbitMQ version newer than any that clusterkit was tested with."""

    drills: bool = False
    """Allow `clusterkit drill` to inject faults: kill processes, stop hosts and cut the network. This also
    lets every producer kill worker processes. Enabled in the clusters that `clusterkit lab up` creates."""

    celery_settings: CelerySettings = "no-loss"
    """`no-loss` applies clusterkit's settings. `stock` is for comparison only and loses tasks: it uses
    Celery's defaults, classic queues and no dead-lettering. `stock` requires `drills: true`."""

    hosts_from: HostSource | None = None
    """Your own Ansible inventory, from which the hosts are read instead of from `hosts.yml`."""

    extends: str = ""
    """A file beside the inventory directories to inherit settings from, such as `../shared.yml`. The
    cluster's own keys replace the inherited ones, except that `environment` and `secrets` are merged."""

    min_clusterkit_version: KitVersion = ""
    """The oldest version of clusterkit that may use this inventory, such as `"1.0.0"`."""

    @model_validator(mode="before")
    @classmethod
    def _set_default_ports(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        ports = data.get("ports")
        if ports is None or isinstance(ports, dict):
            data = {**data, "ports": default_ports(data) | (ports or {})}
        return data

    @model_validator(mode="before")
    @classmethod
    def _set_profile_defaults(cls, data: Any) -> Any:
        nodes = data.get("worker_nodes") if isinstance(data, dict) else None
        if not isinstance(nodes, list):
            return data
        filled = [profile_defaults(data, node) | node if isinstance(node, dict) else node for node in nodes]
        return {**data, "worker_nodes": filled}

    def profile_of(self, node: WorkerNode) -> ProfileName:
        """Return the tuning preset (`profile`) that all the queues of ``node`` share."""
        return self.queues[node.queues[0]].profile


UPSTREAM: Final = "upstream"


def is_apt_source(packages: str) -> bool:
    """Return whether ``packages`` is an apt source (`upstream`, a `deb` line or deb822 text), not a path."""
    return packages == UPSTREAM or packages.startswith("deb ") or "URIs:" in packages
