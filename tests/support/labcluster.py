"""A cluster on real hosts: the lab's containers, each with its own systemd, sshd and network address."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import shutil
import subprocess
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, LocalCluster

from clusterkit.ops.build import images
from clusterkit.ops.config import addresses
from clusterkit.ops.state import pki

#: The lab of these tests, and how the names of their other labs begin. Of this checkout alone, for all share
#: one Docker engine; the same each time, so that what an interrupted run left is found again.
LAB = f"test-{zlib.crc32(str(ROOT).encode()) & 0xFFFF:04x}"
#: Names a lab with a cluster on it that is there already: the tests then run on that one, and leave it.
KEPT_LAB = os.environ.get("TEST_LAB", "")
#: 3 brokers and result stores, 3 workers, 1 monitor; 2 of them schedulers.
HOSTS = 7


#: What the tests measured, one line each, for the end of the run: times are shown, never asserted.
MEASUREMENTS: list[str] = []


@dataclass
class LabCluster(LocalCluster):
    """The cluster of a lab."""

    def lab(self, target: str, *variables: str) -> str:
        """Run a lab target of make; return what it printed."""
        done = subprocess.run(
            ["make", target, f"LAB={self.name}", *variables],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        if done.returncode:
            pytest.fail(f"make {target} ended with {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done.stdout

    def on(self, host: str, command: str, *, code: int | None = 0) -> str:
        """Run a shell command on a host as root; fail unless it ends with ``code`` (None: whatever)."""
        done = subprocess.run(
            ["docker", "exec", self.container(host), "sh", "-c", command],
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        if code is not None and done.returncode != code:
            pytest.fail(f"{host}: {command} ended with {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done.stdout + done.stderr

    def drill(self, fault: str) -> dict[str, Any]:
        """Run a drill, and fail if a task or a result was lost; return what became of its tasks."""
        done = self.make("drill", f"DRILL={fault}", "JSON=1", "TASKS=200", "RATE=20", "SEED=1")
        ledger: dict[str, Any] = json.loads(done.stdout)["outcomes"][0]["ledger"]
        MEASUREMENTS.append(
            f"{fault}: {ledger['sent']} tasks, 0 lost, {ledger['completed_again']} done twice,"
            f" recovered after {ledger['recovery']} s"
        )
        assert not ledger["lost"]
        assert not ledger["results_missing"]
        assert ledger["sent"] >= 200
        return ledger

    @property
    def gateway(self) -> str:
        """This machine, which is at the first address of the lab's network."""
        return str(ipaddress.ip_network(f"{self.model.hosts['h1'].address}/24", strict=False)[1])

    def install_expiring_certificate(self, host: str, directory: Path, left: timedelta) -> None:
        """Have a host's broker show a certificate that the control machine knows nothing of."""
        shutil.copytree(self.model.state_dir / "pki", directory / "pki")
        made = datetime.now(UTC) - pki.CERTIFICATE_LIFETIME + left
        issued = pki.rotate(directory / "pki", addresses.identities(self.model), now=made).hosts[host]
        tls = f"{self.model.home}/rabbitmq/tls"
        for name, text in {"cert": issued.certificate, "key": issued.key}.items():
            self.on(host, f"cat >{tls}/{name}.pem <<'END'\n{text}END")
        self.on(host, f"{self.model.home}/bin/rabbitmqctl --quiet eval 'ssl:clear_pem_cache().'")

    def container(self, host: str) -> str:
        """The container of a host."""
        found = subprocess.run(
            [
                *("docker", "ps", "--all", "--format", "{{.Names}}"),
                *("--filter", f"label=clusterkit.lab={self.name}"),
            ],
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        return next(name for name in found if name == host or name.endswith(f"-{host}"))

    def logs(self, lines: int = 15) -> str:
        done = subprocess.run(
            [
                *(str(BIN / "clusterkit"), "cluster", "logs"),
                *("--cluster", str(self.directory), "--lines", str(lines)),
            ],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        return done.stdout + done.stderr

    @contextlib.contextmanager
    def stopped(self, host: str) -> Iterator[None]:
        """Take a host away without a goodbye, and give it back."""
        name = self.container(host)
        subprocess.run(["docker", "kill", name], check=True, capture_output=True)
        try:
            yield
        finally:
            subprocess.run(["docker", "start", name], check=True, capture_output=True)


@contextlib.contextmanager
def new_lab(name: str, *variables: str) -> Iterator[LabCluster]:
    """Have a lab of blank hosts meanwhile; ``variables`` are those of `make lab-up`."""
    needs_docker()
    lab = LabCluster(name, ROOT / "deploy" / "clusters" / name)
    lab.lab("lab-down")  # what an interrupted run may have left
    try:
        lab.lab("lab-up", *variables)
        yield lab
    finally:
        lab.lab("lab-down")


def needs_docker() -> None:
    """Skip on a machine without a Docker engine; in CI that is a failure."""
    if not os.environ.get("CI") and images.engine_problem():
        pytest.skip("there is no Docker engine here")


def up_result(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """What `make cluster-up JSON=1` printed."""
    result: dict[str, Any] = json.loads(done.stdout)
    return result
