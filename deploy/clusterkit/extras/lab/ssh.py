"""SSH access to lab hosts: key pair, known_hosts and readiness checks."""

import contextlib
import os
import shutil
import subprocess
from typing import Final
lazy from collections.abc import Callable, Mapping

from clusterkit.ops.build import images
from clusterkit.ops.build.images import docker
from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.state.credentials.vault import write_private
lazy from clusterkit.extras.lab.machines import Lab

#: The login user on lab hosts; has passwordless sudo.
ADMIN: Final = "admin"
#: Seconds a host may take to boot and accept SSH; usually 1 or 2.
BOOT_DEADLINE: Final = 120
#: Timeout of one SSH attempt, in seconds.
_SSH_TIMEOUT: Final = 15
_HOST_KEY: Final = "/etc/ssh/ssh_host_ed25519_key.pub"


def command(lab: Lab, address: str) -> list[str]:
    """Return the ssh command line for ``address``. Options and a remote command may be appended."""
    settings = {
        "IdentitiesOnly": "yes",
        "StrictHostKeyChecking": "yes",
        "UserKnownHostsFile": f'"{lab.known_hosts}"',
        "ConnectTimeout": "5",
    }
    given = [part for name, value in settings.items() for part in ("-o", f"{name}={value}")]
    # Ignore the user's SSH configuration, so that labs behave the same everywhere.
    return ["ssh", "-F", "none", "-i", str(lab.key), *given, "-l", ADMIN, address]


def ensure_client(report: Callable[[str], None]) -> None:
    """Install the OpenSSH client if it is missing.

    Raises:
        PreflightError: the client is missing and the user is not root.
    """
    if shutil.which("ssh") and shutil.which("ssh-keygen"):
        return
    if os.geteuid() != 0:
        raise PreflightError(
            "the ssh client is not installed", next_step="sudo apt-get install openssh-client"
        )
    images.install("openssh-client", report=report)


def ensure_key(lab: Lab) -> None:
    """Generate the lab's SSH key pair if it does not exist."""
    lab.directory.mkdir(parents=True, exist_ok=True)
    lab.directory.chmod(0o700)
    if not lab.key.exists():
        comment = f"clusterkit-{lab.name}"
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", comment, "-f", lab.key], check=True
        )


def pin_host_keys(lab: Lab, addresses: Mapping[str, str]) -> None:
    """Write the hosts' SSH keys to known_hosts. Read the keys with `docker exec` to rule out spoofing.

    Raises:
        DeployError: A host has no SSH host key. The message includes the host's log.
    """
    lines = [f"{ip} {_host_key(lab, host)}\n" for host, ip in addresses.items()]
    write_private(lab.known_hosts, "".join(lines).encode("ascii"))  # atomic: a playbook may be connecting


def _host_key(lab: Lab, host: str) -> str:
    found: list[str] = []

    def read() -> bool:
        with contextlib.suppress(DeployError):
            found[:] = docker("exec", lab.container(host), "cat", _HOST_KEY).split()[:2]
        return bool(found) or not _runs(lab, host)

    if not images.until(read, BOOT_DEADLINE) or not found:
        raise _failed(lab, host, "did not generate an SSH host key")
    return " ".join(found)


def wait(lab: Lab, host: str, address: str, *, boots: bool) -> None:
    """Wait until ``host`` accepts SSH. If ``boots`` is true, also wait until systemd has finished booting.

    Raises:
        DeployError: The host is not ready within 120 seconds. The message includes its log.
    """
    # Polled, because --wait sometimes misses the end of the boot and hangs (systemd 257).
    check_command = "systemctl is-system-running" if boots else "echo running"
    output = ""

    def finished() -> bool:
        nonlocal output
        try:
            done = subprocess.run(
                [*command(lab, address), "-o", "BatchMode=yes", check_command],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_SSH_TIMEOUT,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return False
        output = done.stdout.strip() or done.stderr.strip()
        booted = bool(done.stdout.strip()) and output not in {"initializing", "starting"}
        return booted or not _runs(lab, host)

    # A host with a failed Debian unit (degraded) is still usable; lab-status shows it.
    if not images.until(finished, BOOT_DEADLINE) or output not in {"running", "degraded"}:
        raise _failed(lab, host, f"is not reachable by SSH at {address}: {output}")


def _runs(lab: Lab, host: str) -> bool:
    return docker("inspect", "--format", "{{.State.Running}}", lab.container(host)).strip() == "true"


def _failed(lab: Lab, host: str, what: str) -> DeployError:
    name = lab.container(host)
    details = []
    for query in (
        ("inspect", "--format", "container: {{.State.Status}} {{.State.ExitCode}} {{.State.Error}}", name),
        ("logs", "--tail", "15", name),
        ("exec", name, "systemctl", "--failed", "--no-legend", "--plain"),
        ("exec", name, "journalctl", "--quiet", "--no-pager", "--lines", "15"),
    ):
        with contextlib.suppress(DeployError):
            details += docker(*query, deadline=15).splitlines()
    return DeployError(
        "\n  ".join([f"{host} {what}", *filter(str.strip, details)]),
        next_step=f"retry with clusterkit lab up --lab {lab.name}, or delete the lab:"
        f" clusterkit lab destroy --lab {lab.name}",
    )
