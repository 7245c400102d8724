"""Starts worker processes on a cluster's broker, to test the behaviour of workers without a deployment.

They run in the environment of the deployed release, with only the test's app added to the path. The
development environment would hide a dependency that releases lack.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

from clusterkit.ops.config import cluster_files
from clusterkit.ops.queues import transport
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from tests.support.harness import APP_MODULES, ENVIRONMENT, PIDBOX, WAIT_TIMEOUT, LocalCluster, eventually

#: The module that deployed nodes give to `celery --app`. It loads the app that $CLUSTERKIT_APP names.
ENTRY = "clusterkit.runtime.services.entry:app"


@contextlib.contextmanager
def vacated(cluster: LocalCluster, queue: str) -> Iterator[None]:
    """Stop the cluster's node that is named after ``queue``, so that only the test's workers consume it."""
    with cluster.without(cluster.running_slot(f"worker-{queue}")):
        yield
    cluster.healthy()


class Workers:
    """Workers that consume ``queue`` and run in ``folder``. They can import ``modules`` of `APP_MODULES`.

    `$RUNS` names the file `runs` in ``folder``, in which their tasks may record what they do.
    """

    def __init__(self, cluster: LocalCluster, queue: str, folder: Path, *modules: str) -> None:
        self.cluster, self.queue, self.folder = cluster, queue, folder
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        #: The cluster file of the workers that start next. Trace headers would differ between equal tasks.
        self.file = replace(ClusterFile.load(cluster.home / "worker" / "cluster.json"), traces="")
        #: The command that starts Celery.
        self.celery = [str(cluster.release_bin / "celery")]
        (folder / "runs").touch()
        (folder / "modules").mkdir()
        for module in modules:
            shutil.copy(APP_MODULES / f"{module}.py", folder / "modules")

    def launch(self, app: str, *options: str, **variables: str) -> str:
        """Start `celery --app APP worker OPTIONS` with more environment variables; return the node's name."""
        name = f"{self.queue}.{'zyxwvuts'[len(self.nodes)]}@localhost"
        config = self.folder / f"{name}.json"
        cluster_files.write(self.file, config)
        command = [*self.celery, "--app", app, "worker", "--hostname", name]
        command += ["--queues", self.queue, "--without-gossip", "--without-mingle", "--loglevel", "INFO"]
        own = {CONFIG_VARIABLE: config, "RUNS": self.folder / "runs", "PYTHONPATH": self.folder / "modules"}
        with (self.folder / f"{name}.log").open("ab") as log:
            self.nodes[name] = subprocess.Popen(
                [*command, *options],
                env=ENVIRONMENT | {key: str(path) for key, path in own.items()} | variables,
                cwd=self.folder,
                start_new_session=True,
                stdout=log,
                stderr=log,
            )
        return name

    def log(self, name: str) -> str:
        """Return the output of a worker."""
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def wait_until_ready(self, name: str) -> None:
        """Wait until a worker consumes; fail with its output if it exits first."""
        process = self.nodes[name]
        eventually(lambda: "ready." in self.log(name) or process.poll() is not None, what=f"{name} is ready")
        assert process.poll() is None, self.log(name)

    def stop(self, name: str) -> None:
        """Start a warm shutdown."""
        self.nodes[name].terminate()

    def join(self, name: str) -> None:
        """Wait until the worker has exited."""
        self.nodes[name].wait(WAIT_TIMEOUT)

    def quit(self, name: str) -> None:
        """Perform a cold shutdown."""
        self.nodes[name].send_signal(signal.SIGQUIT)
        self.join(name)

    def kill(self, name: str) -> None:
        """Kill a worker and its pool processes."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.nodes[name].pid, signal.SIGKILL)
        self.join(name)

    def close(self, *other_queues: str) -> None:
        """Kill all workers, remove their control queues, and purge their queue and ``other_queues``."""
        for name in self.nodes:
            self.kill(name)
            print(f"--- {name}\n{self.log(name)[-3_000:]}")  # noqa: T201 - pytest shows it for a failure
        with (
            mock.patch.object(transport, "_CONNECT_TIMEOUT", WAIT_TIMEOUT),  # the broker may be busy
            transport.connected(self.cluster.model) as connection,
            connection.channel() as channel,
        ):
            eventually(
                lambda: not channel.queue_declare(self.queue, passive=True).consumer_count,
                what="the broker has noticed that the workers are gone",
            )
            queues = [*other_queues, self.queue] * 2  # a message may be on its way between two of them
            eventually(lambda: not sum(map(channel.queue_purge, queues)), what="the queues are empty")
            for name in self.nodes:
                channel.queue_delete(name + PIDBOX)
