"""Adds worker hosts when tasks would wait too long, and removes them when they are spare.

The operator's commands get and remove the machines. A host is noted as unfinished from before its command
until it works or is gone. Every run first removes those, so no machine is forgotten however a run ends.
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
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import drain, prepare, up
from clusterkit.ops.remote import demand, session
from clusterkit.ops.remote.models import NO_ANSWER
from clusterkit.ops.state import drain_marks, releases, scaled_hosts
from clusterkit.ops.state.lock import add_to_audit, cluster_lock
from clusterkit.runtime._deploy.hook import run_command
from clusterkit.runtime.errors import BadInputError, ClusterkitError, InterruptedByUserError, WaitTimeoutError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from rich.console import Console

    from clusterkit.ops.inventory.autoscale import Autoscale
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.demand import Demand

_LOOK: Final = "Work"
#: Seconds that one run waits for the tasks of a host. It holds the cluster's lock; the next run waits on.
_DRAIN: Final = 60.0
#: Seconds for which no machine is asked for after one did not join: a timer would buy one after the other.
_PAUSE: Final = 900
#: Lines of a failed command's output that are shown.
_TAIL: Final = 40


@dataclass(frozen=True)
class Decision:
    """Hosts to add and to remove, and why; ``spare`` is one that is not needed, and stays for now."""

    why: str
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    spare: str = ""


@dataclass
class Scaled:
    """What one run saw and did, or in a dry run would do."""

    why: str = ""
    nodes: list[Demand] = field(default_factory=list)
    added: list[str] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    draining: list[str] = field(default_factory=list)
    """Hosts that take no new tasks; a later run removes them, when theirs have ended."""

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values; a wait that nobody can tell is null."""
        nodes = [
            {**asdict(one), "wait": round(one.wait, 1) if one.wait < math.inf else None} for one in self.nodes
        ]
        return {**asdict(self), "nodes": nodes}


def decide(
    settings: Autoscale, nodes: Sequence[Demand], added: Sequence[str], free: Sequence[str], spare_for: float
) -> Decision:
    """Return what the work of ``nodes`` calls for.

    ``added`` are the hosts that may go, the oldest first; ``free`` the names of those that may come. One has
    been spare for ``spare_for`` seconds.
    """
    if len(added) > settings.max_hosts:
        return Decision(f"max_hosts is {settings.max_hosts}", remove=tuple(added[settings.max_hosts :]))
    worst = max(nodes, key=lambda one: (one.more_hosts(settings.target_wait), one.wait))
    late = f"tasks of {worst.node} wait for more than {settings.target_wait} s"
    if lacking := worst.more_hosts(settings.target_wait):
        return Decision(
            late if free else f"{late}, but max_hosts is {settings.max_hosts}", tuple(free[:lacking])
        )
    if worst.wait > settings.target_wait:
        return Decision(f"{late}, but not for a free slot: another host would not help")
    if not added or not all(one.can_spare(added[-1], settings.target_wait) for one in nodes):
        return Decision(f"tasks begin within {settings.target_wait} s")
    left = math.ceil(settings.scale_in_after - spare_for)
    if left > 0:
        return Decision(f"{added[-1]} is not needed; it goes in {left} s if that lasts", spare=added[-1])
    return Decision(f"{added[-1]} is not needed", remove=(added[-1],))


