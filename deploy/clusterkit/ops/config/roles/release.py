"""Data of the role `release`: the build that each host installs, and how the host imports the app."""

import json
import re
from typing import Any, Final
lazy from collections.abc import Mapping
lazy from pathlib import Path

from clusterkit.runtime.release.environment import packed
lazy from clusterkit.ops.config.roles.app import App

#: Stands for the default queue, so that a host's cached manifest stays valid when that queue changes.
_DEFAULT_QUEUE: Final = "(default)"
#: In the project, for every installation on the control machine.
BYTECODE_CACHE: Final = ".cluster/wheels/bytecode"
#: Imports a new release. Not root, and not `nobody`, which other programs on a host share.
_IMPORTER: Final = "clusterkit-import"
#: The users that run code from a release. Hooks and `exec` run as the workers' user.
_READERS: Final = ("clusterkit-worker", "clusterkit-scheduler", "clusterkit-flower")
_LOGIN: Final = re.compile(r"//[^@;]*@")


def import_file(app: App) -> str:
    """Return the cluster file for importing the app. All `_READERS` can read it, so it has no credentials."""
    cluster_file = json.loads(app.cluster_file("worker")["content"])
    public = {
        **cluster_file,
        **{key: _LOGIN.sub("//", cluster_file[key]) for key in ("broker_url", "result_url")},
        "client_certificate": "",
        "queues": [*cluster_file["queues"], _DEFAULT_QUEUE],
        "default_queue": _DEFAULT_QUEUE,
    }
    if app.cluster.servers_only:  # the check imports Flower's app, which has none of the user's choices
        public |= {"serializers": [], "app_backend": False, "app_scheduler": ""}
    return json.dumps(public, sort_keys=True)


def entries(app: App, archives: Mapping[str, Path], helpers: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the arguments of the module `release_install` for each host in ``archives``.

    ``helpers`` has the environment of Flower and the exporter for each monitor.
    """
    cluster, cluster_file = app.cluster, import_file(app)
    return {
        host: {
            "directory": f"{cluster.home}/releases",
            "id": app.release,
            "archive": str(archive),
            "app": "clusterkit.runtime.app:app" if cluster.servers_only else cluster.celery_app,
            "cluster_file": cluster_file,
            "app_environment": packed(app.environment.of("scheduler")),
            "user": _IMPORTER if cluster.systemd else "",
            "readers": list(_READERS),
            "helpers": helpers.get(host, ""),
            # A host has only one cluster, whose environments already share their bytecode.
            "bytecode_cache": "" if cluster.systemd else str(cluster.root / BYTECODE_CACHE),
        }
        for host, archive in archives.items()
    }
