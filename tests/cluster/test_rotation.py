"""The rotations of docs/howto/backup.md on the shared lab, with a producer and two replicas at work."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterkit.ops.build import images
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import rotation
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.clusters.load import Load
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import replicas
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster
from tests.support.lab.replicas import Replicas

pytestmark = pytest.mark.long

#: Sends tasks, numbered from argv[2], until its input ends. Prints the next number and the failures.
PRODUCER = """
import json, select, sys
from clusterkit.runtime import client

app, number, failures = client.connect(), int(sys.argv[2]), []
while not select.select([sys.stdin], [], [], 0.2)[0]:
    try:
        app.send_task("ledger.app.work", [sys.argv[1], number, 0.01], queue="box")
        number += 1
    except Exception as error:
        failures.append(repr(error))
print(json.dumps([number, failures]))
"""


def blocks(title: str) -> list[list[str]]:
    """Return the commands of each code block in the guide's section ``title``."""
    section = (ROOT / "docs/howto/backup.md").read_text().split(f"\n### {title}\n")[1].split("\n##")[0]
    return [block.splitlines() for block in re.findall("```sh\n(.+?)```", section, re.DOTALL)]


@contextlib.contextmanager
def producing(load: Load, export: Path, copy: Path) -> Iterator[None]:
    """Run a producer with its own ``copy`` of ``export``. Fail if one of its publishes does."""
    shutil.copytree(export, copy)
    with subprocess.Popen(
        [sys.executable, "-c", PRODUCER, load.run, str(load.sent)],
        env=ENVIRONMENT | {"CLUSTERKIT_CONFIG": str(copy / "cluster.json")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        eventually(lambda: load.sent in load.count("end"), what="the producer's first task ends", every=1)
        yield
        load.sent, failures = json.loads(process.communicate(timeout=WAIT_TIMEOUT)[0])
    assert not failures


@pytest.mark.parametrize("title", ["Replace the CA", "Replace passwords"], ids=["ca", "passwords"])
def test_rotation_by_the_guide_loses_no_task_and_fails_no_publish(
    cluster: LabCluster, tmp_path: Path, title: str
) -> None:
    def run(line: str, code: int = 0) -> str:
        line = line.replace("/tmp/", f"{tmp_path}/").replace("--cluster prod", f"--cluster {cluster.name}")  # noqa: S108
        done = subprocess.run(
            [BIN / "clusterkit", *shlex.split(line)[1:]],
            cwd=ROOT,
            env=forkserver.environment(ENVIRONMENT),
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == code, f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr

    def outdated() -> list[str]:
        return rotation.outdated(model, cluster.broker(), list(rotation.owners(model)))

    model, (first_step, second_step), web = cluster.model, blocks(title), tmp_path / "web"
    for line in first_step:
        if " export " in line:
            run(line)
    old_ca, load = (web / "ca.pem").read_text(), Load(cluster)
    for role in ("producer", "revoker"):  # this process's idle connections would count as outdated
        user = Servers(model, secrets.of(model)).user(role)
        cluster.on("h1", f"{model.home}/bin/rabbitmqctl close_all_user_connections '{user}' test")
    image = replicas.build(cluster, tmp_path / "box", tmp_path / "image")
    with contextlib.ExitStack() as stack:
        stack.callback(images.docker, "rmi", image)
        fleet = stack.enter_context(contextlib.closing(Replicas(cluster, image, tmp_path / "box")))
        old = [fleet.add(), fleet.add()]
        with producing(load, web, tmp_path / "old"):
            for line in first_step:
                run(line)
            remarks = str(cluster.healthy()["remarks"])
            assert all(word in remarks for word in ("is unfinished", "producer web on", *old)), remarks
            fleet.add()
            fleet.stop(old[0])
            assert old[1] in run(second_step[-1], code=4)
            fleet.add()
            fleet.stop(old[1])
            finish = next(line for line in second_step if "--finish" in line)
            assert "producer web on" in run(finish, code=4)
        with producing(load, web, tmp_path / "new"):
            eventually(lambda: not outdated(), what="no client is outdated", every=1)
            for line in second_step:
                run(line)
            # New connections, which meet the new certificates.
            for host in list(fleet.running):
                fleet.add()
                fleet.stop(host)
        with producing(load, web, tmp_path / "restarted"):
            assert "rotation" not in str(cluster.healthy()["remarks"])
        eventually(load.done, what="all tasks end", cluster=cluster, every=1)
    MEASUREMENTS.append(f"{title}: {load.sent} tasks, {len(load.lost())} lost, {len(load.twice())} twice")
    assert (old_ca in (model.state_dir / "ca.pem").read_text()) == (title != "Replace the CA")
    with pytest.raises(ClusterUnreachableError):
        client.connect(path=tmp_path / "old/cluster.json")