class Autoscaler:
    """One run of `cluster-autoscale` on ``cluster``; with ``dry_run`` nothing is changed.

    Raises:
        BadInputError: the inventory has no `autoscale`.
    """

    def __init__(self, cluster: Cluster, console: Console, *, dry_run: bool = False) -> None:
        if not cluster.autoscale:
            raise BadInputError(
                f"the inventory of cluster {cluster.name!r} has no `autoscale`",
                next_step="write there how to get and remove a machine: docs/howto/autoscale.md",
            )
        self._cluster, self._settings = cluster, cluster.autoscale
        self._console, self._dry_run = console, dry_run
        self._done = Scaled()
        #: Why hosts could not be removed; the run goes on without, and ends with the first of them.
        self._troubles: list[ClusterkitError] = []

    def run(self, *, force: bool = False) -> Scaled:
        """Remove what is lost or unfinished, look at the work, and add or remove hosts.

        With ``force`` hosts are added also soon after one has failed to join.

        Raises:
            PreflightError: another command changes the cluster, or `cluster-up` would be refused.
            DeployError: a command of the operator's failed, or a step on a host.
        """
        self._remove(self._lost(), unfinished=True)
        with self._progress(_LOOK) as progress:
            progress.doing("looking at queues and slots for half a minute")
            self._done.nodes = demand.watch(self._cluster)
        # A host that somebody drained is to be looked at, and stays.
        away = {*self._done.removed, *(mark.host for mark in drain_marks.marks(self._cluster))}
        working = [host for host in self._cluster.scaled_hosts if host not in away]
        spare_for = scaled_hosts.spare_for(self._cluster, working[-1]) if working else 0.0
        decision = decide(self._settings, self._done.nodes, working, self._free_names(), spare_for)
        self._done.why = decision.why
        if not self._dry_run:
            scaled_hosts.record_spare(self._cluster, decision.spare)
        self._remove(decision.remove)
        if (
            decision.add
            and not force
            and (pause := _PAUSE - scaled_hosts.seconds_since_failure(self._cluster)) > 0
        ):
            raise PreflightError(
                f"{decision.why}, but the last host failed to join: none is added for {pause:.0f} s",
                next_step="make cluster-audit says why;"
                f" {self._cluster.make('cluster-autoscale', FORCE='yes')} tries now",
            )
        self._add(decision.add)
        return self._outcome()

    def remove(self, host: str) -> Scaled:
        """Drain ``host`` and remove it, whatever the work.

        Raises:
            BadInputError: it was not added by this command.
            PreflightError, DeployError: as of `run`.
        """
        known = dict.fromkeys([*self._cluster.scaled_hosts, *scaled_hosts.unfinished(self._cluster)])
        if host not in known:
            raise BadInputError(
                f"cluster-autoscale has not added {host!r}; it has added: {', '.join(known) or 'none'}",
                next_step=f"a host of hosts.yml: {self._cluster.make('cluster-drain', HOST=host)}",
            )
        # With one that is lost in the inventory, no deployment would get through.
        self._remove([host, *self._lost()])
        self._done.why = "it was asked for"
        return self._outcome()

    def _outcome(self) -> Scaled:
        if self._troubles:
            raise self._troubles[0]
        return self._done

    @contextlib.contextmanager
    def _going_on(self) -> Iterator[None]:
        """Have trouble with one host keep no other from coming or going."""
        try:
            yield
        except InterruptedByUserError:
            raise
        except ClusterkitError as error:
            self._troubles.append(error)
            self._console.print(
                f"left for the next run: {error}", markup=False, highlight=False, soft_wrap=True
            )

    def _free_names(self) -> list[str]:
        machines = {*self._cluster.scaled_hosts, *scaled_hosts.unfinished(self._cluster)}
        names = (f"auto{number}" for number in itertools.count(1))
        free = (name for name in names if name not in {*machines, *self._cluster.hosts})
        return list(itertools.islice(free, max(self._settings.max_hosts - len(machines), 0)))

    def _lost(self) -> list[str]:
        """Return the added hosts that neither report nor answer by SSH, while those of hosts.yml answer.

        Not one that somebody has drained: that may be starting again.
        """
        kept = {mark.host for mark in drain_marks.marks(self._cluster)} - {
            *scaled_hosts.unfinished(self._cluster)
        }
        added = set(self._cluster.scaled_hosts) - kept
        silent = added and added - self._reporting()
        if not silent:
            return []
        away = {one.host for one in session.services(self._cluster) if one.state in NO_ANSWER}
        return sorted(silent & away) if away.issubset(self._cluster.scaled_hosts) else []

    def _reporting(self) -> set[str]:
        return {name.partition("@")[2] for name in demand.reports(self._cluster)}

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        """Hold the cluster's lock, if what was decided without it still holds."""
        before = self._cluster.hosts
        with cluster_lock(self._cluster):
            self._load()
            if self._cluster.hosts != before:
                raise PreflightError(
                    "the hosts changed meanwhile; nothing more was done", next_step="run it again"
                )
            if releases.Record.load(self._cluster).unfinished:  # a deployment would take it back
                raise PreflightError(
                    "only some hosts have the last release; no host was added or removed",
                    next_step="make cluster-release finishes it, make cluster-rollback takes it back",
                )
            yield

    def _add(self, hosts: Sequence[str]) -> None:
        if self._dry_run or not hosts:
            self._done.added += hosts
            return
        with self._changing():
            with self._progress(prepare.PREFLIGHT) as progress:  # before a machine costs money
                prepare.look(addresses.resolved(self._cluster), progress)
            try:
                self._join(hosts)
            except InterruptedByUserError:
                raise  # whoever ended it wants nothing more to run
            except ClusterkitError:
                scaled_hosts.record_join(self._cluster, failed=True)
                with self._going_on():
                    self._remove([host for host in scaled_hosts.unfinished(self._cluster) if host in hosts])
                raise
            scaled_hosts.record_join(self._cluster, failed=False)

    def _join(self, hosts: Sequence[str]) -> None:
        """Get machines and deploy to them; those that there are also when one cannot be had."""
        machines: dict[str, str] = {}
        failure = None
        try:
            for host in hosts:
                scaled_hosts.start(self._cluster, [host])
                machines[host] = self._machine(host, list(machines.values()))
        except DeployError as error:
            failure = error
        if machines:
            self._write(scaled_hosts.addresses(self._cluster) | machines)
            up.up(self._cluster, self._console, keep_release=True)
            scaled_hosts.finish(self._cluster, machines)
            self._done.added += machines
        if failure:
            raise failure

    def _machine(self, host: str, others: Sequence[str]) -> str:
        """Return the address of a new machine for ``host``; ``others`` are those of this run."""
        taken = {*others, *(one.address for one in addresses.resolved(self._cluster).hosts.values())}
        for line in reversed(self._run("scale_out", host).splitlines()):
            with contextlib.suppress(ValueError):
                if (address := str(ipaddress.IPv4Address(line.strip()))) not in taken:
                    return address
        raise DeployError(
            f"scale_out printed no address for {host}, or that of another host",
            next_step="have it print the new machine's IPv4 address on a line of its own",
        )

    def _remove(self, hosts: Sequence[str], *, unfinished: bool = False) -> None:
        """Remove ``hosts``, and those that are ``unfinished``, as far as their tasks have ended."""

        def wanted() -> list[str]:
            return list(
                dict.fromkeys([*hosts, *(scaled_hosts.unfinished(self._cluster) if unfinished else ())])
            )

        if self._dry_run or not wanted():
            self._done.removed += wanted()
            return
        with self._changing():
            leaving = wanted()  # anew: another run may have finished some meanwhile
            scaled_hosts.start(self._cluster, leaving)
            scaled_hosts.record_spare(self._cluster, "")
            gone, before = [], self._cluster.scaled_hosts
            for host in leaving:
                with self._going_on():
                    if not self._drained(host):
                        self._done.draining.append(host)
                        continue
                    self._write(
                        {one: at for one, at in scaled_hosts.addresses(self._cluster).items() if one != host}
                    )
                    self._run("scale_in", host)
                    gone.append(host)
            if gone or self._cluster.scaled_hosts != before:
                # Firewalls still let their addresses in, and the metrics miss their worker nodes.
                up.up(self._cluster, self._console, keep_release=True)
            scaled_hosts.finish(self._cluster, gone)
            self._done.removed += gone

    def _drained(self, host: str) -> bool:
        """Drain ``host`` if worker nodes may run there; return whether no task does any more."""
        if host not in self._cluster.scaled_hosts or host in self._lost():
            return True
        services = [one for one in session.services(self._cluster) if one.host == host]
        if not any(one.state in NO_ANSWER or one.name.startswith("worker-") for one in services):
            return True
        try:
            drain.drain(self._cluster, host, drain.DrainOptions("cluster-autoscale", _DRAIN), self._console)
        except WaitTimeoutError:
            return False
        finally:
            self._load()
        return True

    def _run(self, hook: Literal["scale_out", "scale_in"], host: str) -> str:
        """Run a command of the operator's for ``host``; return what it printed."""
        command = getattr(self._settings, hook)
        given = {b"CLUSTERKIT_CLUSTER": self._cluster.name.encode(), b"CLUSTERKIT_HOST": host.encode()}
        add_to_audit(hosts=[host])
        with self._progress(hook) as progress:
            progress.begin(host, command)
            code, output = run_command(
                command, os.environb | given, self._settings.time_limit, self._cluster.root
            )
            if code:
                said = "".join(f"\n  {line}" for line in end_of(output, _TAIL))
                raise DeployError(
                    f"{hook} for {host}: `{command}` ended with exit code {code}{said}",
                    next_step=f"mend it; {self._cluster.make('cluster-autoscale')} goes on from there",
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
