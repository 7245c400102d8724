"""The examples that are exported with an external node: Docker, Compose, Kamal, systemd and Kubernetes."""

import hashlib
import json
import re
from pathlib import Path
from typing import Final
lazy from collections.abc import Mapping

import jinja2

from clusterkit.ops.config import unit_options
from clusterkit.runtime.contract.cluster_file import SCALER
lazy from clusterkit.ops.config.servers import Servers
lazy from clusterkit.ops.inventory.model import WorkerNode

#: The examples' CPU limit, from which `concurrency: auto` follows.
_CORES: Final = 2
#: Seconds. Kubernetes' default.
_SCHEDULER_GRACE_PERIOD: Final = 30
_KEDA: Final = "kubernetes/keda.yaml.j2"


def texts(servers: Servers, node: WorkerNode | None, files: Mapping[str, str], wheel: str) -> dict[str, str]:
    """Return the examples for ``node`` (None for the scheduler), by path relative to the export's directory.

    ``files`` has the export's other text files by name, and ``wheel`` is the name of the runtime's wheel.
    Only `cloud-init.yaml` and `secret.yaml` contain secrets.
    """
    cluster, scaler = servers.cluster, servers.api(SCALER + node.name) if node else None
    settings = json.loads(files["node.json"])
    mounted = {name: text for name, text in sorted(files.items()) if name != "worker.env"}
    values = {
        # Kubernetes allows at most 63 lower-case letters, digits and dashes; KEDA adds a prefix of 9.
        "name": f"{cluster.name}-{settings['name']}".replace("_", "-")[-54:].strip("-"),
        "node": node,
        "wheel": wheel,
        "extras": ",".join(sorted(set(settings["requires"].values()))),
        "secrets": settings["secrets"],
        "grace": cluster.stop_timeout_of(node) if node else _SCHEDULER_GRACE_PERIOD,
        "cores": _CORES,
        "common": unit_options,
        "variables": files["worker.env"],
        "mounted": mounted,
        "digest": hashlib.sha256(json.dumps(mounted).encode()).hexdigest(),
        "scaler": scaler,
        "scaler_ca": mounted.get(Path(scaler.ca_file).name, "") if scaler else "",
        "vhost": servers.vhost,
    }
    templates = jinja2.Environment(  # noqa: S701 - not HTML
        loader=jinja2.FileSystemLoader(Path(__file__).with_name("worker_templates")),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        keep_trailing_newline=True,
    )
    templates.filters["regex"] = re.escape
    return {
        # A build receives nothing but the wheel, so no COPY can put a secret into the image.
        ".dockerignore": f"*\n!{wheel}\n",
        **{
            f"examples/{name.removesuffix('.j2')}": templates.get_template(name).render(values)
            for name in templates.list_templates(["j2"])
            if scaler or name != _KEDA
        },
    }
