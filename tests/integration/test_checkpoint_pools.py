"""A task with checkpoints moves through workers of every pool."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import everypool
import psutil
import resultstore
from celery import chord
from checkpointworkers import CheckpointWorkers
from harness import WAIT_TIMEOUT, LocalCluster, suspended

from clusterkit.ops.config import cluster_files
from clusterkit.runtime import client
from clusterkit.runtime._store import task_info
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.contract.cluster_file import ClusterFile

SETTINGS = everypool.SETTINGS
QUEUE = "default"


def test_sigterm_hands_a_task_over_on_every_pool_even_without_the_store(
    cluster: LocalCluster, queue_without_node: str, tmp_path: Path
) -> None:
    with (
        resultstore.running(tmp_path, replicated=False) as store,
        closing(CheckpointWorkers(cluster, queue_without_node, tmp_path)) as workers,
    ):
        workers.file = replace(workers.file, result_url=store.file("worker").result_url)
        producer = ClusterFile.load(cluster.model.state_dir / "client.json")
        path, admin = tmp_path / "producer.json", store.admin(store.addresses[0])
        cluster_files.write(replace(producer, result_url=store.file("producer").result_url), path)
        app = client.connect(path=path, timeout=WAIT_TIMEOUT)
        count, echo = (app.signature(name, queue=QUEUE) for name in ("count", "echo"))
        running = [count.freeze()]
        body = chord([count | echo.clone(), echo.clone([1])], app=app)(echo.clone())

        for pool in ("gevent", "eventlet", "solo", "threads", "asyncio", "prefork"):
            node = workers.start(pool)
            workers.wait_until_ready(node)
            if pool == "asyncio":
                running.append(app.send_task("count_async", queue=QUEUE))
            for result in running:
                workers.wait_for_item(result.id, node)
            with suspended(
                [psutil.Process(process.pid) for process in store.processes.values() if pool == "prefork"]
            ):
                workers.stop(node)
                workers.join(node)
            assert workers.log(node).count("is interrupted at a checkpoint: its worker is") == len(running)

        admin.delete(*admin.keys("clusterkit:executions:checkpoint:*"))  # the messages have the positions
        workers.start("prefork")
        for result in running:
            workers.finish(result)
        assert body.get(timeout=WAIT_TIMEOUT) == ["kept", 1]
        assert workers.events(body.id) == ["run"]
        assert workers.events(running[0].id).count("run") == 7
        with store_client(store.file("flower"), retry_for=0) as reader:
            attempts = task_info.describe(reader, store.file("flower"), running[0].id)["attempts"]
        assert ("INTERRUPTED", "") in [(attempt["state"], attempt["error"]) for attempt in attempts]
