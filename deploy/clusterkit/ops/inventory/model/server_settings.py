"""The operator's own settings for RabbitMQ, Valkey and the workers' units, and the names that are refused.

Only settings that clusterkit depends on are refused here. The server itself judges the others, before a
deployment writes them: see the Ansible module `server_trial`.
"""

import math
import re
from fnmatch import fnmatchcase
from typing import Annotated, Any, Final
lazy from collections.abc import Iterator, Mapping

from pydantic import AfterValidator, BeforeValidator, Field

from clusterkit.ops.inventory.strict import none_as_empty

_MANAGED: Final = "clusterkit manages the service's process, files and log"

#: Patterns of names, separated by spaces -> why they are refused.
_RABBITMQ: Final = {
    "consumer_timeout": "it follows the worker nodes' `time_limit`; a lower value interrupts running tasks",
    "max_message_size": "producers and workers rely on this limit when they send, retry or keep a task",
    "heartbeat net_ticktime tcp_listen_options.keepalive": "tasks of a dead host must be redelivered in time",
    "cluster_name cluster_formation.* cluster_partition_handling*": "the brokers must form one cluster, in"
    " which only a majority serves",
    "quorum_queue.initial_cluster_size quorum_queue.continuous_membership_reconciliation.*"
    " quorum_cluster_size": "every queue needs a replica on every broker",
    "default_policies.* default_queue_type": "it could drop tasks; use the keys of `queues`",
    "deprecated_features.*": "Celery's control commands and events may need the feature",
    "listeners.* distribution.* management.tcp.* management.listener.*": "use `ports`; other listeners would"
    " bypass TLS and the firewall",
    "ssl_options* management.ssl.*": "clusterkit manages TLS; see `client_certificates`",
    "auth_backends.* auth_mechanisms.* anonymous_login_* default_user* default_pass loopback_users*"
    " definitions.* *load_definitions": "clusterkit manages the users and their logins; see `producers`",
    "management.path_prefix management.disable_* management.rates_mode"
    " management_agent.disable_metrics_collector": "the status and the quorum checks need the HTTP API",
    "log.console.level": "use `log_level`",
    "include log.console log.dir log.file* *data_dir": _MANAGED,
}
_PLUGINS: Final = {
    "*mqtt* *stomp* rabbitmq_stream rabbitmq_stream_management": "it would accept the cluster's logins on a"
    " port without TLS, which the firewall does not cover",
}
_VALKEY: Final = {
    "maxmemory": "use `result_memory`",
    "maxmemory-policy *-ignore-maxmemory": "results, chords and the schedule must never be evicted",
    "proto-max-bulk-len client-query-buffer-limit": "workers rely on this limit when they store a result",
    "appendonly appendfilename appenddirname no-appendfsync-on-rewrite aof-load-truncated"
    " *-ignore-disk-write-errors": "results must survive a crash of the host",
    "min-replicas-* min-slaves-* *-read-only": "a server must refuse writes that a failover would lose",
    "replicaof slaveof replica-announce* slave-announce* replica-priority slave-priority cluster-*"
    " sentinel": "Sentinel must be able to choose the master",
    "bind* port unixsocket* rdma-*": "use `ports`; other listeners would bypass TLS and the firewall",
    "tls-port tls-*-file* tls-ca-cert-dir tls-auth-clients* tls-replication": "clusterkit manages TLS",
    "aclfile user requirepass master* primary* rename-command": "clusterkit manages the users and their"
    " permissions",
    "include dir daemonize supervised pidfile logfile set-proc-title": _MANAGED,
}
_UNIT: Final = {
    "Kill* FinalKillSignal SendSIG* TimeoutSec TimeoutStop* RuntimeMaxSec": "a node must finish its tasks"
    " when it stops; see `stop_timeout`",
    "Restart RestartPreventExitStatus RestartKillSignal StartLimit* OOMPolicy RemainAfterExit": "a node must"
    " recover from every crash",
    "Watchdog* NotifyAccess TimeoutAbortSec": "use `watchdog_timeout`",
    "LimitLOCKS": "a node uses this limit to mark the subprocesses of a task",
    "Environment* UnsetEnvironment": "use `environment` or `secrets`",
    "UMask": "use `umask`",
    "WorkingDirectory": "use `working_directory`",
    "ReadWritePaths": "use `writable`",
    "CPUQuota": "use `cpu_quota`",
    "CPUAffinity": "use `cpu_affinity`",
    "MemoryMax": "use `memory_max`",
    "Type ExitType ExecStart ExecStop User DynamicUser Standard* LogNamespace SyslogIdentifier": _MANAGED,
}

Value = str | int | float | bool

