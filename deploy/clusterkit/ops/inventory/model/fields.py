"""Validated field types shared by the inventory models."""

import ipaddress
import re
from typing import Annotated, Any
from urllib.parse import urlsplit
lazy from collections.abc import Iterable

from pydantic import AfterValidator, BeforeValidator, Field

from clusterkit.ops.inventory import app_requirements
from clusterkit.ops.inventory.yaml_source import describe_value
from clusterkit.runtime.contract import app_queues
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.runtime.release.checks import rules

#: The Python versions that an app can run on, oldest first.
PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")

_QUEUE = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,99}")
_APP = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*(:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*)?")
#: Signal-specific suffix of an OTLP URL.
_SIGNAL = re.compile(r"/v1/traces$")
#: A file beside the inventories. A restore writes it, so it must not be just anywhere.
SHARED_FILE = re.compile(r"\.\./\w[\w.-]*\.ya?ml")
KIT_VERSION = re.compile(r"\d+(\.\d+){1,2}(rc\d+)?(\.dev\d+)?")
_SCHEDULER = re.compile(r"cluster|app|[A-Za-z_]\w*(\.[A-Za-z_]\w*)*[:.][A-Za-z_]\w*")
_SIZE = re.compile(r"[1-9]\d*[KMG]")
#: Twice the replication backlog, which counts towards the size of a result store.
_MIN_STORAGE_MIB = 128


def _matching(pattern: str, what: str, advice: str) -> AfterValidator:
    """Return a validator that requires a full match of ``pattern``. Its error calls the value ``what``."""

    def check(value: str) -> str:
        if not re.fullmatch(pattern, value):
            raise ValueError(f"invalid {what} {value!r}: {advice}")
        return value

    return AfterValidator(check)


def queue_name(value: str) -> str:
    """Return ``value``. Raise ValueError if a queue cannot have that name."""
    if not _QUEUE.fullmatch(value):
        raise ValueError(
            f"invalid name {value!r}: use up to 100 letters, digits, dots, - and _, starting with a letter"
        )
    if re.fullmatch(app_queues.RESERVED, value):
        raise ValueError(f"{value!r} is reserved by Celery: choose another name")
    return value


