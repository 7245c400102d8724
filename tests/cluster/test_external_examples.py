"""Runs the examples that `worker export` writes on Compose, cloud-init, systemd and Kubernetes."""

from __future__ import annotations

import json
import os
import re
import ssl
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from clusterkit.extras.lab import machines
from clusterkit.ops.build import images
from clusterkit.ops.compose.images import compose_command
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import kubenode, labapp, replicas
from tests.support.lab.kubenode import Kubernetes
from tests.support.lab.labcluster import LabCluster

pytestmark = pytest.mark.long

#: The inventory's secrets, which the examples expect from the user.
SECRETS = {"LAB_SECRET": "a", "LAB_KEY": "b"}
HELD = """
@app.task(bind=True, clusterkit_stalled_after=3_600)  # the status stays healthy while it fills all slots
def held(task, key):
    app.backend.client.rpush(f"{key}:starts", task.request.hostname)
    while not app.backend.client.get(f"{key}:released"):
        time.sleep(0.1)
"""
MACHINE = """\
FROM {image}
USER root
RUN apt-get -qq update && apt-get -qq install --yes --no-install-recommends cloud-init \\
 && echo 'network: {{config: disabled}}' >/etc/cloud/cloud.cfg.d/lab.cfg \\
 && ln -s /srv /opt/app && ln -s /venv /opt/app/venv
HEALTHCHECK NONE
STOPSIGNAL SIGRTMIN+3
ENTRYPOINT ["/usr/local/sbin/labinit"]
"""


class Held:
    """Tasks that run until they are released."""

    def __init__(self, cluster: LabCluster, count: int = 1) -> None:
        file = ClusterFile.load(cluster.model.operator_file)
        self._store = store_client(file, retry_for=WAIT_TIMEOUT)
        self._key = f"clusterkit:executions:{uuid.uuid4()}"
        app = cluster.producer()
        self._sent = [app.send_task("ledger.app.held", [self._key], queue="box") for _ in range(count)]

    def starts(self) -> list[Any]:
        """Return the name of the replica of each start."""
        return list(self._store.lrange(f"{self._key}:starts", 0, -1))

    def wait_for(self, starts: int) -> None:
        eventually(lambda: len(self.starts()) >= starts, what=f"the tasks have started {starts} times")

    def finish(self) -> None:
        self._store.set(f"{self._key}:released", 1)
        for result in self._sent:
            client.wait(result, timeout=WAIT_TIMEOUT)


