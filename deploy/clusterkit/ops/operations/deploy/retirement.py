"""What a host loses when it leaves a group: the group's services, passwords and keys, and copies of its data.

Data is deleted only on evidence that the cluster has it too. Otherwise it stays, and a remark says where.
The tasks' own files and the journal always stay.
"""

import shlex
import time
from dataclasses import dataclass, field
from typing import Final
lazy from collections.abc import Collection, Mapping, Sequence

from clusterkit.ops.remote import session
from clusterkit.ops.state.records import deployed
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster, Group

#: The sets of services that a host loses with each group of the app, in the order in which they stop.
SETS: Final[frozendict[Group, tuple[str, ...]]] = frozendict(
    {
        "schedulers": ("scheduler",),
        "workers": ("workers",),
        "monitors": ("flower", "proxy", "prometheus"),
    }
)
#: By group: each folder in the cluster's home, and its entry that holds data. All other entries are deleted.
_FOLDERS: Final[frozendict[Group, dict[str, str]]] = frozendict(
    {
        "schedulers": {"scheduler": "state"},
        "workers": {"worker": "state"},
        "monitors": {"flower": "state", "prometheus": "data", "alertmanager": "data"},
    }
)
#: By group: the paths in the cluster's home that hold no data. `hook` is left by an interrupted hook.
_DATALESS: Final[frozendict[Group, tuple[str, ...]]] = frozendict(
    {"workers": ("hook",), "monitors": ("proxy",)}
)
_STORE: Final = ("valkey", "bin/valkey-cli")
_HISTORY, _METRICS = "flower/state/history.db", "prometheus/data"
#: The tasks that were dropped on this monitor's pages. No other monitor has them.
_DROPPED: Final = "flower/state/dropped"
_METRICS_DAYS: Final = 30
#: Monitors that were deployed together begin to record within this many seconds.
_TOGETHER: Final = 60
_LAST_GAP: Final = "last-gap"
#: Prints the Unix time at which the last gap in the history `argv[1]` ended, or 0, after the label `argv[2]`.
#: A recorder that is five minutes behind is in a gap now.
_READ_LAST_GAP: Final = (
    "import sqlite3, sys, time; history = sqlite3.connect('file:' + sys.argv[1] + '?mode=ro', uri=True);"
    " query = 'SELECT (SELECT max(until) FROM gaps), until FROM progress';"
    " gap, recorded = history.execute(query).fetchone();"
    " print(sys.argv[2], int(time.time() if recorded < time.time() - 300 else gap or 0))"
)
DISABLE: Final = "cd /etc/systemd/system && sudo systemctl disable --now"


@dataclass
class Job:
    """The work on one host: the ``sets`` of services to remove, then shell ``commands``.

    ``remarks`` tell the operator what became of the host's data.
    """

    sets: list[str] = field(default_factory=list)
    commands: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)

    def delete(self, *paths: str) -> None:
        """Add commands that delete ``paths`` in the cluster's home. A mount point is only emptied."""
        for path in paths:
            folder = f"find {path}/ ! -type d -delete; rm -rf {path} 2>/dev/null || true"
            self.commands.append(f"if [ -d {path} ]; then {folder}; else rm -f {path}; fi")

    def empty(self, folder: str, kept: str) -> None:
        """Add a command that deletes all entries of ``folder`` except the one named ``kept``."""
        others = f"find {folder}/ -mindepth 1 -maxdepth 1 ! -name {kept} -exec rm -rf {{}} +"
        self.commands.append(f"[ ! -d {folder} ] || {others}")


def inspection(cluster: Cluster, host: str) -> Job:
    """Return a job that changes nothing, and prints the `facts` that `of_groups` needs."""
    births = f"stat --format='%n %W' {_HISTORY} {_METRICS} 2>/dev/null || true"
    broker = f"grep -qsF {shlex.quote(_node(cluster, host))} bin/rabbitmqctl && echo broker 1 || true"
    dropped = f"ls {_DROPPED} 2>/dev/null | grep -q . && echo {_DROPPED} 1 || true"
    gap = f"python3 -I -c {shlex.quote(_READ_LAST_GAP)} {_HISTORY} {_LAST_GAP} 2>/dev/null || true"
    return Job(commands=[births, gap, dropped, broker])


def facts(output: str) -> dict[str, int]:
    """Parse an `inspection`. The keys are what the host has: paths, `last-gap` and `broker`.

    The value of a recording's path is the Unix time of its creation, or 0 if that is unknown.
    """
    lines = (line.partition(" ") for line in output.splitlines())
    return {name: int(value) for name, _, value in lines if value.isdecimal()}


def of_groups(
    cluster: Cluster, host: str, groups: Collection[Group], known: Mapping[str, Mapping[str, int]]
) -> Job:
    """Return the job for ``host``, which has left ``groups``. ``known`` has the `facts` by host."""
    job = Job(sets=[name for group in SETS if group in groups for name in SETS[group]])
    for group in groups:
        job.delete(*_DATALESS.get(group, ()))
        for folder, data in _FOLDERS.get(group, {}).items():
            job.empty(folder, data)
    if job.sets and not any(host in cluster.group(group) for group in SETS):
        job.delete("releases")
    if "monitors" in groups:
        _delete_recordings(cluster, host, known, job)
    if "brokers" in groups and "broker" in known.get(host, {}):
        _delete_broker(cluster, host, job)
    return job


