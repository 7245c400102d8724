"""Reports a RabbitMQ node's phase, and repairs what RabbitMQ does not repair and what loses nothing.

* With Khepri (the default since 4.2), `pause_minority` has no effect: a node in the minority accepts clients
  but never confirms their messages. This script disconnects the clients until the node is in a majority.
* With Mnesia, a network failure of a few milliseconds can partition a node without pausing it, and the
  partition never heals (rabbitmq-server #17319, RabbitMQ 3.x to 4.2). The node's clients then miss queues
  declared elsewhere. This script stops a node in the minority. The service manager restarts that node, which
  then copies the metadata from the majority. Quorum queues have their own consensus and lose nothing.
* After a full disk, a node can run without its database, and fail its clients. This script sends them to the
  other nodes, and restarts the node once the disk has room. It does the same for stopped queue members,
  and rebuilds those that stay down from the other nodes.
* With Mnesia, a majority waits forever for a node that does not return from a power cut. This script boots
  that majority if `broker_phase` can prove whose tables are the newest.
* Two quick elections can leave a queue's leader without the process that forwards its delayed tasks and dead
  letters (rabbitmq-server #16203, fixed in 4.2.7 and 4.3.1). This script starts it, as an election would.
* The supervisor of those processes exits for good after repeated crashes (rabbitmq-server #16652). Each queue
  member that then becomes a leader on the node crashes too. This script restarts the node.
* RabbitMQ does not flush some files that it needs to boot, so a power cut can leave them empty. This script
  flushes them.

The `rabbitmq` role runs this script next to each node. Environment variables: NODE (the local node), URL,
USER and PASSWORD (for the management API), CA (a file, or empty), COMMAND (rabbitmqctl), REPLICATED
(empty on a single broker) and systemd's RUNTIME_DIRECTORY. The working directory is the node's.

The mode `autoheal` is no alternative, because its minority nodes also accept messages without confirming
them. Polling a node from outside can take a minute during a partition, and a shorter `net_ticktime` would
drop a node that is merely busy.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import broker_phase
import capabilities
import durable
import quorum_members
import rabbitmq_api
from broker_phase import Phase, Report

# Seconds between checks.
INTERVAL = 10.0
# Consecutive checks that must find a partition. Starting and stopping nodes are briefly unreachable too.
REQUIRED_CHECKS = 3
API_TIMEOUT, COMMAND_TIMEOUT = 10, 60
# Seconds a node may need to stop and start again.
RESTART_TIMEOUT = 120.0
# The longest pause between restarts of a node whose database stops again and again, in seconds.
MAX_BACK_OFF = 3600.0
# With fewer free bytes, a write may have failed. Then the queue members are watched for some seconds.
FULL, AFTERMATH = 64 * 2**20, 900.0
# A file in the node's directory, which `_RESUME_FORWARDING` writes for as long as the supervisor is missing.
NO_FORWARDING = "no-forwarding"
# The files in `data` that RabbitMQ needs to boot.
BOOT_FILES = ("*-feature_flags", "*/cluster_nodes.config", "*/node-type.txt", "*/rabbit_serial")

_REACHABLE = (
    "Running = [atom_to_list(N) || N <- nodes(), rpc:call(N, rabbit, is_running, []) == true],"
    " io:put_chars([[Name, 10] || Name <- Running])."
)
# Defines two functions without `rabbit_networking`'s helpers: its list of listeners is new in 4.2, and in
# 3.10, it needs the database to find a listener or to close a connection.
_CLIENTS = """
Listeners = fun() -> [Name || {Name, #{protocol := rabbit_connection_sup}} <- maps:to_list(ranch:info())] end,
Refuse = fun(Reason) ->
    [catch ranch:suspend_listener(Listener) || Listener <- Listeners()],
    Clients = rabbit_networking:local_connections(),
    length([spawn(fun() -> catch rabbit_reader:shutdown(Client, Reason) end) || Client <- Clients])
end,
"""
# Runs inside the node, because clients wait only 15 s for a confirm and a CLI call can take longer on a busy
# host. It acts after three consecutive checks of up to 2 s each, and exits with this service. Its state is
# kept in the node and resets when the node restarts. A drained node's listeners stay suspended.
_SERVE_WITH_A_MAJORITY = f"""{_CLIENTS}
Serve = fun
    (true) ->
        rabbit_maintenance:is_being_drained_local_read(node())
            orelse [ranch:resume_listener(Listener) || Listener <- Listeners()],
        logger:warning("This node has a majority again, and takes clients");
    (false) ->
        Refuse("the node has no majority"),
        logger:warning("This node has no majority: its clients are sent to the others")
end,
Watch = fun Poll(Wrong) ->
    timer:sleep(500),
    filelib:is_dir("/proc/SERVICE") orelse exit(normal),
    Members = rabbit_nodes:list_members(),
    Answers = [Node || {{ok, Node}} <- erpc:multicall(Members, erlang, node, [], 1500)],
    Majority = 2 * length(Answers) > length(Members),
    case application:get_env(rabbit, clusterkit_serves, true) of
        Serves when Serves == Majority; Members == [] -> Poll(0);
        _ when Wrong < 2 -> Poll(Wrong + 1);
        _ -> Serve(Majority), application:set_env(rabbit, clusterkit_serves, Majority), Poll(0)
    end
end,
spawn(fun() ->
    register(clusterkit_majority, self()),
    group_leader(whereis(init), self()),
    Watch(0)
end).
"""
# Runs inside the node, because no API lists these processes. It acts on a queue that two consecutive checks
# find stranded, and exits with this service. A process that does not answer makes the check inconclusive.
_RESUME_FORWARDING = """
Strategy = fun(Queue) ->
    Prefer = fun(_Policy, Argument) -> Argument end,
    rabbit_queue_type_util:args_policy_lookup(<<"dead-letter-strategy">>, Prefer, Queue)
end,
Stranded = fun() ->
    Workers = supervisor:which_children(rabbit_fifo_dlx_sup),
    Served = maps:from_list([{element(2, sys:get_state(Pid)), Pid} || {_, Pid, _, _} <- Workers]),
    [Name || Queue <- rabbit_amqqueue:list_local_quorum_queues(),
        Name <- [amqqueue:get_name(Queue)],
        not maps:is_key(Name, Served),
        {Group, _} <- [amqqueue:get_pid(Queue)],
        ra_leaderboard:lookup_leader(Group) == {Group, node()},
        Strategy(Queue) == <<"at-least-once">>]
end,
Resume = fun(Name) ->
    logger:warning("Resuming the forwarding of ~ts", [rabbit_misc:rs(Name)]),
    supervisor:start_child(rabbit_fifo_dlx_sup, [Name])
end,
Watch = fun Poll(Before) ->
    timer:sleep(5000),
    filelib:is_dir("/proc/SERVICE") orelse exit(normal),
    whereis(rabbit_fifo_dlx_sup) == undefined andalso rabbit_boot_state:get() == ready
        andalso prim_file:write_file(filename:join(os:getenv("HOME"), "NO_FORWARDING"), <<>>),
    Now = try Stranded() catch _:_ -> [] end,
    [catch Resume(Name) || Name <- Now, lists:member(Name, Before)],
    Poll(Now)
end,
spawn(fun() ->
    register(clusterkit_forwarding_SERVICE, self()),
    group_leader(whereis(init), self()),
    Watch([])
end).
""".replace("NO_FORWARDING", NO_FORWARDING)
# The flag keeps the phase at `database stopped`, so that a restart opens the listeners again.
_REFUSE_CLIENTS = f"""{_CLIENTS}
application:set_env(rabbit, clusterkit_refuses, true),
Refuse("the node's database has stopped").
"""


def nodes_to_rejoin(own: str, nodes: list[dict[str, Any]]) -> set[str]:
    """If the node `own` is in a partition's minority, return the unreachable nodes; else an empty set."""
    seen = {node["name"] for node in nodes if node.get("running")}
    gone = {node["name"] for node in nodes} - seen
    if own not in seen:  # the node is stopping
        return set()
    # In an even split, the side with the first node name keeps running.
    smaller = len(seen) < len(gone) or (len(seen) == len(gone) and min(seen) > min(gone))
    return gone if smaller else set()


def all_work(nodes: list[dict[str, Any]]) -> bool:
    """Return whether the API lists ``nodes``, and each of them runs and has disk space."""
    return bool(nodes) and all(node.get("running") and not node.get("disk_free_alarm") for node in nodes)


def query_api(environment: dict[str, str], path: str) -> Any:
    """Return the management API's JSON response for `path`, also of a failed health check, or else None."""
    ca = Path(environment["CA"]).read_text(encoding="ascii") if environment["CA"] else ""
    api = rabbitmq_api.HttpApi(environment["URL"], environment["USER"], environment["PASSWORD"], ca)
    try:
        if path.startswith("health/"):
            return api.query(path, timeout=API_TIMEOUT)
        return api.request("GET", path, timeout=API_TIMEOUT)
    except rabbitmq_api.ERRORS:
        return None


def run(*command: str) -> str | None:
    """Run one of RabbitMQ's tools and return its output, or None on failure."""
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except subprocess.TimeoutExpired:
        return None
    return done.stdout if done.returncode == 0 else None


def evaluate(command: str, node: str, expression: str) -> str:
    """Evaluate an Erlang expression on a node and return its output, or an empty string on failure."""
    return run(command, "--node", node, "--quiet", "eval", expression) or ""


def versions_of(node: dict[str, Any]) -> dict[str, str]:
    """Return the version of each Erlang application that the API lists for a node."""
    return {application["name"]: application["version"] for application in node["applications"]}


def in_khepri(node: dict[str, Any]) -> bool:
    """Return whether the node uses Khepri. RabbitMQ 4.2 has both stores, and stops an unused Mnesia."""
    versions = versions_of(node)
    return capabilities.of(versions["rabbit"]).khepri or "mnesia" not in versions


def log(message: str) -> None:
    """Write a line to the service's log."""
    sys.stderr.write(f"{message}\n")


class Healer:
    """Checks the local node. Times are monotonic, because the wall clock can be set back."""

    def __init__(self, environment: dict[str, str]) -> None:
        self._environment, self._node = environment, environment["NODE"]
        self._phase = Phase.UNKNOWN
        self._partitioned_checks = self._stopped_member_checks = self._no_forwarding_checks = 0
        self._restarted_at = self._full_at = -math.inf
        self._installed_at: dict[str, float] = {}
        self._back_off = 0.0
        self._chosen_at = math.inf

    def _evaluate(self, expression: str, node: str = "") -> str:
        return evaluate(self._environment["COMMAND"], node or self._node, expression)

    def _ask(self, node: str) -> Report:
        return Report.parse(self._evaluate(broker_phase.QUERY, node))

    def check(self) -> None:
        """Find and publish the node's phase, and repair the node if necessary."""
        own = query_api(self._environment, f"nodes/{self._node}?columns=applications,uptime") or {}
        has_api = "uptime" in own
        nodes = (has_api and query_api(self._environment, "nodes?columns=name,running,disk_free_alarm")) or []
        running = {node["name"] for node in nodes if node.get("running")}
        # `rabbitmqctl` takes a second of CPU time. A refused login proves nothing: the password may be new.
        if self._node in running and 2 * len(running) > len(nodes):
            report = Report(self._node, Phase.SERVING)
            remember_peers(running)
        else:
            report = self._ask(self._node)
            # A peer that is connected may still be copying the tables, so none is added here.
            if report.phase is Phase.SERVING and 2 * len(report.connected) > len(report.members):
                remember_peers(report.last_peers & report.connected)
        previous, self._phase = self._phase, report.phase
        self._publish(previous)
        self._boot_majority(report)
        self._restore_members(own, nodes)
        self._restore_forwarding(nodes)
        if report.phase is Phase.DATABASE_STOPPED:
            self._restore_database(report, is_confirmed=previous is report.phase)
        elif has_api and in_khepri(own):
            self._install(_SERVE_WITH_A_MAJORITY, own)
        else:
            self._rejoin(nodes_to_rejoin(self._node, nodes))
        if has_api and report.phase is Phase.SERVING:
            self._install(_RESUME_FORWARDING, own)

    def _publish(self, previous: Phase) -> None:
        if self._phase is not previous:
            log(f"phase: {self._phase}")
        with contextlib.suppress(OSError):  # the status then calls the phase unknown
            line = f"phase={time.time():.0f} {self._phase}\n"
            durable.write(Path(self._environment["RUNTIME_DIRECTORY"], "phase"), line.encode(), 0o644)

    def _install(self, watcher: str, own: dict[str, Any]) -> None:
        """Start the Erlang process ``watcher`` once for each start of the node."""
        is_missing = self._installed_at.get(watcher, -math.inf) < time.monotonic() - own["uptime"] / 1000
        if is_missing and self._evaluate(watcher.replace("SERVICE", str(os.getpid()))):
            self._installed_at[watcher] = time.monotonic()

    def _rejoin(self, gone: set[str]) -> None:
        self._partitioned_checks = self._partitioned_checks + 1 if gone else 0
        # If the other nodes are really down, a restart would not help.
        if self._partitioned_checks >= REQUIRED_CHECKS and gone <= set(self._evaluate(_REACHABLE).split()):
            self._partitioned_checks = 0
            self._restart(f"still partitioned from {', '.join(sorted(gone))} after the network recovered")

    def _restore_database(self, report: Report, *, is_confirmed: bool) -> None:
        if not self._environment["REPLICATED"]:  # a restart can lose the only copy of a damaged queue
            return
        if report.disk_is_full:
            self._evaluate(_REFUSE_CLIENTS)
        elif is_confirmed:
            self._restart("the database has stopped, and the disk has room")

    def _restore_members(self, own: dict[str, Any], nodes: list[dict[str, Any]]) -> None:
        """Restart the node if a full disk has stopped some of its queue members, and all others work.

        Rebuild those that are still down after a restart: the disk has damaged their logs.
        """
        if shutil.disk_usage("data").free < FULL:
            self._full_at = time.monotonic()
        is_safe = (
            time.monotonic() - self._full_at < AFTERMATH
            and len(nodes) >= quorum_members.REDUNDANT
            and all_work(nodes)
        )
        stopped = self._stopped_members([node["name"] for node in nodes]) if is_safe else {}
        self._stopped_member_checks = self._stopped_member_checks + 1 if stopped.keys() == {self._node} else 0
        if self._stopped_member_checks < REQUIRED_CHECKS:
            return
        if self._restarted_at < self._full_at:
            self._restart("a full disk has stopped queue members, and the disk has room")
        else:
            unregister = capabilities.of(versions_of(own)["rabbit"]).keeps_deleted_members
            for queue in stopped[self._node]:
                self._rebuild(queue, unregister=unregister)
        self._stopped_member_checks = 0

    def _restore_forwarding(self, nodes: list[dict[str, Any]]) -> None:
        """Restart the node if two consecutive checks find `NO_FORWARDING`, and all nodes work."""
        try:
            Path(NO_FORWARDING).unlink()
        except OSError:
            self._no_forwarding_checks = 0
            return
        self._no_forwarding_checks += 1
        # After a full disk, a restart can lose a single broker's only copy of a damaged queue.
        is_safe = all_work(nodes) and (self._environment["REPLICATED"] or self._full_at == -math.inf)
        if self._no_forwarding_checks > 1 and is_safe:
            self._restart("the supervisor that forwards delayed tasks and dead letters has exited")

    def _stopped_members(self, running: list[str]) -> dict[str, list[dict[str, Any]]]:
        """Return, by node, the queues whose member on it is down."""
        query = partial(query_api, self._environment)
        queues = query("queues?columns=name,vhost,members,online") or []
        stopped: dict[str, list[dict[str, Any]]] = {}
        for vhost in {queue["vhost"] for queue in queues}:
            by_name = {queue["name"]: queue for queue in queues if queue["vhost"] == vhost}
            for node, names in quorum_members.members_down(by_name.values(), running, query, vhost).items():
                stopped.setdefault(node, []).extend(by_name[name] for name in names)
        return stopped

    def _rebuild(self, queue: dict[str, Any], *, unregister: bool) -> None:
        if len(queue["members"]) < quorum_members.REDUNDANT:  # the others may lack a confirmed message
            return
        log(f"the member of queue {queue['name']} is still down after a restart; rebuilding it")
        steps = quorum_members.rebuild_steps(queue["vhost"], queue["name"], self._node, unregister=unregister)
        for step, (tool, *arguments) in steps.items():
            if run(str(Path(self._environment["COMMAND"]).with_name(tool)), *arguments) is None:
                log(f"{step} has failed")
                return

    def _restart(self, reason: str) -> None:
        """Restart the node, unless the last restart was too recent. That pause doubles each time."""
        elapsed = time.monotonic() - self._restarted_at
        if elapsed < self._back_off:
            return
        is_repeated = elapsed < 2 * MAX_BACK_OFF
        self._back_off = min(2 * self._back_off, MAX_BACK_OFF) if is_repeated else RESTART_TIMEOUT
        self._restarted_at = time.monotonic()
        log(f"{reason}; restarting the node")
        self._evaluate(broker_phase.RESTART)

    def _boot_majority(self, own: Report) -> None:
        """Load this node's tables if a majority has waited for `PATIENCE`, and this node is the one to."""
        peers = own.connected - {self._node} if own.phase is Phase.WAITING and own.mnesia else ()
        reports = {self._node: own} | {peer: self._ask(peer) for peer in peers}
        if not broker_phase.waiting_majority(reports) or broker_phase.last_survivor(reports) != self._node:
            self._chosen_at = math.inf
            return
        self._chosen_at = min(self._chosen_at, time.monotonic())
        if time.monotonic() - self._chosen_at >= broker_phase.PATIENCE:
            log(f"booting without {', '.join(sorted(own.members - own.connected))}, which did not return")
            self._evaluate(broker_phase.FORCE_LOAD)
            self._chosen_at = math.inf


def remember_peers(running: set[str] | frozenset[str]) -> None:
    """Record in `broker_phase.LAST_PEERS` that the node now runs with the nodes ``running``."""
    path = Path(broker_phase.LAST_PEERS)
    try:
        if not path.exists() or path.read_text(encoding="utf-8").split()[1:] != sorted(running):
            durable.write(path, " ".join([f"{time.time():.0f}", *sorted(running)]).encode())
    except OSError:  # an outdated record could choose the wrong node
        with contextlib.suppress(OSError):
            path.unlink()
            durable.flush(path.parent)


def flush_boot_files() -> None:
    """Flush `BOOT_FILES`, which costs next to nothing while they are unchanged."""
    with contextlib.suppress(OSError):  # the node may be replacing one, and the next check follows soon
        files = [file for pattern in BOOT_FILES for file in Path("data").glob(pattern)]
        durable.flush(*files, *{file.parent for file in files})


def watch(environment: dict[str, str]) -> None:
    """Check the local RabbitMQ node every 10 seconds, forever."""
    healer = Healer(environment)
    while True:
        time.sleep(INTERVAL)
        flush_boot_files()
        healer.check()


if __name__ == "__main__":
    watch(dict(os.environ))
