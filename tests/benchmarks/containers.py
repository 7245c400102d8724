"""Compare `clusterkit-worker` with a stock Celery worker in one image: the start, and a liveness check.

    make cluster-up
    .venv/bin/python -m tests.benchmarks.containers [INVENTORY [ROUNDS]]

The cluster must run on this machine. Its node `io` is stopped meanwhile. Stock Celery gets its cheapest
setup: a classic queue and no result backend.
"""

from __future__ import annotations

import contextlib
import json
import platform
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from celery import Celery

from clusterkit.ops.build import images, release, wheels
from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.runtime.contract import node_file
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.harness import ROOT, LocalCluster

IMAGE: Final = "clusterkit-bench-start"
STOCK_QUEUE: Final = "bench-stock"
DOCKERFILE: Final = """\
FROM debian:trixie-slim
RUN apt-get -qq update && apt-get -qq install --yes --no-install-recommends python3-venv
RUN python3 -m venv /venv
ENV PATH=/venv/bin:$PATH PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
COPY wheels /wheels
RUN pip install --quiet celery redis
COPY *.whl shop.py /srv/
WORKDIR /srv
RUN pip install --quiet *.whl
USER 1000
"""
APP: Final = """\
import os
from celery import Celery

app = Celery("shop")

@app.task(name="first", ignore_result=True)
def first():
    os.write(1, b"first task\\n")
"""
STOCK: Final = ("celery", "--app", "shop", "worker", "-n", "stock@bench", "-c", "2", "-Q", STOCK_QUEUE)
KIT: Final = "clusterkit-worker"
WORKERS: Final = {
    KIT: (KIT,),
    "celery worker --without-mingle --without-gossip": (*STOCK, "--without-mingle", "--without-gossip"),
    "celery worker": STOCK,
}
PROBES: Final = {KIT: f"{KIT} alive", "celery worker": "celery --app shop inspect ping -t 60 -d stock@bench"}


def build() -> None:
    """Build the image, with Celery, the runtime and an app of one task."""
    target = wheels.Target("3.13", platform.machine())
    with tempfile.TemporaryDirectory() as folder:
        offered = wheels.kit_wheels(ROOT / "requirements/worker.txt", ROOT / ".cluster/wheels", target)
        shutil.copytree(offered, Path(folder, "wheels"))
        shutil.copy(release.runtime_wheel(ROOT), folder)
        Path(folder, "shop.py").write_text(APP, encoding="utf-8")
        Path(folder, "Dockerfile").write_text(DOCKERFILE, encoding="utf-8")
        images.docker("build", "--quiet", "--tag", IMAGE, folder, deadline=images.BUILD_DEADLINE)


@contextlib.contextmanager
def container(variable: str, command: tuple[str, ...]) -> Iterator[float]:
    """Run ``command`` in a container, and yield the seconds from `docker run` until its first task."""
    options = ("--rm", "--name", IMAGE, "--network", "host", "--env", variable)
    started = time.monotonic()
    with subprocess.Popen(
        ["docker", "run", *options, IMAGE, *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            lines = []
            for line in process.stdout or ():
                lines.append(line)
                if "first task" in line:
                    break
            else:
                sys.exit("".join(lines))
            yield time.monotonic() - started
        finally:
            subprocess.run(["docker", "stop", IMAGE], capture_output=True, check=False)
            process.communicate()


def cpu_time(command: str) -> float:
    """Return the user and system seconds that ``command`` takes in the running container."""
    script = f"TIMEFORMAT='%U %S'; {{ time {command} >/dev/null 2>&1; }} 2>&1"
    return sum(map(float, images.docker("exec", IMAGE, "bash", "-c", script).split()))


def main(inventory: str = "deploy/clusters/local", rounds: str = "5") -> None:
    """Measure each worker ``rounds`` times, in turn, and print the medians."""
    build()
    cluster = LocalCluster(Path(inventory).name, Path(inventory).absolute())
    model = cluster.model.model_copy(update={"celery_app": "shop:app"})
    node = worker.node_file(model, WorkerNode(name="bench", queues=("io",), concurrency=2))
    file = ClusterFile.load(cluster.home / "worker/cluster.json")
    export = node_file.packed({"cluster.json": json.dumps(file.to_json()), "node.json": node.text()})
    url = ClusterFile.load(cluster.home / "operator.json").broker_url
    stock, kit = Celery(broker=url, set_as_current=False), cluster.producer()
    found = defaultdict(list)
    with cluster.without(cluster.running_slot("worker-io")):
        for name, command in [*WORKERS.items()] * int(rounds):
            (kit if name == KIT else stock).send_task(
                "first", queue="io" if name == KIT else STOCK_QUEUE, ignore_result=True
            )
            variable = f"CLUSTERKIT_EXPORT={export}" if name == KIT else f"CELERY_BROKER_URL={url}"
            with container(variable, command) as seconds:
                found[f"to the first task: {name}"].append(seconds)
                if name in PROBES:
                    found[f"CPU time: {PROBES[name]}"].append(cpu_time(PROBES[name]))
    with stock.connection() as connection:
        connection.default_channel.queue_delete(STOCK_QUEUE)
        connection.default_channel.exchange_delete(STOCK_QUEUE)
    for what, values in sorted(found.items()):
        print(f"{statistics.median(values):.3f} s ({min(values):.3f} to {max(values):.3f})  {what}")  # noqa: T201


if __name__ == "__main__":
    main(*sys.argv[1:])
