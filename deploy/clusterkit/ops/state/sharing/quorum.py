"""Hold the cluster lock and read the deployment state over SSH, on a majority of the broker hosts.

Any two majorities have a host in common. Therefore two commands cannot both hold the lock, and every read
reaches a host that has the latest write.

Each lock holder increments a counter, and hosts refuse a lower one. A write needs a majority of both the
recorded brokers and the inventory's. Recorded brokers count only if they have a copy, or a reinstalled host
and an outdated one could bring back old state.

The copies on other hosts serve only manual recovery, because the app could alter them. The state is not
signed with a key from the vault, which would prevent a takeover after the vault is lost.
"""

import contextlib
import json
import os
import signal
import threading
import time
from concurrent.futures import Future, as_completed, wait
from dataclasses import dataclass, field
from typing import Any, Final
lazy from collections.abc import Callable, Collection, Iterator

from packaging.version import Version
from pydantic import ConfigDict

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.inventory.strict import Model
from clusterkit.ops.state import audit
from clusterkit.ops.state.sharing import host_agent, host_link, host_ssh
from clusterkit.ops.state.sharing.host_link import Link, LinkError
from clusterkit.ops.state.sharing.snapshot import Snapshot
from clusterkit.runtime import __version__
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.inventory.model import Cluster

#: Environment variable with the hosts to use instead of the brokers, after the loss of their majority.
OVERRIDE: Final = "CLUSTERKIT_STATE_HOSTS"
RECOVERY: Final = "docs/howto/team.md#if-most-brokers-are-lost"
#: A cluster with fewer brokers keeps standby copies on other hosts.
_COPIES: Final = 3
#: Seconds between renewals of the lock.
_HEARTBEAT: Final = 2.0


class _Reply(Model):
    """One host's copy of the deployment state, its lock status, its CA and its new audit log lines."""

    model_config = ConfigDict(defer_build=True)  # a local cluster never uses it

    state: str
    locked: bool
    holder: str
    ca: str
    audit: tuple[str, ...]


def is_majority(hosts: Collection[str], of: Collection[str]) -> bool:
    """Return whether ``hosts`` includes more than half of ``of``."""
    return 2 * len({*hosts} & {*of}) > len(of)


def members(cluster: Cluster) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the hosts that grant the cluster lock, and all hosts that store the deployment state.

    The lock is granted by a majority of `Cluster.state_hosts`, or of `$CLUSTERKIT_STATE_HOSTS` if set.

    Raises:
        BadInputError: that environment variable names an unknown host.
    """
    brokers = cluster.state_hosts
    named = tuple(dict.fromkeys(os.environ.get(OVERRIDE, "").replace(",", " ").split()))
    if unknown := [host for host in named if host not in cluster.hosts]:
        raise BadInputError(
            f"{OVERRIDE} names {', '.join(unknown)}, but cluster {cluster.name!r} has no such host",
            next_step=f"unset that environment variable, or choose from: {', '.join(cluster.hosts)}",
        )
    others = sorted(
        cluster.hosts.keys() - set(brokers),
        key=lambda host: (host in cluster.group("workers"), host),
    )
    standbys = others[: max(_COPIES - len(brokers), 0)]
    return named or brokers, tuple(dict.fromkeys([*named, *brokers, *standbys]))


@dataclass
class View:
    """The broker hosts' replies to a query for the deployment state and the holder of the cluster lock."""

    replies: dict[str, _Reply] = field(default_factory=dict)
    states: dict[str, Snapshot] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    """Why a voter gave no reply, or has a state that cannot be used."""
    standbys: list[str] = field(default_factory=list)
    """The non-voting hosts that have a copy of the deployment state."""

    @property
    def newest(self) -> Snapshot | None:
        """The newest snapshot of the deployment state among the replies, or None."""
        return max(self.states.values(), key=lambda state: state.version, default=None)

    @property
    def locked(self) -> set[str]:
        """The hosts that have granted the cluster lock to this command."""
        return {host for host, reply in self.replies.items() if reply.locked}

    @property
    def holder(self) -> audit.AuditEntry | None:
        """The audit entry of the other command that holds the cluster lock on the most hosts, or None."""
        holders = [reply.holder for reply in self.replies.values() if reply.holder]
        return audit.validated(max(holders, key=holders.count, default=""))

    def reasons(self) -> list[str]:
        """Return a `host: problem` line for each host that gave no usable reply."""
        return [f"{host}: {problem}" for host, problem in sorted(self.problems.items())]