@pytest.fixture(scope="module")
def examples(cluster: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("box")
    cluster.make("worker-export", "NODE=box", f"OUT={folder}")
    return folder / "examples"


@pytest.fixture(scope="module")
def image(cluster: LabCluster, examples: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    tag = replicas.build(cluster, examples.parent, tmp_path_factory.mktemp("image"), HELD)
    yield tag
    images.docker("rmi", tag)


@pytest.fixture
def lab(cluster: LabCluster) -> machines.Lab:
    return machines.Lab(cluster.name, ROOT)


@pytest.fixture
def address(cluster: LabCluster) -> str:
    return str(labapp.worker_network(cluster)[-2])


def test_compose_service_runs_a_task_and_requeues_it_before_the_kill(
    cluster: LabCluster, lab: machines.Lab, address: str, examples: Path, image: str
) -> None:
    name = f"{cluster.name}-box"
    in_the_lab = {
        "services": {name: {"networks": {"default": {"ipv4_address": address}}}},
        "networks": {"default": {"name": lab.network, "external": True}},
    }
    command = [
        *compose_command(ROOT, lambda _: None),
        "--file",
        str(examples / "compose.yaml"),
        "--file",
        "-",
    ]

    def compose(*arguments: str) -> str:
        variables = os.environ | SECRETS | {"IMAGE": image}
        return subprocess.check_output(
            [*command, *arguments], input=json.dumps(in_the_lab), env=variables, text=True
        )

    try:
        compose("up", "--detach", "--wait")
        task = Held(cluster)
        task.wait_for(1)
        compose("stop")
        assert json.loads(compose("ps", "--all", "--format", "json"))["ExitCode"] == 0
        compose("up", "--detach", "--wait")
        task.wait_for(2)
        task.finish()
    finally:
        compose("down")


def test_cloud_init_starts_the_unit_which_requeues_a_task_before_the_kill(
    cluster: LabCluster, lab: machines.Lab, address: str, examples: Path, image: str
) -> None:
    tag, unit, machine = f"{image}-machine", f"{cluster.name}-box", lab.container("h99")
    images.docker(
        "build", "--tag", tag, "-", stdin=MACHINE.format(image=image), deadline=images.BUILD_DEADLINE
    )

    def run(script: str, stdin: str = "") -> str:
        return images.docker("exec", "-i", machine, "sh", "-ec", script, stdin=stdin, deadline=WAIT_TIMEOUT)

    machines.create(lab, "h99", address, tag, images.RELEASES[0])
    try:
        run("until systemctl is-active multi-user.target; do sleep 1; done")
        seed = "/var/lib/cloud/seed/nocloud"
        run(f"mkdir -p {seed}; echo 'instance-id: test' >{seed}/meta-data")
        run(f"cat >{seed}/user-data", (examples / "cloud-init.yaml").read_text())
        run(f"cloud-init schema --config-file {seed}/user-data")
        run(f"cat >/etc/{unit}.secrets.env", "".join(f"{key}={secret}\n" for key, secret in SECRETS.items()))
        images.docker("restart", "--time", "60", machine, deadline=WAIT_TIMEOUT)  # boot with the user data
        task = Held(cluster)
        task.wait_for(1)
        assert run(f"cat /etc/systemd/system/{unit}.service") == (examples / "worker.service").read_text()
        assert not run(f"systemd-analyze verify {unit}.service 2>&1")
        assert run(f"stat --format %a /etc/{unit}.env") == "600\n"
        run(f"/opt/app/venv/bin/clusterkit-worker ready; systemctl stop {unit}")
        assert run(f"systemctl show --property Result --value {unit}") == "success\n"
        run(f"systemctl start {unit}")
        task.wait_for(2)
        task.finish()
    finally:
        machines.remove([machines.containers(lab)["h99"]])
        images.docker("rmi", tag)


def keda_counts(folder: Path) -> set[int]:
    """Send each trigger's request as KEDA 2.20 does (`getQueueInfoViaHTTP`), and return the queue lengths."""
    secrets = {
        document["metadata"]["name"]: document["stringData"]
        for document in yaml.safe_load_all((folder / "secret.yaml").read_text())
    }
    authentication, scaled = yaml.safe_load_all((folder / "keda.yaml").read_text())
    login = {
        reference["parameter"]: secrets[reference["name"]][reference["key"]]
        for reference in authentication["spec"]["secretTargetRef"]
    }
    trust = ssl.create_default_context(cadata=login["ca"])
    counts: set[int] = set()
    for trigger in (trigger["metadata"] for trigger in scaled["spec"]["triggers"]):
        query = {"page": "1", "use_regex": "true", "pagination": "false", "page_size": "100"}
        response = httpx.get(
            f"{trigger['host']}/api/queues/{trigger['vhostName'].replace('/', '%2F')}",
            params=query | {"name": trigger["queueName"]},
            auth=(login["username"], login["password"]),
            verify=trust,
            timeout=WAIT_TIMEOUT,
            trust_env=False,
        )
        counts.add(sum(item.get("messages", 0) for item in response.raise_for_status().json()["items"]))
    return counts


def ready_pods(node: Kubernetes, count: int) -> list[str]:
    """Wait until exactly ``count`` pods exist and all are ready, and return their names."""
    pods: list[dict[str, Any]] = []

    def settled() -> bool:
        pods[:] = node.items("pods")
        states = [state for pod in pods for state in pod["status"].get("containerStatuses", ())]
        assert not any(state["restartCount"] for state in states), states
        return len(pods) == count == len([state for state in states if state["ready"]])

    eventually(settled, what=f"{count} pods are ready", every=1)
    return [pod["metadata"]["name"] for pod in pods]


def test_kubernetes_runs_drains_and_scales_the_deployment(
    cluster: LabCluster, lab: machines.Lab, address: str, examples: Path, image: str
) -> None:
    name, folder = f"{cluster.name}-box", examples / "kubernetes"
    with kubenode.running(f"{cluster.name}-kubernetes", lab.network, address) as node:
        node.load(image)
        literals = (f"--from-literal={key}={value}" for key, value in SECRETS.items())
        node.kubectl("create", "secret", "generic", f"{name}.app", *literals)
        apply = ("apply", "--server-side", "--filename", "-")
        node.kubectl(*apply, stdin=(folder / "secret.yaml").read_text())
        deployment = (folder / "deployment.yaml").read_text().replace("my-app-worker:1", image)
        # The first pod gets a long grace period, so that the test can observe its drain.
        node.kubectl(*apply, stdin=re.sub(r'(GracePeriodSeconds: |value: ")10\b', r"\g<1>900", deployment))
        (pod,) = ready_pods(node, 1)

        # A rolling update deletes the pod, whose task finishes and runs only once.
        task = Held(cluster)
        task.wait_for(1)
        node.kubectl(*apply, stdin=deployment)
        probe = ("exec", pod, "--", "sh", "-c", "clusterkit-worker ready 2>&1; clusterkit-worker alive")
        eventually(lambda: "stopping" in node.kubectl(*probe), what="the pod is alive, not ready", every=2)
        task.finish()
        assert len(task.starts()) == 1
        node.kubectl("wait", "--for=delete", f"pod/{pod}", "--timeout=120s")

        # Two pods have four slots. KEDA counts the running tasks and the waiting one.
        node.kubectl("scale", "deployment", name, "--replicas=2")
        pods = ready_pods(node, 2)
        tasks = Held(cluster, 5)
        tasks.wait_for(4)
        assert len(set(tasks.starts())) == 2
        eventually(lambda: keda_counts(folder) == {5}, what="every broker reports 5 tasks to KEDA", every=1)
        assert sum(node["name"].startswith("box@") for node in cluster.healthy()["nodes"]) == 2

        # The pods requeue their tasks and exit before they are killed. A finalizer keeps their exit status.
        for pod in pods:
            node.kubectl("patch", "pod", pod, "--patch", '{"metadata": {"finalizers": ["example.com/test"]}}')
        node.kubectl("scale", "deployment", name, "--replicas=0")
        eventually(
            lambda: all(pod["status"]["phase"] != "Running" for pod in node.items("pods")),
            what="the pods have exited",
            every=1,
        )
        assert [pod["status"]["phase"] for pod in node.items("pods")] == ["Succeeded"] * 2
        eventually(lambda: cluster.waiting("box") == 5, what="all tasks are back in the queue")
        cluster.healthy()
        assert keda_counts(folder) == {5}

        node.kubectl("scale", "deployment", name, "--replicas=1")
        tasks.finish()
        eventually(lambda: keda_counts(folder) == {0}, what="KEDA sees an empty queue", every=1)
    cluster.healthy()
