"""Repair the brokers: boot a majority that waits for a lost broker, and restart one without its database.

The healer on each host does both by itself, but only after a pause, and only where it can prove that nothing
is lost. The queries come from this machine, so they also work if the healer does not run.
"""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final
lazy from collections.abc import Collection, Sequence

from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.operations.repair.step import Step
from clusterkit.ops.state import lock
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.monitor import broker_phase
from clusterkit.runtime.monitor.broker_phase import Phase, Report
from clusterkit.runtime.monitor.catalogue import Facts, Finding, broker_phases, diagnose
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds for a node's answer, for the SSH session around it, and for a node to boot.
_NODE_TIMEOUT, _SSH_TIMEOUT, _BOOT_TIMEOUT = 40, 70, 300
#: Seconds that `plan` waits to see whether a starting broker gets stuck.
_SETTLE_TIMEOUT: Final = 90
_POLL_INTERVAL: Final = 2.0
_ENTRIES: Final = (
    broker_phases.brokers_waiting,
    broker_phases.broker_lacks_peers,
    broker_phases.broker_paused,
    broker_phases.broker_database_stopped,
    broker_phases.broker_booting,
)


def plan(cluster: Cluster) -> list[Step]:
    """Ask each broker about itself, and return a step for each finding. Wait for starting brokers."""
    if not cluster.on_hosts:
        return []
    deadline = time.monotonic() + _SETTLE_TIMEOUT
    while True:
        reports = ask(cluster, cluster.group("brokers"))
        phases = {host: reports.get(host, Report()).phase for host in cluster.group("brokers")}
        is_starting = any(phase in {Phase.BOOTING, Phase.WAITING} for phase in phases.values())
        waiting = broker_phase.waiting_majority(reports)
        if not is_starting or waiting or time.monotonic() >= deadline:
            facts = Facts(setup_of(cluster), broker_phases.Phases(phases, tuple(waiting)))
            return [_step(cluster, finding, reports) for finding in diagnose(facts, _ENTRIES)]
        time.sleep(_POLL_INTERVAL)


def ask(cluster: Cluster, hosts: Sequence[str]) -> dict[str, Report]:
    """Return the report of each of the ``hosts`` that accepts SSH."""
    return {host: Report.parse(text) for host, text in _evaluate(cluster, hosts, broker_phase.QUERY).items()}


def _step(cluster: Cluster, finding: Finding, reports: dict[str, Report]) -> Step:
    if finding.entry is broker_phases.brokers_waiting:
        return _boot_step(cluster, finding, reports)
    if finding.entry is broker_phases.broker_database_stopped:
        return _restart_step(cluster, finding, reports[finding.host])
    return Step(finding, finding.fix)


def _boot_step(cluster: Cluster, finding: Finding, reports: dict[str, Report]) -> Step:
    waiting = broker_phase.waiting_majority(reports)
    absent = [host for host in cluster.group("brokers") if host not in waiting]
    if alive := [host for host in absent if reports.get(host, Report()).node]:
        return Step(finding, f"the broker on {alive[0]} runs: wait for it, or restore the network")
    group = {host: reports[host] for host in waiting}
    if reports.keys() - group.keys() and min(each.uptime for each in group.values()) < broker_phase.PATIENCE:
        return Step(finding, "that host is up, so its broker may start: repeat this in two minutes")
    chosen, loss = broker_phase.last_survivor(group), ""
    if not chosen:
        chosen = max(group, key=lambda host: group[host].since)
        loss = (
            f"it is unknown which broker ran longest. If {chosen} was down while a queue, user or policy was"
            " declared, that is lost, with the queue's messages"
        )
    action = f"start them with the users, queues and policies that {chosen} has; the others rejoin later"
    result = f"the brokers on {', '.join(waiting)} serve again"
    return Step(finding, action, partial(_boot, cluster, chosen, waiting), loss, result)


def _restart_step(cluster: Cluster, finding: Finding, report: Report) -> Step:
    host = finding.host
    if report.disk_is_full:
        return Step(finding, f"free space on the disk of {host}")
    is_single = len(cluster.group("brokers")) == 1
    loss = "the queues that a full disk has damaged; see docs/howto/brokers.md" if is_single else ""
    result = f"the broker on {host} serves again"
    return Step(finding, "restart it", partial(_restart, cluster, host), loss, result)


def _boot(cluster: Cluster, chosen: str, waiting: list[str]) -> None:
    if broker_phase.waiting_majority(ask(cluster, waiting)) == waiting:
        lock.add_to_audit([chosen])
        _evaluate(cluster, [chosen], broker_phase.FORCE_LOAD)
    _await_serving(cluster, waiting)


def _restart(cluster: Cluster, host: str) -> None:
    if ask(cluster, [host]).get(host, Report()).phase is Phase.DATABASE_STOPPED:
        lock.add_to_audit([host])
        _evaluate(cluster, [host], broker_phase.RESTART)
    _await_serving(cluster, [host])


def _await_serving(cluster: Cluster, hosts: Sequence[str]) -> None:
    deadline = time.monotonic() + _BOOT_TIMEOUT
    while True:
        reports = ask(cluster, hosts)
        phases = {host: reports.get(host, Report()).phase for host in hosts}
        hosts = [host for host in hosts if phases[host] is not Phase.SERVING]
        if not hosts:
            return
        if time.monotonic() > deadline:
            raise DeployError(
                f"the broker on {hosts[0]} does not serve after {_BOOT_TIMEOUT} s ({phases[hosts[0]]})",
                next_step=cluster.command("logs --service rabbitmq"),
            )
        time.sleep(_POLL_INTERVAL)


def _evaluate(cluster: Cluster, hosts: Collection[str], expression: str) -> dict[str, str]:
    """Return what the node on each host prints for ``expression``. Leave out hosts that SSH cannot reach.

    Ansible could not run on a full disk, and would reuse a connection that a power cut has left hanging.
    """
    arguments = [
        "timeout",
        str(_NODE_TIMEOUT),
        f"{cluster.home}/bin/rabbitmqctl",
        "--quiet",
        "eval",
        expression,
    ]
    program = json.dumps(f"import subprocess; subprocess.run({arguments!r}, stdin=subprocess.DEVNULL)")

    def run(command: list[str]) -> str | None:
        try:
            done = subprocess.run(
                command,
                input=f"{program}\n",
                capture_output=True,
                text=True,
                timeout=_SSH_TIMEOUT,
                check=True,
            )
        except subprocess.SubprocessError:
            return None
        return done.stdout

    commands = host_ssh.commands(cluster, list(hosts))
    with ThreadPoolExecutor() as pool:
        outputs = dict(zip(commands, pool.map(run, commands.values()), strict=True))
    return {host: output for host, output in outputs.items() if output is not None}
