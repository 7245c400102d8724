"""Replicas of the shared lab's external node `box`: containers of an app that exists only as an image."""

from __future__ import annotations

import itertools
import platform
import random
import shutil
import subprocess
from typing import TYPE_CHECKING, Final

from clusterkit.extras.lab import machines
from clusterkit.ops.build import images, wheels
from tests.support.clusters import load
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import labapp, labimage

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.lab.labcluster import LabCluster

#: The lab's image saves installing Python. The hosts have neither libsodium nor the task that needs it.
_DOCKERFILE: Final = """\
FROM {base}
RUN apt-get -qq update && apt-get -qq install --yes --no-install-recommends libsodium23 python3-venv
COPY wheels /wheels
ENV PATH=/venv/bin:$PATH PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
RUN useradd app && python3 -m venv /venv && pip install --quiet celery
COPY ledger /srv/ledger
WORKDIR /srv
STOPSIGNAL SIGTERM
USER app
"""
_TASK: Final = """
import ctypes, os

@app.task
def surroundings():
    has_library = ctypes.CDLL("libsodium.so.23").sodium_init() >= 0
    return [has_library, os.getuid() != 0, os.access("/var/tmp", os.W_OK)]
"""


def build(lab: LabCluster, export: Path, context: Path, *more: str) -> str:
    """Build the app's image in the folder ``context``, add the runtime of ``export``, and return the tag."""
    target = wheels.Target("3.13", platform.machine())
    offered = wheels.kit_wheels(ROOT / "requirements/worker.txt", ROOT / ".cluster/wheels", target)
    shutil.copytree(offered, context / "wheels")  # containers cannot verify a package cache's certificate
    shutil.copytree(load.SOURCE / "ledger", context / "ledger", ignore=shutil.ignore_patterns("__pycache__"))
    load.new_version(context, "image", _TASK, *more)
    (context / "Dockerfile").write_text(_DOCKERFILE.format(base=labimage.ensure(images.RELEASES[0])))
    app, tag = f"clusterkit-test-app:{lab.name}", f"clusterkit-test-box:{lab.name}"
    images.docker("build", "--quiet", "--tag", app, str(context), deadline=images.BUILD_DEADLINE)
    example = ("--build-arg", f"APP_IMAGE={app}", "--file", str(export / "examples/Dockerfile"))
    images.docker("build", "--quiet", "--tag", tag, *example, str(export), deadline=images.BUILD_DEADLINE)
    return tag


class Replicas:
    """Starts and stops containers of ``image`` in the lab's `worker_networks`. Call `close` at the end."""

    def __init__(self, lab: LabCluster, image: str, export: Path) -> None:
        #: The host names of the running containers.
        self.running: list[str] = []
        self._lab, self._image, self._export = lab, image, export
        self._numbers = itertools.count(1)
        self._run = random.randrange(10**6)  # noqa: S311 - the queues of an earlier test may still exist
        self._label = f"clusterkit.replicas={lab.name}"
        self.close()

    def _docker_run(self, address: object, *arguments: str) -> list[str]:
        network = machines.Lab(self._lab.name, ROOT).network
        return ["run", "--label", self._label, "--network", network, "--ip", str(address), *arguments]

    def _container(self, host: str) -> str:
        return f"{self._lab.name}-{host}"

    def add(self) -> str:
        """Start a replica, wait until it is ready, and return its host name."""
        number = next(self._numbers)
        host = f"replica{self._run}{number:02}"
        images.docker(
            *self._docker_run(labapp.worker_network(self._lab)[number], "--detach", "--hostname", host),
            *("--name", self._container(host), "--read-only", "--cap-drop", "ALL"),
            *("--env-file", str(self._export / "worker.env"), "--env", "LAB_SECRET=a", "--env", "LAB_KEY=b"),
            self._image,
        )
        self.running.append(host)
        eventually(lambda: self._is_ready(host), what=f"{host} is ready", every=1)
        return host

    def _is_ready(self, host: str) -> bool:
        name = self._container(host)
        assert images.docker("inspect", "--format", "{{.State.Running}}", name).strip() == "true", self.log(
            host
        )
        probe = ["docker", "exec", name, "clusterkit-worker", "ready"]
        return not subprocess.run(probe, capture_output=True, check=False).returncode

    def log(self, host: str) -> str:
        """Return the end of a replica's output."""
        command = ["docker", "logs", "--tail", "50", self._container(host)]
        return subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        ).stdout

    def stop(self, host: str) -> None:
        """Send SIGTERM to a replica, and SIGKILL after the node's grace period."""
        images.docker("stop", "--time", "10", self._container(host), deadline=WAIT_TIMEOUT)
        self.running.remove(host)

    def kill(self, host: str) -> None:
        """Send SIGKILL to a replica."""
        images.docker("kill", self._container(host), deadline=WAIT_TIMEOUT)
        self.running.remove(host)

    def open_ports(self, address: object, ports: list[int]) -> set[int]:
        """Return those of h1's ``ports`` to which a container with this ``address`` can connect."""
        server = self._lab.model.listen_address("h1")
        script = " ".join(
            f"(timeout 10 bash -c '</dev/tcp/{server}/{port}' && echo {port}) &" for port in ports
        )
        command = self._docker_run(
            address, "--rm", "--entrypoint", "bash", self._image, "-c", f"{script} wait"
        )
        return set(map(int, images.docker(*command, deadline=WAIT_TIMEOUT).split()))

    def close(self) -> None:
        """Remove all containers."""
        if found := images.docker("ps", "--all", "--quiet", "--filter", f"label={self._label}").split():
            images.docker("rm", "--force", *found, deadline=WAIT_TIMEOUT)
        self.running.clear()
