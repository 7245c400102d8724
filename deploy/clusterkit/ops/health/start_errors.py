"""Find the error of the operating system with which a server keeps exiting."""

import re
from collections import defaultdict
from typing import Final
lazy from collections.abc import Iterable

from clusterkit.ops.remote import logs
from clusterkit.runtime.monitor.catalogue.hosts import StartErrors
from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.ops.health.models import ServiceStatus
lazy from clusterkit.ops.inventory.model import Cluster

#: As the C library and Erlang word them, with the start of their line.
_ERROR: Final = re.compile(
    r".{0,100}(?:Address already in use|Permission denied|No such file or directory|No space left on device"
    r"|Cannot assign requested address|Too many open files|\b(?:eaddrinuse|eacces|enospc|nxdomain)\b)"
)
_LOG_LINES: Final = 60
#: Each service takes a playbook. If more of them fail, the cause is their host's.
_MAX_SERVICES: Final = 2


def observe(cluster: Cluster, services: Iterable[ServiceStatus], read_logs: logs.Fetch | None) -> StartErrors:
    """Read the end of each failing service's log. The app's logs are left out, as any task may log errors."""
    hosts = defaultdict(list)
    for service in services:
        if service.state in {"backoff", "fatal"} and not service.name.startswith(("worker-", "scheduler")):
            hosts[service.name].append(service.host)
    errors = {}
    for name in hosts if len(hosts) <= _MAX_SERVICES else ():
        logged = logs.last_lines(cluster, dict.fromkeys(hosts[name], name), _LOG_LINES, read_logs)
        for host, lines in logged.items():
            if matches := _ERROR.findall("\n".join(lines)):
                errors[f"{name}@{host}"] = readable(matches[-1].strip())
    return StartErrors(errors)