class Quorum:
    """The SSH sessions to the hosts that store a cluster's deployment state and its lock."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.voters, hosts = members(cluster)
        commands = host_ssh.commands(cluster, hosts)
        self.links = {host: Link(cluster, host, commands[host]) for host in hosts}
        #: The deployment state whose brokers must also confirm each write. The lock's holder sets it.
        self.state: Snapshot | None = None
        self._reads: dict[Future[_Reply], str] = {}

    def read(self, timeout: float, holder: str = "") -> View:
        """Read the deployment state and new audit log lines from the hosts, within ``timeout`` seconds.

        To also request the cluster lock, pass this command's audit log entry (JSON) as ``holder``.

        Raises:
            PreflightError: a newer version of clusterkit has changed the cluster.
        """
        known = [host_agent.line_key(line) for line in audit.lines(self.cluster)]

        def query(link: Link) -> _Reply:
            link.connect()
            if holder:
                link.call("lock", holder, 0)
            return _Reply.model_validate_json(json.dumps(link.call("read", known)))

        for earlier in self._reads:  # they would pile up for a host that is down
            earlier.cancel()
        hosts = self.links if holder else self.voters
        self._reads = {self.links[host].submit(query): host for host in hosts}
        view = View(problems=dict.fromkeys(self.voters, f"no reply within {timeout:g} s"))
        with contextlib.suppress(TimeoutError):
            for future in as_completed(self._reads, timeout):
                self._add(view, self._reads[future], future)
                usable = view.locked & view.states.keys() if holder else view.states.keys()
                refused = view.replies.keys() - view.locked if holder else ()
                if self.suffices(usable, view.newest) or is_majority(refused, self.voters):
                    break
        for future, host in self._reads.items():  # an earlier attempt may have used up the time
            if host in view.problems and not future.done() and self.links[host].problem:
                view.problems[host] += f"; before that: {self.links[host].problem}"
        if view.newest and not self.is_current(view.states, view.newest):
            blank = view.replies.keys() - view.states.keys() - view.problems.keys()
            view.problems |= dict.fromkeys(blank, "has no deployment state")
        audit.merge(self.cluster, (line for reply in view.replies.values() for line in reply.audit))
        return view

    def suffices(self, hosts: Collection[str], state: Snapshot | None) -> bool:
        """Return whether ``hosts`` are enough to hold the cluster lock.

        ``hosts`` must include a majority of this inventory's brokers, and a majority of the brokers recorded
        in ``state``. Otherwise two inventories with different brokers could both get the lock.
        """
        before = state.brokers if state and not os.environ.get(OVERRIDE) else self.voters
        return is_majority(hosts, self.voters) and is_majority(hosts, before)

    def is_current(self, hosts: Collection[str], state: Snapshot) -> bool:
        """Return whether ``state``, the newest of the copies on ``hosts``, must include the latest write.

        Pass only hosts that have a copy: a reinstalled host has forgotten the writes that it confirmed.
        """
        return bool(os.environ.get(OVERRIDE)) or is_majority(hosts, state.brokers)

    def grants(self, view: View) -> bool:
        """Return whether the hosts that have granted the cluster lock suffice, and have the current state."""
        newest = view.newest
        is_current = not newest or self.is_current(view.locked & view.states.keys(), newest)
        return is_current and self.suffices(view.locked, newest)

    def _add(self, view: View, host: str, future: Future[_Reply]) -> None:
        if host not in self.voters:
            if not future.exception() and future.result().state:
                view.standbys.append(host)
            return
        try:
            reply = view.replies[host] = future.result()
            if reply.state:
                self._check_version(json.loads(reply.state)["kit"])
                view.states[host] = Snapshot.model_validate_json(reply.state)
            del view.problems[host]
        except LinkError as error:
            view.problems[host] = str(error)
        except ValueError, LookupError, TypeError:
            view.problems[host] = f"/var/lib/clusterkit-state/{self.cluster.name}/state.json is invalid"

    def _check_version(self, kit: str) -> None:
        if Version(kit) > Version(__version__):
            raise PreflightError(
                f"cluster {self.cluster.name!r} was changed by clusterkit {kit},"
                f" but you are running the older version {__version__}",
                next_step=f"upgrade to clusterkit {kit} or later",
            )

    def broadcast(self, job: Callable[[Link], object], grace: float = 0.0) -> list[str]:
        """Run ``job`` for every host. Return [] once a majority succeeded, else a line for each failure.

        After a majority, wait up to ``grace`` seconds for the other hosts, whose jobs are not cancelled.
        """
        futures = {link.submit(job): host for host, link in self.links.items()}
        done, problems = [], []
        for future in as_completed(future for future, host in futures.items() if host in self.voters):
            if error := future.exception():
                problems.append(f"{futures[future]}: {error}")
            else:
                done.append(futures[future])
            if self.suffices(done, self.state):
                wait(futures, grace)
                return []
        return sorted(problems)

    def responsive(self, grace: float) -> list[Link]:
        """Ping all hosts, and return the sessions of those that replied, fastest first.

        Once a majority has replied, the others get ``grace`` more seconds.
        """
        found = []

        def ping(link: Link) -> None:
            link.connect()
            link.call("missing", [])
            found.append(link)

        self.broadcast(ping, grace)
        return found.copy()

    def unlock(self, timeout: float) -> None:
        """Release the cluster lock on all hosts, waiting up to ``timeout`` seconds for their replies."""
        wait([link.request("unlock") for link in self.links.values()], timeout)

    def close(self) -> None:
        """Close the SSH sessions to all hosts."""
        for link in self.links.values():
            link.close()


class Heartbeat:
    """A thread that renews the cluster lock on the hosts, and interrupts the command if the lock is lost.

    It also reacquires the lock on a host that becomes reachable again.
    """

    def __init__(self, quorum: Quorum, holder: str, epoch: int, locked: Collection[str]) -> None:
        self._quorum, self._request = quorum, ("lock", holder, epoch)
        #: Host -> the time at which the last successful renewal was sent.
        self._renewed = dict.fromkeys(quorum.links, -float("inf")) | dict.fromkeys(locked, host_link.now())
        self._refused: set[str] = set()
        self._stopped = threading.Event()
        self._outage = False
        self._lost = ""
        self._thread = threading.Thread(target=self._run, daemon=True, name="heartbeat")
        self._thread.start()

    def stop(self) -> None:
        """Stop renewing the cluster lock."""
        self._stopped.set()
        self._thread.join()

    def check(self) -> None:
        """Raise `DeployError` if this command no longer holds the cluster lock on a majority of hosts."""
        if reason := self._lost or self._problem():
            raise DeployError(
                f"this command stopped partway, because the lock of cluster {self._quorum.cluster.name!r}"
                f" was lost: {reason}",
                next_step="once the hosts respond, check with"
                f" {self._quorum.cluster.command('cluster audit')}"
                " whether someone else has changed the cluster, then run this command again to resume",
            )

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Tolerate failed renewals of the cluster lock during a block that takes hosts down on purpose.

        The command is then interrupted only if another command takes the lock.
        """
        self._outage = True
        try:
            yield
        finally:
            end = host_link.now()
            while not (self._lost or self._renewed_since(end)) and host_link.now() < end + host_link.LEASE:
                time.sleep(_HEARTBEAT / 10)
            self._outage = False

    def _renewed_since(self, start: float) -> bool:
        return self._quorum.suffices(
            [host for host, at in self._renewed.items() if at > start], self._quorum.state
        )

    def _problem(self) -> str:
        voters = self._quorum.voters
        if not self._quorum.suffices({*voters} - self._refused, self._quorum.state):
            return "the connection to the hosts broke, and another session has taken the lock"
        if not self._outage and not self._renewed_since(host_link.now() - host_link.TIMEOUT):
            return f"no majority of {', '.join(voters)} has replied for {host_link.TIMEOUT:g} s"
        return ""

    def renew(self, link: Link) -> None:
        """Renew or reacquire the cluster lock on one host. Must run in that host's thread (`Link.submit`)."""
        if self._stopped.is_set():
            return
        sent = host_link.now()
        link.connect()
        if link.call(*self._request):
            self._renewed[link.host] = sent
            self._refused.discard(link.host)
        else:
            self._refused.add(link.host)

    def _run(self) -> None:
        pending: dict[str, Future[Any]] = {}
        while not self._stopped.wait(_HEARTBEAT):
            self._lost = self._problem()
            if self._lost:
                # Every command already stops cleanly on Ctrl-C, also in the middle of a playbook.
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
                return
            for host, link in self._quorum.links.items():
                if host not in pending or pending[host].done():
                    pending[host] = link.submit(self.renew)