def _app_queue(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9._:@/*-]{1,255}", value):
        raise ValueError(f"invalid name {value!r}: use letters, digits and . _ - : @ /, and * for any text")
    if not app_queues.grants(["*"], value):
        raise ValueError(f"{value!r} is reserved by the cluster: use another name in the app")
    return value


def overlap(name: str, others: Iterable[str]) -> str:
    """Return an error message if the queue name ``name`` conflicts with one of ``others``, or else "".

    For example, `eu.mail` conflicts with `mail`: Celery binds `mail` with the routing pattern `#.mail`, so
    that queue would also receive tasks meant for `eu.mail`.
    """
    for other in others:
        if name.endswith(f".{other}"):
            return f"queue {other!r} would also receive the tasks of {name!r}: Celery binds it to '#.{other}'"
    return ""


def _finding(value: str) -> str:
    known = {rule.id: rule for rule in rules.every()}
    if value not in known:
        acceptable = sorted(name for name, rule in known.items() if rule.acceptable)
        raise ValueError(
            f"unknown finding {value!r}. {did_you_mean(value, acceptable, otherwise='Findings')}"
        )
    if not known[value].acceptable:
        raise ValueError(f"{value!r} cannot be accepted: {known[value].title}. Remove it, and apply its fix")
    return value


def _app_name(value: str) -> str:
    if not _APP.fullmatch(value):
        guess = value.removesuffix(".py").strip("./").replace("/", ".")
        hint = f"Did you mean {guess!r}?" if _APP.fullmatch(guess) else "Use the value you pass to celery -A"
        raise ValueError(f"invalid app name {value!r}. {hint}")
    return value


def _python(value: Any) -> str:
    if str(value) not in {"", *PYTHONS}:  # YAML reads an unquoted 3.13 as a number
        raise ValueError(f"unsupported Python version {value!r}: use one of {', '.join(PYTHONS)}")
    return str(value)


def _kit_version(value: Any) -> str:
    if not isinstance(value, str) or (value and not KIT_VERSION.fullmatch(value)):
        raise ValueError(f'must be a version in quotes, such as "1.0.0", not {describe_value(value)}')
    return value


def _schedulers(value: Any) -> Any:
    """Return one scheduler, or a list of them, as `ClusterFile.app_scheduler` has it."""
    if not (value and isinstance(value, list)) and not isinstance(value, str):
        return value
    names = value.split(", ") if isinstance(value, str) else value
    for index, name in enumerate(names):
        if not (isinstance(name, str) and _SCHEDULER.fullmatch(name)):
            raise ValueError(
                f"invalid scheduler {name!r}: use cluster, app, or a class such as myapp.schedulers:Scheduler"
            )
        if name in names[:index]:
            raise ValueError(f"{name!r} is listed twice")
    return ", ".join(sorted(names, key=lambda name: name != "cluster"))  # the first takes the lock


def _collector(value: str) -> str:
    url = urlsplit(value)
    if value and (url.scheme not in {"http", "https"} or not url.hostname or url.query or url.fragment):
        raise ValueError(f"invalid collector URL {value!r}: use the form http://collector:4318")
    if "@" in url.netloc:
        raise ValueError("must not contain credentials: set OTEL_EXPORTER_OTLP_HEADERS in `secrets` instead")
    return _SIGNAL.sub("", value.rstrip("/"))


def _ip_address(value: str) -> str:
    try:
        ipaddress.IPv4Address(value)
    except ValueError:
        raise ValueError(f"{value!r} is not an IPv4 address") from None
    return value


def _network(value: str) -> str:
    try:
        ipaddress.ip_network(value)
    except ValueError as error:
        raise ValueError(f"{error}: specify a network such as 10.0.0.0/24, or a single address") from None
    return value


def _size(value: Any) -> Any:
    if not isinstance(value, str) or not _SIZE.fullmatch(value):
        raise ValueError(
            f"must be a size with the suffix K, M or G, such as 512M, not {describe_value(value)}"
        )
    return value


def mebibytes(size: str) -> int:
    """Convert a `Size`, such as `2G`, to whole MiB."""
    kibibytes = {"K": 1, "M": 1024, "G": 1024 * 1024}
    return int(size[:-1]) * kibibytes[size[-1]] // 1024


def _storage_size(size: str) -> str:
    if mebibytes(size) < _MIN_STORAGE_MIB:
        raise ValueError(f"must be at least {_MIN_STORAGE_MIB}M, not {size}")
    return size


Name = Annotated[
    str,
    _matching(r"[a-z][a-z0-9_-]{0,39}", "name", "use up to 40 of a-z, 0-9, - and _, starting with a letter"),
]
QueueName = Annotated[str, AfterValidator(queue_name)]
Names = Annotated[tuple[str, ...], Field(strict=False)]
AppQueues = Annotated[tuple[Annotated[str, AfterValidator(_app_queue)], ...], Field(strict=False)]
Size = Annotated[str, BeforeValidator(_size)]
StorageSize = Annotated[Size, AfterValidator(_storage_size)]
Packages = Annotated[
    tuple[Annotated[str, AfterValidator(app_requirements.package)], ...], Field(strict=False)
]
Directories = Annotated[
    tuple[Annotated[str, AfterValidator(app_requirements.directory)], ...], Field(strict=False)
]
AppName = Annotated[str, AfterValidator(_app_name)]
SetupFunction = Annotated[
    str,
    _matching(r"([A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*)?", "function", "use the form module:function"),
]
#: The name of a Python package or a dependency group (PEP 508, PEP 735).
_PackageName = Annotated[
    str, _matching(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?", "name", "use no version and no extras")
]
PackageNames = Annotated[tuple[_PackageName, ...], Field(strict=False)]
FindingIds = Annotated[tuple[Annotated[str, AfterValidator(_finding)], ...], Field(strict=False)]
PythonVersion = Annotated[str, BeforeValidator(_python)]
KitVersion = Annotated[str, BeforeValidator(_kit_version)]
CollectorUrl = Annotated[str, AfterValidator(_collector)]
IpAddress = Annotated[str, AfterValidator(_ip_address)]
Networks = Annotated[tuple[Annotated[str, AfterValidator(_network)], ...], Field(strict=False)]
Scheduler = Annotated[str, BeforeValidator(_schedulers)]
CpuQuota = Annotated[
    str, _matching(r"[1-9]\d*%", "CPU quota", "use a percentage, such as 200% for two cores")
]
CpuList = Annotated[
    str, _matching(r"\d+(-\d+)?(,\d+(-\d+)?)*", "list of CPU cores", "use the form 0-3 or 0,2")
]
#: No segment may be `..`, and systemd's BindPaths gives a colon a meaning.
_Device = Annotated[str, _matching(r"/dev(/\w[\w.+-]*)+", "device", "use a path such as /dev/nvidia0")]
Devices = Annotated[tuple[_Device, ...], Field(strict=False)]
MailServer = Annotated[
    str, _matching(r"([\w.-]+:\d{1,5})?", "mail server", "use host:port, such as smtp.example.org:587")
]
