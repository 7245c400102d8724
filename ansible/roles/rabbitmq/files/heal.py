"""Recovers a RabbitMQ node from network partitions that RabbitMQ does not handle itself.

* With Khepri (the default since 4.2), `pause_minority` has no effect: a node in the minority accepts clients
  but never confirms their messages. This script disconnects the clients until the node is in a majority.
* With Mnesia, a network failure of a few milliseconds can partition a node without pausing it, and the
  partition never heals (rabbitmq-server #17319, RabbitMQ 3.x to 4.2). The node's clients then miss queues
  declared elsewhere. This script stops a node in the minority. The service manager restarts that node, which
  then copies the metadata from the majority. Quorum queues have their own consensus and lose nothing.

The `rabbitmq` role runs this script next to each node. Environment variables: NODE (the local node), URL,
USER and PASSWORD (for the management API), CA (a file, or empty) and COMMAND (rabbitmqctl).

The mode `autoheal` is no alternative, because its minority nodes also accept messages without confirming
them. Polling a node from outside can take a minute during a partition, and a shorter `net_ticktime` would
drop a node that is merely busy.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import capabilities
import rabbitmq_api

# Seconds between checks.
INTERVAL = 10.0
# Consecutive checks that must find a partition. Starting and stopping nodes are briefly unreachable too.
REQUIRED_CHECKS = 3
API_TIMEOUT, COMMAND_TIMEOUT = 10, 60
# Seconds a node may need to stop and start again.
RESTART_TIMEOUT = 120.0

_REACHABLE = (
    "Running = [atom_to_list(N) || N <- nodes(), rpc:call(N, rabbit, is_running, []) == true],"
    " io:put_chars([[Name, 10] || Name <- Running])."
)
# Runs inside the node, because clients wait only 15 s for a confirm and a CLI call can take longer on a busy
# host. It acts after three consecutive checks of up to 2 s each, and exits with this service. Its state is
# kept in the node and resets when the node restarts. A drained node's listeners stay suspended.
_SERVE_WITH_A_MAJORITY = """
Listeners = fun() ->
    lists:append([rabbit_networking:ranch_refs_of_protocol(Name) || Name <- [amqp, 'amqp/ssl']])
end,
Serve = fun
    (true) ->
        rabbit_maintenance:is_being_drained_local_read(node())
            orelse [ranch:resume_listener(Listener) || Listener <- Listeners()],
        logger:warning("This node has a majority again, and takes clients");
    (false) ->
        [ranch:suspend_listener(Listener) || Listener <- Listeners()],
        Close = fun(Client) -> rabbit_networking:close_connection(Client, "the node has no majority") end,
        [spawn(fun() -> Close(Client) end) || Client <- rabbit_networking:local_connections()],
        logger:warning("This node has no majority: its clients are sent to the others")
end,
Watch = fun Poll(Wrong) ->
    timer:sleep(500),
    filelib:is_dir("/proc/SERVICE") orelse exit(normal),
    Members = rabbit_nodes:list_members(),
    Answers = [Node || {ok, Node} <- erpc:multicall(Members, erlang, node, [], 1500)],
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


def nodes_to_rejoin(own: str, nodes: list[dict[str, Any]]) -> set[str]:
    """If the node `own` is in a partition's minority, return the unreachable nodes; else an empty set."""
    seen = {node["name"] for node in nodes if node.get("running")}
    gone = {node["name"] for node in nodes} - seen
    if own not in seen:  # the node is stopping
        return set()
    # In an even split, the side with the first node name keeps running.
    smaller = len(seen) < len(gone) or (len(seen) == len(gone) and min(seen) > min(gone))
    return gone if smaller else set()


def query_api(environment: dict[str, str], path: str) -> Any:
    """Return the RabbitMQ management API's JSON response for `path`, or None if the request fails."""
    ca = Path(environment["CA"]).read_text(encoding="ascii") if environment["CA"] else ""
    api = rabbitmq_api.HttpApi(environment["URL"], environment["USER"], environment["PASSWORD"], ca)
    try:
        return api.request("GET", path, timeout=API_TIMEOUT)
    except rabbitmq_api.ERRORS:
        return None


def evaluate(command: str, expression: str) -> str:
    """Evaluate an Erlang expression on the node and return its output, or an empty string on failure."""
    try:
        done = subprocess.run(
            [command, "--quiet", "eval", expression],
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except subprocess.TimeoutExpired:
        return ""
    return done.stdout if done.returncode == 0 else ""


def in_khepri(node: dict[str, Any]) -> bool:
    """Return whether the node uses Khepri. RabbitMQ 4.2 has both stores, and stops an unused Mnesia."""
    versions = {application["name"]: application["version"] for application in node["applications"]}
    return capabilities.of(versions["rabbit"]).khepri or "mnesia" not in versions


def watch(environment: dict[str, str]) -> None:
    """Check the local RabbitMQ node every 10 seconds, forever, and handle network partitions."""
    command, checks, installed_at = environment["COMMAND"], 0, -math.inf
    while True:
        time.sleep(INTERVAL)
        own = query_api(environment, f"nodes/{environment['NODE']}?columns=applications,uptime") or {}
        if "uptime" not in own:  # the node is starting, stopping or paused
            checks = 0
            continue
        if in_khepri(own):
            # Install once per node start. Use the monotonic clock, because the wall clock can be set back.
            if installed_at < time.monotonic() - own["uptime"] / 1000 and evaluate(
                command, _SERVE_WITH_A_MAJORITY.replace("SERVICE", str(os.getpid()))
            ):
                installed_at = time.monotonic()
            continue
        gone = nodes_to_rejoin(
            environment["NODE"], query_api(environment, "nodes?columns=name,running") or []
        )
        checks = checks + 1 if gone else 0
        # If the other nodes are really down, a restart would not help.
        if checks < REQUIRED_CHECKS or not gone <= set(evaluate(command, _REACHABLE).split()):
            continue
        names = ", ".join(sorted(gone))
        sys.stderr.write(f"still partitioned from {names} after the network recovered; restarting the node\n")
        subprocess.run([command, "--quiet", "stop"], timeout=RESTART_TIMEOUT, check=False)
        checks = 0
        time.sleep(RESTART_TIMEOUT)


if __name__ == "__main__":
    watch(dict(os.environ))
