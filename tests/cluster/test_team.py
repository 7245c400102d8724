"""Two operators run one cluster under load, each from a clone of the app's repository."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, eventually
from labcluster import LAB, MEASUREMENTS, LabCluster, new_lab
from load import SOURCE, Load, has_started, new_version

from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster

pytestmark = pytest.mark.long

SETTINGS = {
    "celery_app": "ledger.app:app",
    "service_backend": "systemd",
    "worker_nodes": [{"name": "main", "concurrency": 2}],
}


@dataclass
class Operator(LabCluster):
    """A person with a clone, the vault password and SSH access. The clone's folder has the person's name."""

    @property
    def root(self) -> Path:
        return self.directory.parents[2]

    @property
    def model(self) -> Cluster:
        return loader.load(self.name, self.root)

    def git(self, *arguments: str) -> None:
        identity = ("-c", f"user.name={self.root.name}", "-c", "user.email=team@example.org")
        subprocess.run(["git", *identity, *arguments], cwd=self.root, check=True)

    def clone(self, person: str) -> Operator:
        self.git("clone", "--quiet", ".", f"../{person}")
        return Operator(self.name, self.root.with_name(person) / self.directory.relative_to(self.root))

    @contextlib.contextmanager
    def started(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        """Start `clusterkit cluster ...`, and kill it after the block."""
        with subprocess.Popen(
            [BIN / "clusterkit", "cluster", *arguments, "--cluster", self.name],
            cwd=self.root,
            env={
                **ENVIRONMENT,
                "CLUSTERKIT_OPERATOR": self.root.name,
                "CLUSTERKIT_VAULT_PASSWORD": "of the team",
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *arguments: str, code: int = 0) -> tuple[str, str]:
        with self.started(*arguments) as process:
            output, log = process.communicate(timeout=MAKE_TIMEOUT)
        assert process.returncode == code, f"{arguments}\n{output}\n{log}"
        return output, log

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--json")[0])

    def status(self) -> dict[str, Any]:
        with self.started("status", "--json") as process:
            output, log = process.communicate(timeout=MAKE_TIMEOUT)
        assert output, log
        return dict(json.loads(output))

    def history(self) -> list[tuple[str, str, str]]:
        return [(one["who"], one["command"].split()[1], one["outcome"]) for one in self.json("audit")]


@pytest.fixture(scope="module")
def ann(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    """The operator who has deployed the cluster to three hosts, and committed its vault file."""
    with new_lab(f"{LAB}-team", "HOSTS=3") as lab:
        root = Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("team") / "ann"))
        ann = Operator(lab.name, root / "deploy" / "clusters" / lab.name)
        ann.variables.parent.mkdir(parents=True)
        ann.variables.write_text(yaml.safe_dump(SETTINGS))
        hosts = (lab.directory / "hosts.yml").read_text().replace("{{ inventory_dir }}", str(lab.directory))
        (ann.directory / "hosts.yml").write_text(hosts)
        ann.git("init", "--quiet")
        ann.run("up")
        ann.git("add", ".")
        ann.git("commit", "--quiet", "--message", "Deploy the cluster")
        yield ann


def wait_for_version(load: Load, version: str) -> None:
    """Assert that the next 30 tasks run on ``version``."""
    first = load.sent
    eventually(lambda: has_started(load, first + 30), what="more tasks run", every=2)
    assert {one.version for one in load.executions() if one.number >= first} == {version}


def test_two_operators_release_in_turn_and_lose_no_task(ann: Operator) -> None:
    ben = ann.clone("ben")
    with Load(ann, queue=ann.model.default_queue, rate=10) as load:
        eventually(lambda: ben.status()["healthy"], what="Ben sees a healthy cluster")
        ben.run("plan")  # exits with 0 only if nothing differs
        new_version(ben.root, "two")
        released = ben.json("release")
        wait_for_version(load, "two")
        shutil.rmtree(ben.root / ".cluster")
        assert ben.json("rollback")["release"] == released["before"]
        wait_for_version(load, "one")

        # The new node on h2 starts only once the test lets it, which holds the release after its canary.
        gate = "while os.path.exists('/opt/hold'): time.sleep(0.2)"
        hook = ("import os, time", "from celery.signals import worker_init", "@worker_init.connect")
        new_version(ben.root, "three", *hook, "def hold(**_):", f"    {gate}")
        ben.git("commit", "--quiet", "--all", "--message", "Version three")
        ann.git("pull", "--quiet", "--ff-only", str(ben.root))
        ann.on("h2", "touch /opt/hold")
        with contextlib.ExitStack() as later:
            with ben.started("release") as killed:
                eventually(
                    lambda: any(one.version == "three" for one in load.executions()),
                    what="the canary switches",
                    every=2,
                )
                assert "ben since 20" in ann.run("release", code=4)[1]
                waiting = later.enter_context(ann.started("release", "--wait"))
                assert waiting.stderr
                assert any(line.startswith("waiting: ") and "ben since" in line for line in waiting.stderr)
            assert killed.returncode == -signal.SIGKILL
            ann.on("h2", "rm /opt/hold")
            log = waiting.communicate(timeout=MAKE_TIMEOUT)[1]
            assert waiting.returncode == 0, log
        wait_for_version(load, "three")
    eventually(load.done, what="all tasks finish")
    MEASUREMENTS.append(
        f"two operators: {load.sent} tasks, {len(load.lost())} lost, {len(load.twice())} run twice"
    )
    assert load.lost() == []
    assert ann.json("audit") == ben.json("audit")
    assert ben.history() == [
        ("ann", "up", "ok"),
        ("ben", "release", "ok"),
        ("ben", "rollback", "ok"),
        ("ben", "release", "killed"),
        ("ann", "release", "ok"),
    ]
    eventually(lambda: ben.status()["healthy"], what="Ben sees a healthy cluster")


def test_a_fresh_clone_has_the_state_while_a_host_is_lost(ann: Operator) -> None:
    cat = ann.clone("cat")
    ann.run("scale", "main", "3")
    ann.run("drain", "h3")
    history = ann.history()
    with ann.stopped("h1"):
        assert cat.history() == history
        assert cat.model.worker_nodes[0].concurrency == 3
        status = cat.status()
        assert [(mark["host"], mark["who"]) for mark in status["drained"]] == [("h3", "ann")]
        cat.run("share")  # takes the lock, and needs no other host
    eventually(lambda: "running" in ann.on("h1", "systemctl is-system-running", code=None), what="h1 boots")
    cat.run("undrain", "h3")
    assert ann.status()["drained"] == []


def test_destroy_from_a_fresh_clone_leaves_only_the_audit_log(ann: Operator) -> None:
    ann.clone("dan").run("destroy", "--yes")
    assert ann.history()[-1] == ("dan", "destroy", "ok")
    for host in ann.model.hosts:
        files = ann.on(host, "find /opt /var/lib/clusterkit-state -type f -printf '%f\\n'").split()
        assert sorted(files) == ["audit.jsonl", "state.json"]
        assert json.loads(ann.on(host, "cat /var/lib/clusterkit-state/*/state.json"))["files"] == {}