def _delete_recordings(cluster: Cluster, host: str, known: Mapping[str, Mapping[str, int]], job: Job) -> None:
    """Delete the history and the metrics of ``host`` if a remaining monitor has recorded the same period."""
    own, kept = known.get(host, {}), {}
    # A host that returns to the group may have older files, but has not recorded meanwhile.
    others = [name for name in _deployed(cluster, "monitors") if name in cluster.group("monitors")]

    def has_copy(path: str, days: int) -> bool:
        oldest = max(own[path] + _TOGETHER, time.time() - days * 86_400)
        return any(0 < _complete_since(known.get(other, {}), path) <= oldest for other in others)

    if _HISTORY in own and has_copy(_HISTORY, cluster.history_days):
        job.empty("flower/state", "dropped")
    elif _HISTORY in own:
        kept["the task history"] = "flower/state"
    if _METRICS in own and has_copy(_METRICS, _METRICS_DAYS):
        job.delete("prometheus", "alertmanager")
    elif _METRICS in own:
        kept["the metrics"] = _METRICS
    if _DROPPED in own:
        kept["the tasks that were dropped on its pages"] = _DROPPED
    job.remarks += [
        f"{host} keeps {title}, of which no other monitor is known to have a full copy. To delete that data,"
        f" on {host} run: {_removal(cluster, [path])}"
        for title, path in kept.items()
    ]


def _complete_since(known: Mapping[str, int], path: str) -> int:
    """Return the Unix time since which a monitor has recorded ``path`` without a gap, or 0 if unknown.

    Prometheus notes no gaps of its own, so those of the history count for the metrics too.
    """
    return max(known[path], known[_LAST_GAP]) if known.get(path) and _LAST_GAP in known else 0


def _delete_broker(cluster: Cluster, host: str, job: Job) -> None:
    """Delete the node of ``host`` if `broker remove` has taken it out of the cluster without reaching it."""
    try:
        members = [node.name for node in session.monitor(cluster).nodes()] if cluster.own_broker else []
    except ClusterkitError:
        members = []
    # Only a former peer's list counts: an unrelated cluster never had this node, nor its messages.
    peers = _deployed(cluster, "brokers")
    if any(_node(cluster, peer) in members for peer in peers) and _node(cluster, host) not in members:
        job.sets.append("rabbitmq")
        job.delete("rabbitmq")
        job.commands.append("rm -f bin/rabbitmq*")
        return
    remove = f" Unless you have done so, run {cluster.command('broker remove', host)}." if members else ""
    job.remarks.append(
        f"{host} has left brokers, but its node may have messages, so it keeps running and keeps its keys."
        f"{remove} To delete the node with its messages, on {host} run: {DISABLE}"
        f" clusterkit-rabbitmq*.service clusterkit-epmd.service && {_removal(cluster, ['rabbitmq'])}"
    )


def store_inspection() -> Job:
    """Return a job that prints the address of a host's result store, its role, and any master's address."""
    address, role = "sed -n 's/^bind //p' valkey/settings.conf", "timeout 10 bin/valkey-cli --raw role"
    return Job(commands=[f"{address} && {role} || true"])


def delete_store(cluster: Cluster, host: str, output: str, job: Job) -> None:
    """Extend the ``job`` of ``host``, which has left `results`. ``output`` is that of `store_inspection`.

    Only a replica is deleted, and only if its master and a majority of the stores stay, so that writes go on.
    A replica that has lost its master may have the last copy, and is kept.
    This must precede the deployment of the others, whose Sentinels cannot forget a server that runs.
    """
    former = _deployed(cluster, "results")
    current = {name: cluster.listen_address(name) for name in cluster.group("results")}
    staying = [current[name] for name in former if name in current]
    address, role, master, _, link, *_ = [*output.split(), *[""] * 5]
    if address in current.values():  # the same machine is in the inventory under another name
        return
    if role == "slave" and link == "connected" and master in staying and 2 * len(staying) > len(former):
        job.sets.append("valkey")
        job.delete(*_STORE)
        job.remarks.append(f"{host} has left results: its server was a replica, and was deleted")
    else:
        job.remarks.append(
            f"{host} has left results, but the cluster may depend on its server, which keeps running and has"
            f" its passwords. To stop it, on {host} run: {DISABLE} clusterkit-valkey*.service. If this"
            f" deployment has failed, repeat it. Then delete the data with: {_removal(cluster, _STORE)}"
        )


def _deployed(cluster: Cluster, group: Group) -> list[str]:
    return [name for name, machine in deployed.load(cluster).hosts.items() if group in machine.groups]


def _removal(cluster: Cluster, paths: Sequence[str]) -> str:
    return shlex.join(["sudo", "rm", "-r", *(f"{cluster.home}/{path}" for path in paths)])


def _node(cluster: Cluster, host: str) -> str:
    return f"rabbit-{cluster.name}@{cluster.internal_name(host)}"
