"""A cluster without a deployment: a virtual host on the shared broker, and a Valkey of its own."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import runpy
import shutil
import socket
import tarfile
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from clusterkit.ops.build import helpers, release
from clusterkit.ops.config import cluster_files, topology
from clusterkit.ops.config.roles import flower, scheduler, valkey, worker
from clusterkit.ops.config.roles import release as release_role
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import metrics
from clusterkit.ops.operations.deploy import throwaway
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.monitor import exporter
from tests.support.harness import ROOT, WAIT_TIMEOUT, LocalCluster, eventually, kill_all
from tests.support.playbooks import roles
from tests.support.servers import sharedbroker, testservers
from tests.support.servers.ports import free_ports
from tests.support.servers.slowdisk import SlowDisk

#: The name under which all live clusters build and install their releases, in `.cluster`.
_RELEASES = ".live"
_OWN_PORTS = ("results", "flower", "metrics")
_DELAY_LEVEL = re.compile(r"celery_delayed_\d+")


@dataclass
class LiveCluster(LocalCluster):
    """The kit's topology, users and files on real servers. The virtual host has the cluster's name."""

    shared: sharedbroker.SharedBroker = field(default_factory=sharedbroker.SharedBroker)
    #: Whether it has the 28 queues for countdowns, which take most of the time to declare and to delete.
    has_delays: bool = True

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

    def exporters_broker(self) -> exporter.Broker:
        """Return the broker's HTTP API as the exporter reads it."""
        model = self.model
        return exporter.Broker(Servers(model, secrets.of(model)).api("flower").url, self.name, WAIT_TIMEOUT)

    def declare(self) -> None:
        """Create the virtual host with its users and topology, or restore what a test has removed."""
        model = self.model
        wanted = fitted(topology.definitions(model, secrets.of(model)), self.shared.version)
        wanted["exchanges"].append(wanted["exchanges"][0] | {"name": "celeryev"})  # as a worker would
        if not self.has_delays:
            for section, key in (("queues", "name"), ("bindings", "destination")):
                wanted[section] = [each for each in wanted[section] if not _DELAY_LEVEL.fullmatch(each[key])]
        self.shared.api.request("POST", "definitions", wanted)

    def write_files(self, tasks: dict[str, str | None]) -> None:
        """Write the cluster files of producers, commands and workers. ``tasks`` maps names to queues."""
        model = self.model
        cluster_files.write_here(model, secrets.of(model), tasks)
        (self.home / "worker").mkdir(exist_ok=True)
        cluster_files.write(self.file("worker"), self.home / "worker" / "cluster.json")

    @property
    def release_bin(self) -> Path:
        return Path(self._release[0].programs)

    @functools.cached_property
    def _release(self) -> tuple[App, str]:
        """The inventory's app as an installed release, and Flower's environment. Clusters share both."""
        model = self.model
        common = model.model_copy(update={"name": _RELEASES})
        releases = common.state_dir / "releases"
        with roles.locked(common.state_dir):
            built = release.build(common, [release.own_target()])
            (archive,) = built.archives.values()
            app = App(model, secrets.of(model), app_environment.load(model), built.id)
            entry = release_role.entries(app, {"": archive}, {"": helpers.environment(archive)})[""]
            action = runpy.run_path(f"{roles.ANSIBLE}/plugins/action/release_install.py")
            with tarfile.open(archive) as tar:
                entry |= action["describe"](tar) | {"directory": str(releases)}
            result = roles.apply("release_install", **entry)
            if "missing" in result:
                action["pack"](archive, result["missing"], upload := common.state_dir / "upload.tar")
                result = roles.apply("release_install", upload=str(upload), **entry)
            self.write_files(result["manifest"]["tasks"])
            # The next installation links the packages that it has in common with this one.
            (releases / "current").unlink(missing_ok=True)
            (releases / "current").symlink_to(built.id)
        (self.home / "releases").symlink_to(releases)
        return app, entry["helpers"]

    def start(self, *names: str) -> None:
        """Start these services, such as `worker-io`, `scheduler` or `flower`, as their roles define them.

        Waits until the worker nodes consume and Flower answers. Producers then know the app's tasks.
        """
        app, environment = self._release
        model, (host,) = app.cluster, app.cluster.hosts
        with session.store(model) as store:
            metrics.expect(model, store)
        session.note_tasks(model)
        for entries in (
            worker.entries(app, {host: os.cpu_count() or 1}),
            scheduler.entries(app),
            flower.entries(model, app.secrets, {host: environment}),
        ):
            throwaway.write_files(services := entries[host]["service_set"])
            if wanted := [service for service in services["services"] if service["name"] in names]:
                roles.apply("services", **services | {"services": wanted, "wait": False})
        for name in names:
            eventually(
                functools.partial(self.is_ready, name), what=f"{name} is ready", cluster=self, every=0.5
            )

    def is_ready(self, service: str) -> bool:
        """Return whether a service that `start` has started runs and serves."""
        if service not in self.running("RUNNING"):
            return False
        if service in _OWN_PORTS:
            with socket.socket() as probe:
                return not probe.connect_ex(("127.0.0.1", self._ports[service]))
        return service == "scheduler" or " ready." in (self.home / "log" / f"{service}.log").read_text()

    def remove(self) -> None:
        """Kill the cluster's processes, and delete its virtual host, users and files."""
        kill_all(self.home)
        api = self.shared.api
        users = [permission["user"] for permission in api.query(f"vhosts/{self.name}/permissions") or ()]
        if own := [user for user in users if self.name in user]:
            api.request("DELETE", f"vhosts/{self.name}")
            api.request("POST", "users/bulk-delete", {"users": own})
        audit.path(self.model).unlink()  # it is outside the home
        shutil.rmtree(self.home)


@contextlib.contextmanager
def running(
    folder: Path,
    shared: sharedbroker.SharedBroker | None = None,
    disk: SlowDisk | None = None,
    *,
    has_delays: bool = True,
    **settings: Any,
) -> Iterator[LiveCluster]:
    """Provide a cluster with the inventory keys ``settings``. Its inventory is written below ``folder``.

    ``shared`` is its broker; by default, that of the test run. With a ``disk``, its Valkey flushes to that.
    """
    name = f"live{uuid.uuid4().hex[:8]}"
    cluster = LiveCluster(
        name, folder / name, shared=shared or sharedbroker.SharedBroker(), has_delays=has_delays
    )
    cluster.settings(**settings)
    shutil.copy(ROOT / "deploy/clusters/local/hosts.yml", cluster.directory)
    model = cluster.model
    (entry,) = valkey.entries(model, secrets.of(model), None).values()
    throwaway.write_files(store := entry["service_set"])
    audit.path(model).touch(0o600)
    (server,) = store["services"]
    (cluster.home / "bin" / "rabbitmqctl").symlink_to(cluster.shared.model.home / "bin" / "rabbitmqctl")
    if disk:
        server["environment"] = server.get("environment", {}) | disk.environment
    with roles.spawn(
        store, server | {"command": f"{testservers.programs().valkey} settings.conf"}
    ) as process:
        try:
            cluster.declare()
            cluster.write_files({})
            log = cluster.home / "log" / "valkey.log"
            eventually(
                lambda: "Ready to accept" in log.read_text(),
                what="Valkey serves",
                cluster=cluster,
                needs=[process],
            )
            yield cluster
        finally:
            cluster.remove()
