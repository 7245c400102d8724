"""Add worker hosts when tasks would wait too long, and remove hosts that are no longer needed.

The inventory's `scale_out` and `scale_in` commands create and destroy the machines. While a host is being
added or removed, it is recorded as "unfinished". Each run first destroys the hosts that an earlier run left
unfinished, so that no machine is leaked.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import math
import os
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses
from clusterkit.ops.health import checks, demand
from clusterkit.ops.health.models import NO_ANSWER
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import membership, prepare, up
from clusterkit.ops.operations.scaling import drain
from clusterkit.ops.state import scaled_hosts
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.lock import add_to_audit, cluster_lock
from clusterkit.ops.state.records import drain_marks, releases
from clusterkit.runtime._deploy.hook import run_command
from clusterkit.runtime.errors import BadInputError, ClusterkitError, InterruptedByUserError, WaitTimeoutError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from rich.console import Console

    from clusterkit.ops.health.demand import Demand
    from clusterkit.ops.inventory.autoscale import Autoscale
    from clusterkit.ops.inventory.model import Cluster

_PHASE: Final = "Load"
#: Seconds that one run waits for a host to drain, holding the cluster lock. The next run resumes the wait.
_DRAIN_TIMEOUT: Final = 60.0
#: Seconds without scale-out after a host failed to join, so that a timer does not keep buying machines.
_COOLDOWN: Final = 900
_TAIL_LINES: Final = 40


@dataclass(frozen=True)
class Decision:
    """The hosts to add and remove, and why. ``spare`` is an unneeded host not yet due for removal."""

    why: str
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    spare: str = ""


@dataclass
class Scaled:
    """The load that an autoscaler run measured and the changes it made (or, in a dry run, would make)."""

    why: str = ""
    nodes: list[Demand] = field(default_factory=list)
    added: list[str] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    draining: list[str] = field(default_factory=list)
    """Hosts that take no new tasks. A later run removes them after their running tasks finish."""

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict. An unknown wait time is null."""
        nodes = [
            {**asdict(node), "wait": round(node.wait, 1) if node.wait < math.inf else None}
            for node in self.nodes
        ]
        return {**asdict(self), "nodes": nodes}


def decide(
    settings: Autoscale, nodes: Sequence[Demand], added: Sequence[str], free: Sequence[str], spare_for: float
) -> Decision:
    """Decide which hosts to add or remove for the load on ``nodes``.

    ``added`` lists the autoscaled hosts, oldest first. ``free`` lists the names available for new hosts.
    ``spare_for`` is the number of seconds for which the newest host has been unneeded.
    """
    if len(added) > settings.max_hosts:
        return Decision(f"max_hosts is {settings.max_hosts}", remove=tuple(added[settings.max_hosts :]))
    worst = max(nodes, key=lambda node: (node.more_hosts(settings.target_wait), node.wait))
    late = f"tasks on {worst.node} wait for more than {settings.target_wait} s"
    if needed := worst.more_hosts(settings.target_wait):
        return Decision(
            late if free else f"{late}, but max_hosts is {settings.max_hosts}", tuple(free[:needed])
        )
    if worst.wait > settings.target_wait:
        return Decision(f"{late}, but not for lack of free slots, so another host would not help")
    if not added or not all(node.can_spare(added[-1], settings.target_wait) for node in nodes):
        return Decision(f"tasks start within {settings.target_wait} s")
    left = math.ceil(settings.scale_in_after - spare_for)
    if left > 0:
        return Decision(f"{added[-1]} is not needed and is due for removal in {left} s", spare=added[-1])
    return Decision(f"{added[-1]} is not needed", remove=(added[-1],))


