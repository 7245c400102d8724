"""What a RabbitMQ node says about itself, and which node may boot a cluster that waits for a lost one.

The management API is down or refuses logins in exactly the phases that matter, so these are expressions for
`rabbitmqctl eval`. The healer and the Ansible modules get this file through symbolic links, so it imports
only the standard library.

After all nodes have stopped at once, Mnesia waits for every member, because any of them may have the newest
users, queues and policies. Messages are not in Mnesia: each confirmed one is on a majority of the disks. So a
waiting majority may load the copy of a node that none of the others has outlived. Mnesia and RabbitMQ
overwrite their own records of that while they boot, so the healer keeps one in `LAST_PEERS`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

#: A file in the node's directory: a Unix time, then the majority with which the node has run since.
LAST_PEERS: Final = "last-peers"
#: The healer's directory in /run, which a full disk does not affect. Its file `phase` has one line:
#: "phase=UNIX_TIME PHASE".
RUNTIME_DIRECTORY: Final = "clusterkit-rabbitmq-heal"
#: Seconds that a missing broker gets to boot, before the others start without it.
PATIENCE: Final = 120


class Phase(StrEnum):
    """The state of a node."""

    BOOTING = "booting"
    WAITING = "waiting for peers"
    PAUSED = "paused"
    """It is in a minority, and takes no clients."""
    DATABASE_STOPPED = "database stopped"
    """It runs without its users and queue definitions, as after a full disk, until it is restarted."""
    SERVING = "serving"
    UNKNOWN = "unknown"


#: Prints the lines that `Report.parse` reads. Each call has a timeout, because a sick node may hang in it.
QUERY: Final = """
Ask = fun(Module, Function, Arguments) -> rpc:call(node(), Module, Function, Arguments, 3000) end,
List = fun(Items) when is_list(Items) -> Items; (_) -> [] end,
Source = Ask(mnesia, table_info, [rabbit_durable_queue, where_to_read]),
Mnesia = is_atom(Source),
{Members, Connected} = case Mnesia of
    true -> {List(Ask(mnesia, system_info, [db_nodes])), List(Ask(mnesia, system_info, [running_db_nodes]))};
    false -> All = List(Ask(rabbit_nodes, list_members, [])), {All, All -- (All -- [node() | nodes()])}
end,
Flag = fun(Name, Default) -> application:get_env(rabbit, Name, Default) end,
Phase = case {rabbit_boot_state:get(), is_pid(whereis(rabbit_outside_app_process))} of
    {ready, _} ->
        Users = Ask(rabbit_auth_backend_internal, list_users, []),
        case {Users, Flag(clusterkit_refuses, false), Flag(clusterkit_serves, true)} of
            {_, true, _} -> "database stopped";
            {_, _, false} -> "paused";
            {[_ | _], _, _} -> "serving";
            {{badrpc, timeout}, _, _} -> "unknown";
            _ -> "database stopped"
        end;
    {State, true} when State == stopping; State == stopped -> "paused";
    {State, _} when State == stopping; State == stopped -> "unknown";
    _ when Source == nowhere, length(Connected) < length(Members) -> "waiting for peers";
    _ when not Mnesia, length(Members) > 0, 2 * length(Connected) =< length(Members) -> "waiting for peers";
    _ -> "booting"
end,
Free = Ask(rabbit_disk_monitor, get_disk_free, []),
Full = is_integer(Free) andalso Free =< Ask(rabbit_disk_monitor, get_disk_free_limit, []),
Peers = case prim_file:read_file(filename:join(os:getenv("HOME"), "LAST_PEERS")) of
    {ok, Text} -> Text;
    _ -> ""
end,
Names = fun(Nodes) -> lists:join(" ", lists:map(fun erlang:atom_to_list/1, Nodes)) end,
io:format("node=~s~nphase=~s~nmnesia=~s~nfull=~s~nuptime=~b~nmembers=~s~nconnected=~s~npeers=~s~n", [
    node(), Phase, Mnesia, Full, element(1, statistics(wall_clock)) div 1000,
    Names(Members), Names(Connected), Peers]).
""".replace("LAST_PEERS", LAST_PEERS)
#: What `rabbitmqctl force_boot` causes. That command leaves a marker, which could force a later boot too.
FORCE_LOAD: Final = "rabbit_table:force_load()."
#: Stops the node, which the service manager then starts. A node without its database may hang as it stops.
RESTART: Final = "timer:apply_after(45000, erlang, halt, [1]), init:stop()."


@dataclass(frozen=True)
class Report:
    """A node's answer to `QUERY`. The default stands for a node that did not answer."""

    node: str = ""
    phase: Phase = Phase.UNKNOWN
    mnesia: bool = False
    """Whether the node runs Mnesia. Khepri needs only a majority to boot."""
    disk_is_full: bool = False
    """Whether the node has measured less free space than its `disk_free_limit`."""
    uptime: int = 0
    members: frozenset[str] = frozenset()
    connected: frozenset[str] = frozenset()
    """The members to which the node's database is connected, and the node itself."""
    last_peers: frozenset[str] = frozenset()
    since: int = 0
    """The content of `LAST_PEERS`; empty and 0 if it is unknown."""

    @classmethod
    def parse(cls, output: str) -> Self:
        """Return the report in the ``output`` of `QUERY`, or an unknown one if that is incomplete."""
        values = dict(line.partition("=")[::2] for line in output.splitlines())
        try:
            since, *peers = values["peers"].split() or ["0"]
            return cls(
                values["node"],
                Phase(values["phase"]),
                values["mnesia"] == "true",
                values["full"] == "true",
                int(values["uptime"]),
                frozenset(values["members"].split()),
                frozenset(values["connected"].split()),
                frozenset(peers),
                int(since),
            )
        except (KeyError, ValueError):
            return cls()


def waiting_majority(reports: Mapping[str, Report]) -> list[str]:
    """Return the keys of the ``reports`` of a connected majority that waits for Mnesia's tables, or [].

    A minority must never be forced: it would take clients, and confirm nothing.
    """
    for report in reports.values():
        group = {name: peer for name, peer in reports.items() if peer.node in report.connected}
        if len(group) == len(report.connected) > len(report.members) / 2 and all(
            peer.phase is Phase.WAITING and peer.mnesia and peer.connected == report.connected
            for peer in group.values()
        ):
            return sorted(group)
    return []


def last_survivor(reports: Mapping[str, Report]) -> str:
    """Return the key of the node that no other node of ``reports`` has outlived, or "" if that is unknown.

    Of several such nodes, every caller gets the same one.
    """
    for name, report in sorted(reports.items(), key=lambda item: item[1].node):
        if all(report.node in peer.last_peers for peer in reports.values()):
            return name
    return ""
