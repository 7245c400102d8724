"""A real Kubernetes cluster of one node, in a container: etcd, the control plane, a kubelet and containerd.

Kubernetes and etcd come from conda-forge, and containerd from Debian, so no image registry is needed. The
container has its own network, cgroups and firewall rules.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from clusterkit.ops.build import conda, images
from tests.support.harness import eventually

PACKAGES: Final = ["kubernetes-server 1.34.*", "kubernetes-node 1.34.*", "kubernetes-client 1.34.*", "etcd"]
_IMAGE, _PAUSE = "clusterkit-test-kubernetes", "localhost/pause:test"
#: What runc needs beyond Docker's defaults. `--privileged` fails where the machine lacks a capability.
_RUNS_CONTAINERS: Final = (
    *("--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN", "--cap-add=SYS_PTRACE", "--cgroupns=private", "--init"),
    *("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined", "--tmpfs=/run:exec"),
)


@dataclass(frozen=True)
class Kubernetes:
    """The cluster in the container ``name``."""

    name: str

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl as the administrator, and return its output. A warning is an error."""
        command = ("kubectl", "--warnings-as-errors", *arguments)
        return images.docker("exec", "--interactive", self.name, *command, stdin=stdin, deadline=300)

    def items(self, kind: str) -> list[dict[str, Any]]:
        """Return the objects of ``kind`` in the default namespace."""
        return list(json.loads(self.kubectl("get", kind, "--output=json"))["items"])

    def load(self, *tags: str) -> None:
        """Copy images from Docker to the node."""
        script = 'docker save "$@" | docker exec -i "$0" ctr --namespace k8s.io images import -'
        subprocess.run(["sh", "-c", script, self.name, *tags], check=True, capture_output=True)

    def is_ready(self) -> bool:
        """Return whether the node accepts pods."""
        script = "kubectl get serviceaccount default && kubectl wait node/localhost --for condition=Ready"
        done = subprocess.run(
            ["docker", "exec", self.name, "sh", "-c", script], capture_output=True, check=False
        )
        return not done.returncode


@contextlib.contextmanager
def running(name: str, network: str, address: str) -> Iterator[Kubernetes]:
    """Run a cluster at ``address`` in a Docker ``network``. It enforces `restricted` Pod Security."""
    from tests.tools import condapins  # noqa: PLC0415 - loads a 90 MB library

    packages = condapins.solve(PACKAGES, ["linux-64"])["linux-64"]
    prefix = conda.prefix_of(packages)
    conda.install(packages, prefix, lambda _: None)
    base = images.ensure_base("trixie", lambda _: None)
    context = Path(__file__).with_name("kubernetes-node")
    images.docker("build", "--tag", _IMAGE, str(context), deadline=images.BUILD_DEADLINE)
    images.docker("build", "--tag", _PAUSE, "-", stdin=f'FROM {base}\nENTRYPOINT ["sleep", "infinity"]\n')
    options = (
        f"--name={name}",
        f"--network={network}",
        f"--ip={address}",
        f"--volume={prefix}:/opt/kubernetes:ro",
    )
    images.docker("run", "--detach", *options, *_RUNS_CONTAINERS, _IMAGE)
    try:
        node = Kubernetes(name)
        eventually(node.is_ready, what="the Kubernetes node is ready", every=2)
        node.load(_PAUSE)
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        node.kubectl("label", "namespace", "default", *levels)
        yield node
    finally:
        # pytest shows this output if the test fails.
        logs = "kubectl get events; tail -n 30 /var/log/kubelet.log /var/log/pods/*/*/*.log"
        subprocess.run(["docker", "exec", name, "sh", "-c", logs], check=False)
        images.docker("rm", "--force", "--volumes", name)
