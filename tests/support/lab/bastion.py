"""An operator whose only way into a lab is a bastion's SSH port, on a machine without Linux's own calls."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from clusterkit.extras.lab import machines, plan, ssh
from clusterkit.ops.build import images
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, NOT_LINUX, ROOT, eventually
from tests.support.lab import labimage
from tests.support.lab.labcluster import LabCluster

HOST = "h9"


@dataclass(frozen=True)
class Operator:
    """Runs commands in the network namespace that the command ``enter`` enters."""

    lab: LabCluster
    enter: list[str]
    environment: dict[str, str]
    ssh_config: Path

    def _command(self, *words: str) -> list[str]:
        return [*self.enter, str(BIN / "clusterkit"), *words, "--cluster", str(self.lab.directory)]

    def run(self, *words: str, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Run a clusterkit command; fail unless it exits with ``code`` (None: any) and leaves no tunnel."""
        done = subprocess.run(
            self._command(*words),
            cwd=ROOT,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert code in {None, done.returncode}, done.stdout + done.stderr
        assert "Traceback" not in done.stderr or done.returncode, done.stderr
        eventually(lambda: not self.tunnels(), what="the tunnels have exited")
        return done

    def status(self) -> dict[str, Any]:
        done = self.run("cluster", "status", "--json", code=None)
        assert done.stdout, done.stderr
        return dict(json.loads(done.stdout))

    def healthy(self) -> None:
        eventually(lambda: not self.run("cluster", "status", code=None).returncode, what="a healthy status")

    def python(self, program: str, *arguments: str) -> str:
        command = [*self.enter, sys.executable, "-c", program, *arguments]
        return subprocess.check_output(command, cwd=ROOT, text=True, timeout=MAKE_TIMEOUT)

    def tunnels(self) -> list[psutil.Process]:
        processes = psutil.process_iter(["cmdline"])
        return [each for each in processes if {"-D", str(self.ssh_config)} <= set(each.info["cmdline"] or ())]

    @contextlib.contextmanager
    def flower(self) -> Iterator[tuple[str, str]]:
        """Yield the administrator's URL and password. Then kill the command, which must leave no process."""
        command = self._command("flower", "--passwords")
        with subprocess.Popen(
            command, cwd=ROOT, env=self.environment, stdout=subprocess.PIPE, text=True
        ) as running:
            try:
                words = next(line for line in running.stdout or () if "user admin" in line).split()
                yield words[0], words[-1]
                started = psutil.Process(running.pid).children(recursive=True)
                assert set(self.tunnels()) & set(started)
            finally:
                running.kill()
        eventually(lambda: not any(map(_is_alive, started)), what="the command's processes have exited")


def without_forwarding(lab: LabCluster, host: str) -> contextlib.AbstractContextManager[None]:
    """Forbid TCP forwarding in the new SSH sessions to ``host`` during the block."""
    file, restart = "/etc/ssh/sshd_config.d/forwarding.conf", "systemctl restart ssh"
    return lab.changed(host, f"echo AllowTcpForwarding no >{file}; {restart}", f"rm {file}; {restart}")


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


@contextlib.contextmanager
def operator(lab: LabCluster, folder: Path) -> Iterator[Operator]:
    """Add a bastion to the lab and its inventory. Outside the lab, the operator still reaches PyPI."""
    if os.geteuid():
        pytest.skip("entering a network namespace needs root")
    place, image = machines.Lab(lab.name, ROOT), labimage.ensure(images.RELEASES[0])
    network, config, hosts = (
        machines.ensure_network(place),
        folder / "ssh_config",
        lab.directory / "hosts.yml",
    )
    address = plan.address(network, HOST)
    with contextlib.ExitStack() as stack:
        for host in ("h8", HOST):
            machines.create(place, host, plan.address(network, host), image, images.RELEASES[0])
            stack.callback(machines.remove, [machines.containers(place)[host]])
        rules = f"ip daddr {address} tcp dport 22 accept; ip daddr {network} drop;"
        lab.on(
            "h8", f"nft 'table ip only {{ chain out {{ type filter hook output priority 0; {rules} }}; }}'"
        )
        config.write_text(
            f"Host bastion\nHostName {address}\nUser {ssh.ADMIN}\nIdentityFile {place.key}\nBatchMode yes\n"
            f"StrictHostKeyChecking accept-new\nUserKnownHostsFile {folder}/known_hosts\n"
        )
        login = ["ssh", "-q", "-F", str(config), "bastion", "true"]
        eventually(lambda: not subprocess.call(login), what="the bastion accepts SSH")
        stack.callback(hosts.write_text, text := hosts.read_text())
        hosts.write_text(text.replace("-o Identities", f"-F {config} -o ProxyJump=bastion -o Identities"))
        pid = images.docker("inspect", "--format", "{{.State.Pid}}", place.container("h8")).strip()
        # Ansible must not reuse the connections that it has opened outside the namespace.
        shared = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
        environment = ENVIRONMENT | NOT_LINUX | {"ANSIBLE_SSH_CONTROL_PATH_DIR": shared}
        yield Operator(lab, ["nsenter", "--net", f"--target={pid}"], environment, config)
