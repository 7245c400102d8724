"""The status's remedy for a result store with damaged files, on a cluster without a replica."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path

import psutil
import pytest

from clusterkit.ops.remote import session
from clusterkit.runtime import client
from clusterkit.runtime.core.store import revokes
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, eventually


def run(arguments):
    """Run a remedy in a terminal, and confirm."""
    keyboard, terminal = os.openpty()
    with open(keyboard, "w") as keys, open(terminal) as stdin:  # noqa: PTH123 - descriptors
        print("y", file=keys, flush=True)
        variables = forkserver.environment(ENVIRONMENT)
        options = {"cwd": ROOT, "env": variables, "timeout": MAKE_TIMEOUT, "stdin": stdin, "text": True}
        return subprocess.run(
            [BIN / arguments[0], *arguments[1:]], capture_output=True, check=False, **options
        )


def damage(cluster, file, position):
    """Overwrite four bytes of ``file``, restart the store, and return the remedy of the status."""
    with file.open("r+b") as opened:
        opened.seek(position)
        opened.write(b"????")
    psutil.Process(cluster.pid_of("valkey")).kill()

    def first_finding():
        return [finding for finding in cluster.status()["findings"][:1] if finding["id"] == "store-damaged"]

    (finding,) = eventually(first_finding, what="the status names the damage", cluster=cluster, every=1)
    return finding["remedy"]["arguments"]


def kept_folder(cluster, done):
    assert "repaired  the result store" in done.stdout, done.stdout + done.stderr
    # On a busy machine, a service may need longer to reconnect than the command waits.
    assert done.returncode == (7 if "\nproblem " in done.stdout else 0), done.stdout + done.stderr
    (folder,) = (path for path in cluster.home.glob("valkey/appendonlydir.*") if f"{path} " in done.stderr)
    return Path(folder)


@pytest.mark.gate
def test_repair_keeps_the_damaged_files_and_the_data_before_the_damage(cluster):
    store = session.operator_app(cluster.model).backend.client
    for name in ("before", "after"):
        store.set(f"celery-task-meta-{name}", "{}", ex=3_600)
    (file,) = cluster.home.glob("valkey/appendonlydir/*.incr.aof")
    written = file.read_bytes()
    position = written.rindex(b"*", 0, written.rindex(b"celery-task-meta-after"))
    remedy = damage(cluster, file, position)
    damaged = file.read_bytes()

    refused = run([word.replace("--accept-loss", "--yes") for word in remedy])
    assert (refused.returncode, file.read_bytes()) == (7, damaged), refused.stdout + refused.stderr
    assert "after the damage" in refused.stdout
    assert (kept_folder(cluster, run(remedy)) / file.name).read_bytes() == damaged
    assert store.mget("celery-task-meta-before", "celery-task-meta-after") == [b"{}", None]
    cluster.healthy()
    assert "nothing to repair" in run(remedy).stdout


@pytest.mark.long
def test_repair_starts_a_store_without_data_if_its_snapshot_is_damaged(cluster):
    cluster.make("queue-pause", "QUEUE=io", "REASON=the API is down")
    revoked = cluster.producer().send_task("tasks.probes.echo", [1], queue="io", countdown=3_600)
    assert run(["clusterkit", "task", "revoke", revoked.id, "-y", "-c", cluster.directory]).returncode == 0
    (file,) = cluster.home.glob("valkey/appendonlydir/*.base.rdb")
    remedy = damage(cluster, file, file.stat().st_size - 4)  # its checksum
    damaged = file.read_bytes()
    done = run(remedy)
    assert (kept_folder(cluster, done) / file.name).read_bytes() == damaged
    for command in re.findall(r"^ +(clusterkit .*)", done.stdout, re.MULTILINE):
        run(shlex.split(command))  # an earlier test's task has finished, so its revoke fails
    assert [pause["reason"] for pause in cluster.status()["paused"]] == ["the API is down"]
    with session.store(cluster.model) as store:
        assert revokes.has(store, [revoked.id])
    cluster.make("queue-resume", "QUEUE=io")
    cluster.healthy()
    assert client.wait(cluster.producer().send_task("tasks.probes.echo", [3]), timeout=WAIT_TIMEOUT) == 3
    cluster.up()