class Autoscaler:
    """A single run of `host autoscale`. With ``dry_run``, it changes nothing.

    Raises:
        BadInputError: the inventory has no `autoscale` section.
    """

    def __init__(self, cluster: Cluster, console: Console, *, dry_run: bool = False) -> None:
        if not cluster.autoscale:
            raise BadInputError(
                f"the inventory of cluster {cluster.name!r} has no `autoscale` section",
                next_step="add one with scale_out and scale_in commands; see docs/howto/autoscale.md",
            )
        self._cluster, self._settings = cluster, cluster.autoscale
        self._console, self._dry_run = console, dry_run
        self._result = Scaled()
        #: Errors from removing hosts. The run continues, and raises the first of them at the end.
        self._errors: list[ClusterkitError] = []

    def run(self, *, force: bool = False) -> Scaled:
        """Remove unreachable and half-added or half-removed hosts, then scale to the measured load.

        ``force`` adds hosts even during the 15-minute pause that follows a failed attempt to add a host.

        Raises:
            PreflightError: another command is changing the cluster, or a preflight check failed.
            DeployError: `scale_out`, `scale_in` or a deployment step failed.
        """
        self._remove(self._lost(), unfinished=True)
        with self._progress(_PHASE) as progress:
            progress.doing("measuring queue lengths and slot usage for 30 s")
            self._result.nodes = demand.watch(self._cluster)
        # A manually drained host is probably under investigation: keep it.
        excluded = {*self._result.removed, *(mark.host for mark in drain_marks.marks(self._cluster))}
        working = [host for host in self._cluster.scaled_hosts if host not in excluded]
        spare_for = scaled_hosts.spare_for(self._cluster, working[-1]) if working else 0.0
        decision = decide(self._settings, self._result.nodes, working, self._free_names(), spare_for)
        self._result.why = decision.why
        if not self._dry_run:
            scaled_hosts.record_spare(self._cluster, decision.spare)
        self._remove(decision.remove)
        wait = _COOLDOWN - scaled_hosts.seconds_since_failure(self._cluster)
        if decision.add and not force and wait > 0:
            raise PreflightError(
                f"{decision.why}, but a new host failed to join, so scale-out is paused for {wait:.0f} s",
                next_step=f"run {self._cluster.command('cluster audit')} to see the failure, or"
                f" {self._cluster.command('host autoscale', '--force')} to retry now",
            )
        self._add(decision.add)
        return self._outcome()

    def remove(self, host: str) -> Scaled:
        """Drain and remove ``host`` regardless of the load.

        Raises:
            BadInputError: the autoscaler did not add this host.
            PreflightError, DeployError: see `run`.
        """
        known = dict.fromkeys([*self._cluster.scaled_hosts, *scaled_hosts.unfinished(self._cluster)])
        if host not in known:
            raise BadInputError(
                f"{host!r} is not an autoscaled host; autoscaled hosts: {', '.join(known) or 'none'}",
                next_step=f"for a host in hosts.yml, use {self._cluster.command('host drain', host)}",
            )
        # A deployment cannot succeed while a lost host is in the inventory.
        self._remove([host, *self._lost()])
        self._result.why = "removal was requested"
        return self._outcome()

    def _outcome(self) -> Scaled:
        if self._errors:
            raise self._errors[0]
        return self._result

    @contextlib.contextmanager
    def _deferring_errors(self) -> Iterator[None]:
        """Record an error instead of raising it, so that one failing host does not block the others."""
        try:
            yield
        except InterruptedByUserError:
            raise
        except ClusterkitError as error:
            self._errors.append(error)
            self._console.print(
                f"will retry on the next run: {error}", markup=False, highlight=False, soft_wrap=True
            )

    def _free_names(self) -> list[str]:
        machines = {*self._cluster.scaled_hosts, *scaled_hosts.unfinished(self._cluster)}
        names = (f"auto{number}" for number in itertools.count(1))
        free = (name for name in names if name not in {*machines, *self._cluster.hosts})
        return list(itertools.islice(free, max(self._settings.max_hosts - len(machines), 0)))

    def _lost(self) -> list[str]:
        """Return the autoscaled hosts that send no status reports and are unreachable over SSH.

        Drained hosts are left out, because they may be rebooting. Return an empty list if a permanent host is
        unreachable too, because that suggests a network failure rather than lost machines.
        """
        drained = {mark.host for mark in drain_marks.marks(self._cluster)} - {
            *scaled_hosts.unfinished(self._cluster)
        }
        added = set(self._cluster.scaled_hosts) - drained
        unresponsive = added and added - {name.partition("@")[2] for name in demand.reports(self._cluster)}
        if not unresponsive:
            return []
        unreachable = {
            service.host for service in checks.services(self._cluster) if service.state in NO_ANSWER
        }
        return sorted(unresponsive & unreachable) if unreachable.issubset(self._cluster.scaled_hosts) else []

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the cluster lock. Raise if the host list has changed or a release is only partly deployed."""
        before = self._cluster.hosts
        with cluster_lock(self._cluster):
            self._load()
            if self._cluster.hosts != before:
                raise PreflightError(
                    "the list of hosts changed during this run, so the autoscaler stopped",
                    next_step="run the command again",
                )
            Clone(self._cluster).check_inventory()
            if releases.Record.load(self._cluster).unfinished:  # a deployment would roll it back
                raise PreflightError(
                    "cannot add or remove hosts while the app's last release is deployed on only some hosts",
                    next_step=f"run {self._cluster.command('cluster release')} to finish the release,"
                    f" or {self._cluster.command('cluster rollback')}",
                )
            yield

    def _add(self, hosts: Sequence[str]) -> None:
        if self._dry_run or not hosts:
            self._result.added += hosts
            return
        with self._locked():
            with self._progress(prepare.PREFLIGHT) as progress:  # before a machine costs money
                prepare.check_hosts(membership.skip(addresses.resolved(self._cluster), progress), progress)
            try:
                self._join(hosts)
            except InterruptedByUserError:
                raise  # do not run cleanup commands after Ctrl-C
            except ClusterkitError:
                scaled_hosts.record_join(self._cluster, failed=True)
                with self._deferring_errors():
                    self._remove([host for host in scaled_hosts.unfinished(self._cluster) if host in hosts])
                raise
            scaled_hosts.record_join(self._cluster, failed=False)

    def _join(self, hosts: Sequence[str]) -> None:
        """Create a machine per host and deploy to it. If a creation fails, still deploy to earlier ones."""
        machines: dict[str, str] = {}
        failure = None
        try:
            for host in hosts:
                scaled_hosts.start(self._cluster, [host])
                machines[host] = self._create_machine(host, list(machines.values()))
        except DeployError as error:
            failure = error
        if machines:
            self._write(scaled_hosts.addresses(self._cluster) | machines)
            up.up(self._cluster, self._console, keep_release=True)
            scaled_hosts.finish(self._cluster, machines)
            self._result.added += machines
        if failure:
            raise failure

    def _create_machine(self, host: str, others: Sequence[str]) -> str:
        taken = {*others, *(host.address for host in addresses.resolved(self._cluster).hosts.values())}
        for line in reversed(self._run("scale_out", host).splitlines()):
            with contextlib.suppress(ValueError):
                if (address := str(ipaddress.IPv4Address(line.strip()))) not in taken:
                    return address
        raise DeployError(
            f"cannot add {host}: the inventory's scale_out command printed no new IPv4 address",
            next_step="change scale_out to print the new machine's address on a line of its own;"
            " the address must differ from those of the other hosts",
        )

    def _remove(self, hosts: Sequence[str], *, unfinished: bool = False) -> None:
        def wanted() -> list[str]:
            leftovers = scaled_hosts.unfinished(self._cluster) if unfinished else []
            return list(dict.fromkeys([*hosts, *leftovers]))

        if self._dry_run or not wanted():
            self._result.removed += wanted()
            return
        with self._locked():
            leaving = wanted()  # read again under the lock: another run may have finished some
            scaled_hosts.start(self._cluster, leaving)
            scaled_hosts.record_spare(self._cluster, "")
            gone, before = [], self._cluster.scaled_hosts
            for host in leaving:
                with self._deferring_errors():
                    if not self._drained(host):
                        self._result.draining.append(host)
                        continue
                    self._write(
                        {
                            address: at
                            for address, at in scaled_hosts.addresses(self._cluster).items()
                            if address != host
                        }
                    )
                    self._run("scale_in", host)
                    gone.append(host)
            if gone or self._cluster.scaled_hosts != before:
                # Remove their addresses from the firewalls and their worker nodes from the expected metrics.
                up.up(self._cluster, self._console, keep_release=True)
            scaled_hosts.finish(self._cluster, gone)
            self._result.removed += gone

    def _drained(self, host: str) -> bool:
        """Stop ``host`` from taking tasks, and wait for its running tasks. Return False on a timeout.

        Return True without waiting if the host is not in the cluster, is considered dead, or has no workers.
        """
        if host not in self._cluster.scaled_hosts or host in self._lost():
            return True
        services = [service for service in checks.services(self._cluster) if service.host == host]
        if not any(service.state in NO_ANSWER or service.name.startswith("worker-") for service in services):
            return True
        try:
            drain.drain(
                self._cluster, host, drain.DrainOptions("host autoscale", _DRAIN_TIMEOUT), self._console
            )
        except WaitTimeoutError:
            return False
        finally:
            self._load()
        return True

    def _run(self, hook: Literal["scale_out", "scale_in"], host: str) -> str:
        command = getattr(self._settings, hook)
        environment = {b"CLUSTERKIT_CLUSTER": self._cluster.name.encode(), b"CLUSTERKIT_HOST": host.encode()}
        add_to_audit(hosts=[host])
        with self._progress(hook) as progress:
            progress.start_step(host, command)
            code, output = run_command(
                command, os.environb | environment, self._settings.time_limit, self._cluster.root
            )
            if code:
                tail = "".join(f"\n  {line}" for line in end_of(output, _TAIL_LINES))
                raise DeployError(
                    f"{hook} for {host}: `{command}` failed with exit code {code}{tail}",
                    next_step=f"fix the command; run {self._cluster.command('host autoscale')} to resume",
                )
            progress.show(command, output)
            progress.done(host, changed=True)
        return output

    def _write(self, hosts: dict[str, str]) -> None:
        scaled_hosts.write(self._cluster, hosts)
        self._load()

    def _load(self) -> None:
        self._cluster = drain_marks.without(loader.load(self._cluster.directory, self._cluster.root))

    @contextlib.contextmanager
    def _progress(self, phase: str) -> Iterator[Progress]:
        with Progress(f"cluster {self._cluster.name}: autoscale", [phase], self._console) as progress:
            progress.start(phase)
            yield progress
