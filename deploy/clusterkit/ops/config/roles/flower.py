"""Data of the role `flower`: Flower with its logins, and the metrics exporter."""

import json
import re
from dataclasses import asdict, replace
from typing import Any, Final
lazy from collections.abc import Mapping

lazy from markdown_it import MarkdownIt

from clusterkit.ops.common import resources
from clusterkit.ops.config import cluster_files, sizes
from clusterkit.ops.config.roles.shapes import (
    File,
    Service,
    ServiceSet,
    fingerprint,
    render,
    service_set,
    static_file,
)
from clusterkit.ops.config.servers import CA_FILE, Servers
from clusterkit.runtime.contract import logins
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.monitor.receivers import PORT_VARIABLE
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: The services of each `monitors` host.
SERVICES: Final = ("metrics", "flower")
_LOOPBACK: Final = "127.0.0.1"
_CHECK_SYNTAX: Final = 'python3 -c "import ast, sys; ast.parse(open(sys.argv[1]).read())" %s'


def _port(cluster: Cluster) -> int:
    return cluster.ports.flower_backend if cluster.on_hosts else cluster.ports.flower


def _guide() -> str:
    """Return the guide to the pages in HTML, without the pictures and links, whose targets hosts lack."""
    text = (resources.DOCS / "howto" / "pages.md").read_text(encoding="utf-8")
    return re.sub(r"<p><img [^>]*></p>|<img [^>]*>|</?a\b[^>]*>", "", MarkdownIt("js-default").render(text))


def entries(cluster: Cluster, secrets: Secrets, environments: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. ``environments`` has each host's argument for `services_in`."""
    address = _LOOPBACK if cluster.on_hosts else cluster.bind_address
    # Flower's connection timeout is one second, so on hosts the proxy picks a broker that responds.
    broker = f"{address}:{cluster.ports.flower if cluster.on_hosts else cluster.ports.management}"
    urls = [f"http://{address}:{_port(cluster)}/healthcheck"]
    return {
        host: {
            "service_set": services_in(environments[host], cluster, secrets, address, broker),
            "urls": urls,
        }
        for host in cluster.group("monitors")
        if host not in cluster.skipped
    }


def services_in(
    environment: str, cluster: Cluster, secrets: Secrets, address: str, broker: str
) -> ServiceSet:
    """Return the services, which listen on ``address`` and query their own broker's API at ``broker``.

    They import nothing of the app, and run from their own ``environment``, a path below `releases`. A change
    to the app therefore restarts none of them. In a container, the last service is the main process.
    """
    directory, programs = f"{cluster.home}/flower", f"{cluster.home}/releases/{environment}/venv/bin"
    api = Servers(cluster, secrets).api("flower")
    if cluster.own_broker:
        api = replace(api, scheme="http", addresses=(broker,), ca_file="")
    shared = {"address": address, "broker_api": api.url}
    own: File = {
        "path": f"{directory}/cluster.json",
        "content": cluster_files.text(cluster, secrets, "flower"),
    }
    retry: File = {
        "path": f"{directory}/retry.json",
        "content": cluster_files.text(cluster, secrets, "retry"),
    }

    prometheus = {PORT_VARIABLE: str(cluster.ports.prometheus)} if cluster.prometheus else {}

    def service(name: str, command: str, *reads: File) -> Service:
        return {
            "name": name,
            "command": f"{programs}/{command}",
            "working_directory": f"{directory}/state",
            "environment": {CONFIG_VARIABLE: own["path"], "CLUSTERKIT_SERVICE": name, **prometheus},
            "stop_timeout": 15,
            "start_seconds": 2,
            "priority": 500,
            "fingerprint": fingerprint(*(file["content"] for file in (own, *reads))),
            "reads": [file["path"] for file in (own, *reads)],
        }

    options = {"port": cluster.ports.metrics, "users": dict(secrets.metrics), **shared}
    if not cluster.own_broker:
        options |= {"broker_ca": api.ca_file, "ca": str(cluster.home / CA_FILE) if cluster.has_ca else ""}
    file: File = {
        "path": f"{directory}/metrics.json",
        "content": json.dumps(options, indent=4, sort_keys=True),
    }
    services = [service("metrics", f"python -m clusterkit.runtime.services.exporter {file['path']}", file)]
    launcher: File = {"path": f"{directory}/launcher", "content": static_file("flower", "launcher.py")}
    recorder = {
        "days": cluster.history_days,
        "arguments": cluster.history_arguments,
        "silent_queues": sorted(
            {queue for node in cluster.worker_nodes if not node.task_events for queue in node.queues}
        ),
        "max_mib": cluster.history_max_mib,
        "reserve_mib": sizes.history_disk_reserve(cluster),
    }
    history: File = {"path": f"{directory}/recorder.json", "content": json.dumps(recorder, indent=4)}
    known = logins.Logins({**cluster.logins, logins.COMMANDS: "viewer"}, secrets.flower_passwords)
    people: File = {"path": f"{directory}/{logins.FILE}", "content": json.dumps(asdict(known), indent=4)}
    content = render(
        "flower",
        "flower.py.j2",
        port=_port(cluster),
        basic_auth=[f"{logins.COMMANDS}:{known.passwords[logins.COMMANDS]}"],
        directory=directory,
        broker_ca=api.ca_file,
        external=bool(cluster.external),
        **shared,
    )
    settings: File = {"path": f"{directory}/flower.py", "content": content, "validate": _CHECK_SYNTAX}
    command = f"python -P {launcher['path']} flower --conf={settings['path']}"
    services.append(service("flower", command, launcher, retry, history, people, settings))
    guide: File = {"path": f"{directory}/guide.html", "content": _guide()}
    files = [own, retry, file, launcher, history, people, settings, guide]
    return service_set(
        cluster,
        "flower",
        services,
        user="clusterkit-flower",
        directories=[{"path": directory}, {"path": f"{directory}/state"}],
        files=files,
    )
