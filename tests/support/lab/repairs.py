"""Loses a host in a power cut, and follows the status to `clusterkit repair`."""

# ruff: noqa: T201 - pytest shows the output of a failed test

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

from clusterkit.extras.lab import power
from clusterkit.extras.lab.machines import Lab
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, eventually
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster
from tests.support.lab.powercut import Ledger


def log_of(cluster: LabCluster, host: str, service: str, lines: int = 1000) -> str:
    """Return the end of a service's log since the host's last boot."""
    since = '--since "$(stat --format %y /run/systemd/system | cut -d. -f1)"'
    return cluster.on(host, f"journalctl --quiet {since} -n {lines} --unit clusterkit-{service}", code=None)


@contextlib.contextmanager
def explaining(cluster: LabCluster) -> Iterator[None]:
    """If the block fails, print the status and the servers' logs."""
    try:
        yield
    except BaseException:
        print(*cluster.status()["problems"], sep="\n")
        for host in cluster.model.hosts:
            for service in ("rabbitmq-heal", "rabbitmq", "valkey", "valkey-sentinel"):
                print(f"--- {service} on {host}\n{log_of(cluster, host, service, 40)}")
        raise


def first_finding(cluster: LabCluster, *ids: str) -> dict[str, Any]:
    """Wait until the status lists one of ``ids`` first, and return that finding."""

    def first() -> list[dict[str, Any]]:
        return [finding for finding in cluster.status().get("findings", [])[:1] if finding["id"] in ids]

    finding: dict[str, Any] = eventually(first, what=f"the status lists {' or '.join(ids)} first", every=2)[0]
    return finding


def run(arguments: list[str], *, code: int = 0) -> str:
    """Run a command of clusterkit, require the exit ``code``, and return its standard output."""
    program, *rest = arguments
    done = subprocess.run(
        [str(BIN / program), *rest],
        cwd=ROOT,
        env=forkserver.environment(ENVIRONMENT),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )
    print(f"$ {' '.join(arguments)}\n{done.stderr}{done.stdout}")
    assert done.returncode == code
    return done.stdout


def repair(cluster: LabCluster, *, code: int = 0) -> dict[str, list[str]]:
    """Run `clusterkit repair`, and return the IDs of the steps that are `repaired` and `remaining`."""
    command = ["clusterkit", "repair", "--yes", "--json", "--cluster", str(cluster.directory)]
    outcome = json.loads(run(command, code=code))
    return {key: [step["id"] for step in outcome[key]] for key in ("repaired", "remaining")}


def follow_status(cluster: LabCluster, survivors: list[str], *ids: str) -> str:
    """Run the remedy of the status's first finding while the healers cannot help. Return its output.

    The lost host remains a problem, so the command must exit with 7.
    """
    remedy = first_finding(cluster, *ids)["remedy"]
    assert remedy["kind"] == "repair"
    with contextlib.ExitStack() as stack:
        for host in survivors:
            stack.enter_context(cluster.frozen(host, "rabbitmq-heal"))
        output = run(remedy["arguments"], code=7)
    assert "\nproblem   " in output, "a repair has failed or is left"
    return output


def lose_host(
    cluster: LabCluster,
    lost: str,
    recover: Callable[[list[str]], None],
    *,
    before: Callable[[Ledger], None] = lambda _: None,
) -> None:
    """Cut the power of all hosts under load, boot all but ``lost``, and call ``recover`` with their names.

    Tasks must then run, and all confirmed work must be there. Finally, ``lost`` returns and must rejoin.
    """
    lab, ledger = Lab(cluster.name, ROOT), Ledger(cluster)
    survivors = [host for host in cluster.model.hosts if host != lost]
    with contextlib.ExitStack() as stack:
        with explaining(cluster), ledger.sending():
            before(ledger)
            text = power.cut(lab, list(cluster.model.hosts))
            ledger.slow_down()
            stack.callback(power.boot, lab, [lost])
            power.boot(lab, survivors)
            booted, results = time.monotonic(), len(ledger.read)
            is_real = power.has_lost(lab, survivors, text)
            recover(survivors)
            recovered = time.monotonic()
            eventually(lambda: len(ledger.read) > results + 1, what="tasks run again")
            running = time.monotonic()
        with explaining(cluster):
            ledger.check()
    with explaining(cluster):
        cluster.healthy()
    MEASUREMENTS.append(
        f"{'power cut' if is_real else 'crash (the disks lost nothing)'} without {lost}, RabbitMQ"
        f" {cluster.broker().version()}: repaired {recovered - booted:.0f} s and tasks ran"
        f" {running - booted:.0f} s after the boot; kept all {len(ledger.expected)} tasks and workflows,"
        f" {len(ledger.read)} read results and {len(ledger.revoked)} revokes"
    )
