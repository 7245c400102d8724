"""A cluster without a deployment: a virtual host on the shared broker, and a Valkey of its own."""

from __future__ import annotations

import contextlib
import functools
import runpy
import shutil
import tarfile
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import roles
import sharedbroker
import testservers
from harness import ROOT, LocalCluster, eventually, kill_all
from ports import free_ports

from clusterkit.ops.build import helpers, release
from clusterkit.ops.config import cluster_files, topology
from clusterkit.ops.config.roles import release as release_role
from clusterkit.ops.config.roles import valkey
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.state import app_environment, secrets
from clusterkit.runtime._config.capabilities import fitted
from clusterkit.runtime.contract.cluster_file import ClusterFile

#: The name under which all live clusters build and install their releases, in `.cluster`.
_RELEASES = ".live"
_OWN_PORTS = ("results", "flower", "metrics")


@dataclass
class LiveCluster(LocalCluster):
    """The kit's topology, users and files on real servers. The virtual host has the cluster's name."""

    shared: sharedbroker.SharedBroker = field(default_factory=sharedbroker.SharedBroker)

    @functools.cached_property
    def _ports(self) -> dict[str, int]:
        own = dict(zip(_OWN_PORTS, free_ports(len(_OWN_PORTS)), strict=True))
        return own | {name: getattr(self.shared.model.ports, name) for name in sharedbroker.PORTS}

    def settings(self, **changes: Any) -> None:
        super().settings(ports=self._ports, **changes)

    def file(self, role: str) -> ClusterFile:
        """Return the cluster file of ``role``, such as `worker`, `producer` or `operator`."""
        model = self.model
        return cluster_files.cluster_file(model, secrets.of(model), role)

    def declare(self) -> None:
        """Create the virtual host with its users and topology, or restore what a test has removed."""
        model = self.model
        wanted = fitted(topology.definitions(model, secrets.of(model)), self.shared.version)
        self.shared.api.request("POST", "definitions", wanted)

    def write_files(self, tasks: dict[str, str | None]) -> None:
        """Write the cluster files of producers, commands and workers. ``tasks`` maps names to queues."""
        model = self.model
        cluster_files.write_here(model, secrets.of(model), tasks)
        (self.home / "worker").mkdir(exist_ok=True)
        cluster_files.write(self.file("worker"), self.home / "worker" / "cluster.json")

    @property
    def release_bin(self) -> Path:
        return Path(self.app.programs)

    @functools.cached_property
    def app(self) -> App:
        """The inventory's app, as a release. Clusters with the same app share its build and installation."""
        model = self.model
        common = model.model_copy(update={"name": _RELEASES})
        with roles.locked(common.state_dir):
            built = release.build(common, [release.own_target()])
            (archive,) = built.archives.values()
            app = App(model, secrets.of(model), app_environment.load(model), built.id)
            entry = release_role.entries(app, {"": archive}, {"": helpers.environment(archive)})[""]
            with tarfile.open(archive) as tar:
                entry |= runpy.run_path(f"{roles.ANSIBLE}/plugins/action/release_install.py")["describe"](tar)
            entry |= {"directory": str(common.state_dir / "releases"), "upload": str(archive)}
            roles.apply("release_install", **entry)
        (self.home / "releases").symlink_to(entry["directory"])
        return app

    def remove(self) -> None:
        """Kill the cluster's processes, and delete its virtual host, users and files."""
        kill_all(self.home)
        api = self.shared.api
        users = [one["user"] for one in api.query(f"vhosts/{self.name}/permissions") or ()]
        if own := [user for user in users if self.name in user]:
            api.request("DELETE", f"vhosts/{self.name}")
            api.request("POST", "users/bulk-delete", {"users": own})
        shutil.rmtree(self.home)


@contextlib.contextmanager
def running(folder: Path, **settings: Any) -> Iterator[LiveCluster]:
    """Provide a cluster with the inventory keys ``settings``. Its inventory is written below ``folder``."""
    name = f"live{uuid.uuid4().hex[:8]}"
    cluster = LiveCluster(name, folder / name)
    cluster.settings(**settings)
    shutil.copy(ROOT / "deploy/clusters/local/hosts.yml", cluster.directory)
    model = cluster.model
    (entry,) = valkey.entries(model, secrets.of(model), None).values()
    roles.write_files(store := entry["service_set"])
    (server,) = store["services"]
    (cluster.home / "bin" / "rabbitmqctl").symlink_to(cluster.shared.model.home / "bin" / "rabbitmqctl")
    with roles.spawn(store, server | {"command": f"{testservers.programs().valkey} settings.conf"}):
        try:
            cluster.declare()
            cluster.write_files({})
            log = cluster.home / "log" / "valkey.log"
            eventually(lambda: "Ready to accept" in log.read_text(), what="Valkey serves", cluster=cluster)
            yield cluster
        finally:
            cluster.remove()