_TOO_FEW: Final = "workers and producers would be refused"
#: Patterns of names -> the lowest and highest value that keep a safeguard, and what happens otherwise.
_RANGES: Final[frozendict[str, tuple[str, str, str]]] = frozendict(
    {
        # 50MB is RabbitMQ's own default.
        "disk_free_limit.absolute": ("50MB", "infinity", "a full disk would crash the broker"),
        "disk_free_limit.relative": ("0.01", "infinity", "a full disk would crash the broker"),
        "vm_memory_high_watermark.relative": (
            "0.01",
            "0.9",
            "it must block publishers before memory runs out",
        ),
        "channel_max consumer_max_per_channel": ("32", "infinity", _TOO_FEW),
        "*connection_max channel_max_per_node default_limits.*.max_*": ("100", "infinity", _TOO_FEW),
        "auto-aof-rewrite-percentage": ("1", "1000", "the store's log would grow until the disk is full"),
        "maxclients": ("100", "infinity", _TOO_FEW),
        "RestartSec RestartMaxDelaySec": ("0", "5min", "a crashed node would stay down"),
    }
)
#: The units of RabbitMQ's sizes, in bytes, and of systemd's time spans, in seconds, by their first letters.
_UNITS: Final = {
    "kB": 1e3,
    "KB": 1e3,
    "Ki": 2**10,
    "MB": 1e6,
    "Mi": 2**20,
    "G": 1e9,
    "T": 1e12,
    "u": 1e-6,
    "ms": 1e-3,
    "mo": 2.6e6,
    "M": 2.6e6,
    "m": 60,
    "h": 3_600,
    "d": 86_400,
    "w": 6e5,
    "y": 3e7,
}


def _name(shape: str, example: str, refused: Mapping[str, str]) -> AfterValidator:
    def check(name: str) -> str:
        if not re.fullmatch(shape, name):
            raise ValueError(f"{name!r} is not a name such as {example}")
        for patterns, reason in refused.items():
            if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                raise ValueError(f"{name} is not allowed: {reason}")
        return name

    return AfterValidator(check)


def _one_line(value: Any) -> Any:
    if not isinstance(value, Value):
        raise ValueError(f"must be text, a number or a boolean, got {value!r}")  # noqa: TRY004 - for pydantic
    # A line break would start another setting, and a final backslash would swallow the next one.
    if not str(value).isprintable() or str(value).rstrip().endswith("\\"):
        raise ValueError(f"must be one line without a final backslash, got {value!r}")
    return value


def _lines(value: Any) -> Any:
    return [_one_line(item) for item in value] if isinstance(value, list) else _one_line(value)


def _quantity(text: str) -> float | None:
    """Return a number such as `512MB` or `1min 30s` without its unit, or None for the server to judge."""
    if text == "infinity":
        return math.inf
    amounts = [
        float(number) * next((factor for start, factor in _UNITS.items() if unit.startswith(start)), 1)
        for number, unit in re.findall(r"(\d+(?:\.\d+)?) *([A-Za-z]*)", text)
    ]
    return sum(amounts) if amounts else None


def _keeps_safeguards(settings: dict[str, Any]) -> dict[str, Any]:
    for line in lines(settings, "="):
        name, _, value = line.partition("=")
        amount = _quantity(value)
        if amount is None or (name, amount) == ("channel_max", 0):  # RabbitMQ's word for no limit
            continue
        for patterns, (lowest, highest, reason) in _RANGES.items():
            if not any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                continue
            if amount < (_quantity(lowest) or 0):
                raise ValueError(f"{name} must be at least {lowest}, got {value}: {reason}")
            if amount > (_quantity(highest) or 0):
                raise ValueError(f"{name} must be at most {highest}, got {value}: {reason}")
    return settings


def _syncs_to_disk(settings: dict[str, Any]) -> dict[str, Any]:
    if settings.get("appendfsync", "always") not in ("always", "everysec"):
        raise ValueError("appendfsync must be always or everysec: results must survive a crash of the host")
    return settings


_Repeatable = Annotated[Value | list[Value], BeforeValidator(_lines)]
RabbitmqSettings = Annotated[
    dict[
        Annotated[str, _name(r"[a-z][a-zA-Z0-9_.-]*", "channel_max", _RABBITMQ)],
        Annotated[Value, BeforeValidator(_one_line)],
    ],
    BeforeValidator(none_as_empty),
    AfterValidator(_keeps_safeguards),
]
RabbitmqPlugins = Annotated[
    tuple[Annotated[str, _name(r"[a-z][a-z0-9_]*", "rabbitmq_shovel", _PLUGINS)], ...], Field(strict=False)
]
ValkeySettings = Annotated[
    dict[Annotated[str, _name(r"[a-z][a-z0-9_.-]*", "io-threads", _VALKEY)], _Repeatable],
    BeforeValidator(none_as_empty),
    AfterValidator(_syncs_to_disk),
    AfterValidator(_keeps_safeguards),
]
UnitSettings = Annotated[
    dict[Annotated[str, _name(r"[A-Z][A-Za-z0-9]*", "LimitNOFILE", _UNIT)], _Repeatable],
    BeforeValidator(none_as_empty),
    AfterValidator(_keeps_safeguards),
]


def lines(
    settings: Mapping[str, Value | list[Value]], separator: str, *, true: str = "true", false: str = "false"
) -> Iterator[str]:
    """Yield the lines of a configuration file, sorted by name, so that reordering restarts nothing.

    YAML reads `yes` and `on` as booleans too. ``true`` and ``false`` are the file's words for them.
    """
    for name, values in sorted(settings.items()):
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, bool):
                yield f"{name}{separator}{true if value else false}"
            else:
                yield f"{name}{separator}{value}"
