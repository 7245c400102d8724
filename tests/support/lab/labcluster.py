"""A multi-host cluster on lab containers, each with its own systemd, sshd and IP address."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import ssl
import subprocess
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from clusterkit.extras.lab import machines, plan, ssh
from clusterkit.ops.build import images
from clusterkit.ops.config import addresses
from clusterkit.ops.state.credentials import pki
from tests.support.commands.maketargets import MAKE
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, LocalCluster
from tests.support.lab import labimage

#: Name of the tests' lab, and prefix of their other labs. It is unique per checkout, because checkouts share
#: one Docker engine, and stable, so that the leftovers of an interrupted run can be removed.
LAB = f"test-{zlib.crc32(str(ROOT).encode()) & 0xFFFF:04x}"
#: If set, the shared three-host lab has this name, is created only if it is missing, and is not removed.
KEPT_LAB = os.environ.get("TEST_LAB", "")

#: Lines for the report at the end of the run. Timings are reported, never asserted.
MEASUREMENTS: list[str] = []


@dataclass
class LabCluster(LocalCluster):
    """A cluster that is deployed on a lab."""

    @property
    def root(self) -> Path:
        """The project that has the inventory."""
        return self.directory.parents[2]

    @property
    def password_file(self) -> Path:
        """The file with the generated vault password."""
        return self.model.state_dir / "vault-password"

    def create_hosts(self, count: int, debian: str = images.RELEASES[0], *, blank: bool = False) -> None:
        """Create the lab. Unless its hosts are to be ``blank``, they have the kit's packages already."""
        if not blank:
            lab, image = machines.Lab(self.name, ROOT), labimage.ensure(debian)
            ssh.ensure_client(lambda _: None)
            ssh.ensure_key(lab)
            network = machines.ensure_network(lab)
            for host in plan.host_names(count):
                machines.create(lab, host, plan.address(network, host), image, debian)
        self.lab("lab-up", f"HOSTS={count}", f"DEBIAN={debian}")

    def lab(self, target: str, *variables: str) -> str:
        """Run a lab make target and return its standard output."""
        done = subprocess.run(
            [*MAKE, target, f"LAB={self.name}", *variables],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        if done.returncode:
            pytest.fail(f"make {target} exited with {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done.stdout

    def on(self, host: str, command: str, *, code: int | None = 0) -> str:
        """Run a shell command on a host as root; fail unless it exits with ``code`` (None: any code)."""
        done = subprocess.run(
            ["docker", "exec", self.container(host), "sh", "-c", command],
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        if code is not None and done.returncode != code:
            pytest.fail(f"{host}: {command} exited with {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done.stdout + done.stderr

    def unit(self, host: str, node: str) -> str:
        """Return the name of a worker node's active systemd unit."""
        units = f"systemctl list-units --state active --plain --no-legend 'clusterkit-worker-{node}*'"
        return next(word for word in self.on(host, units).split() if word.endswith(".service"))

    def broker_pids(self) -> dict[str, int]:
        """Return each broker's main PID. Queries systemd, because a full status takes seconds of CPU time."""
        command = "systemctl show --property MainPID --value clusterkit-rabbitmq"
        return {host: int(self.on(host, command)) for host in self.model.group("brokers")}

    def service_pids(self, *prefixes: str) -> dict[tuple[str, str], int]:
        """Return (host, name) -> PID for the running services; ``prefixes`` selects them by name."""
        return {
            (service["host"], service["name"]): service["pid"]
            for service in self.status()["services"]
            if service["name"].startswith(prefixes or "") and service["state"] == "running"
        }

    def pids_without_sentinel(self) -> dict[tuple[str, str], int]:
        """Return `service_pids` except for Sentinel, which has no data and cannot reload a certificate."""
        return {key: pid for key, pid in self.service_pids().items() if key[1] != "valkey-sentinel"}

    def broker_certificate(self, host: str) -> str:
        """Return the certificate that a host's broker presents."""
        return ssl.get_server_certificate((self.model.listen_address(host), self.model.ports.amqp))

    def drill(self, fault: str) -> dict[str, Any]:
        """Run a drill, fail if a task or result was lost, and return the drill's task counts."""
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
        """The address of this machine in the lab's network."""
        return str(ipaddress.ip_network(f"{self.model.hosts['h1'].address}/24", strict=False)[1])

    def install_expiring_certificate(self, host: str, left: timedelta) -> None:
        """Give a host's broker a certificate that expires after ``left``, unknown to the control machine."""
        made = datetime.now(UTC) - pki.CERTIFICATE_LIFETIME + left
        # Without the cluster lock, the new certificates are not stored.
        issued = pki.rotate(self.model, addresses.identities(self.model), now=made).hosts[host]
        tls = f"{self.model.home}/rabbitmq/tls"
        for name, text in {"cert": issued.certificate, "key": issued.key}.items():
            self.on(host, f"cat >{tls}/{name}.pem <<'END'\n{text}END")
        self.on(host, f"{self.model.home}/bin/rabbitmqctl --quiet eval 'ssl:clear_pem_cache().'")

    def container(self, host: str) -> str:
        """Return the name of a host's container."""
        return machines.Lab(self.name, ROOT).container(host)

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
    def changed(self, host: str, change: str, undo: str) -> Iterator[None]:
        """Run the shell command ``change`` on a host, and ``undo`` after the block."""
        self.on(host, change)
        try:
            yield
        finally:
            self.on(host, undo)

    def frozen(self, host: str, service: str) -> contextlib.AbstractContextManager[None]:
        """Suspend the processes of a service for the duration of the block."""
        send = f"systemctl kill clusterkit-{service} --signal"
        return self.changed(host, f"{send} STOP", f"{send} CONT")

    @contextlib.contextmanager
    def stopped(self, host: str) -> Iterator[None]:
        """Kill a host's container, and start it again after the block."""
        name = self.container(host)
        subprocess.run(["docker", "kill", name], check=True, capture_output=True)
        try:
            yield
        finally:
            subprocess.run(["docker", "start", name], check=True, capture_output=True)


@contextlib.contextmanager
def new_lab(
    name: str, hosts: int, debian: str = images.RELEASES[0], *, blank: bool = False
) -> Iterator[LabCluster]:
    """Create a lab as `LabCluster.create_hosts` does, and remove it afterwards."""
    needs_docker()
    lab = LabCluster(name, ROOT / "deploy" / "clusters" / name)
    lab.lab("lab-destroy")  # remove the leftovers of an interrupted run
    try:
        lab.create_hosts(hosts, debian, blank=blank)
        yield lab
    finally:
        lab.lab("lab-destroy")


def needs_docker() -> None:
    """Skip the test if there is no Docker engine, except in CI, where the test must fail."""
    if not os.environ.get("CI") and images.engine_problem():
        pytest.skip("there is no Docker engine here")


def up_result(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """Parse the output of `clusterkit cluster up --json`."""
    result: dict[str, Any] = json.loads(done.stdout)
    return result
