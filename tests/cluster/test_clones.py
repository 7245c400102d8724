"""A cluster moves from clusterkit's checkout to the app's repository, and any clone can then operate it."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from tests.support.commands import checkout
from tests.support.harness import BIN, ROOT, WAIT_TIMEOUT
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, new_lab

pytestmark = pytest.mark.alone
NAME = f"{LAB}-clones"
APP = """\
from celery import Celery

app = Celery("shop")


@app.task(queue="sums")
def add(a, b):
    return a + b
"""
#: Without `queues`, so that a clone must learn them from the hosts.
SETTINGS = "celery_app: shop:app\nservice_backend: systemd\nproducers: [{name: web}]\n"
COMMIT = "git add --all && git -c user.name=A -c user.email=a@example.com commit --quiet --message Change"


@dataclass(frozen=True)
class Clone:
    """A clone of the app's repository."""

    root: Path
    password: str

    def run(self, command: str, *, code: int = 0, password: str = "") -> str:
        """Run `clusterkit`; return its standard output if ``code`` is 0, else all of its output."""
        password = password or self.password
        line = f"CLUSTERKIT_VAULT_PASSWORD={password} {BIN}/clusterkit {command} --cluster {NAME}"
        done = checkout.run(self.root, line)
        assert done.returncode == code, f"{command}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr if code else done.stdout

    def json(self, command: str) -> Any:
        return json.loads(self.run(f"{command} --json"))

    def shell(self, line: str) -> str:
        return checkout.succeed(self.root, line)

    def check_task(self) -> None:
        """Check the status, then run a task with the `client.json` that the command has rebuilt."""
        self.run(f"cluster status --probe --timeout {WAIT_TIMEOUT}")
        with client.connect(path=self.root / ".cluster" / NAME / "client.json") as app:
            assert app.send_task("shop.add", [40, 2], ignore_result=False).get(timeout=WAIT_TIMEOUT) == 42


def running(lab: LabCluster) -> str:
    """Return the process IDs of all services, and the broker's certificate."""
    pids = "systemctl show --property MainPID --value 'clusterkit-*.service' | grep '^[1-9]' | sort"
    return lab.on("h1", f"{pids}; cat /opt/clusterkit/rabbitmq/tls/cert.pem")


@pytest.mark.long
def test_a_fresh_clone_operates_a_moved_cluster(tmp_path: Path) -> None:
    root = tmp_path / "a" / "shop"
    inventory = root / "deploy" / "clusters" / NAME
    inventory.parent.mkdir(parents=True)
    (root / "shop.py").write_text(APP)
    (root / "requirements.txt").write_text("celery\n")
    with new_lab(NAME, 1) as lab:
        hosts = lab.directory / "hosts.yml"
        hosts.write_text(hosts.read_text().replace("{{ inventory_dir }}/../../..", str(ROOT)))
        lab.variables.write_text(f"{SETTINGS}app_source: {root}\n")
        password_file = lab.model.state_dir / "vault-password"
        assert f"the vault password is in {password_file}" in lab.make("cluster-up").stderr
        before, passwords = running(lab), vars(secrets.of(lab.model))

        password = password_file.read_text().strip()
        first, second = Clone(root, password), Clone(tmp_path / "b" / "shop", password)
        shutil.copytree(lab.directory, inventory)
        (inventory / ".gitignore").unlink()  # a lab's inventory is normally not committed
        (inventory / "group_vars" / "all.yml").write_text(SETTINGS)
        first.shell(f"git init --quiet && {COMMIT} && git clone --quiet . {second.root}")
        assert passwords["broker"]["operator"] not in second.shell("git log --patch")

        assert "cannot be decrypted" in second.run("cluster status", code=4, password="wrong")
        second.check_task()
        assert "no backup" in second.run("cluster doctor", code=7)
        assert second.json("flower --passwords")["passwords"] == passwords["flower"]
        done = second.json("cluster up --full --force")  # the inventory is from another repository
        MEASUREMENTS.append(f"full run from a fresh clone: {done['changes']} changes, {done['seconds']} s")
        assert running(lab) == before

        check_rotations(lab, first, second)
        first.run(f"cluster backup {tmp_path}/backup")
        first.run("cluster destroy --yes")
        assert not (inventory / "vault.yml").exists()
        first.run(f"cluster restore {tmp_path}/backup --keep")
        second.check_task()


def check_rotations(lab: LabCluster, first: Clone, second: Clone) -> None:
    second.run("tls renew")
    assert not second.shell("git status --porcelain")
    renewed = running(lab)
    assert not (first.root / ".cluster").exists()  # so the renewed certificates can come only from the hosts
    first.run("producer rotate web")  # also deploys the certificates
    assert running(lab) == renewed

    first.run("tls renew --new-ca --revoke")
    assert "git pull" in second.run("cluster up", code=4)
    first.shell(COMMIT)
    second.shell("git pull --quiet")
    second.run("producer export web ../web")  # logs in with the new password and the new CA
