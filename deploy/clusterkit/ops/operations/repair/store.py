"""Repairs of the result store: promote a replica in place of a lost master, and set damaged files aside."""

import re
import time
from functools import partial
from typing import Final
lazy from collections.abc import Callable

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.config.roles import valkey
from clusterkit.ops.health import checks
from clusterkit.ops.health.stores import StoreServers, find_damage
from clusterkit.ops.operations.repair.step import Step
from clusterkit.ops.remote import playbook, session
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose
from clusterkit.runtime.monitor.catalogue.store_servers import (
    DAMAGE_GUIDE,
    Recovery,
    StoreDamage,
    Stores,
    store_damaged,
    store_master_lost,
)
from clusterkit.runtime.monitor.store_election import PROMOTABLE, Election, Phase, RefusedError, newest
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds to wait for a server that is not loading data. Sentinel tries a failover every 30 s, and a stall or
#: a split vote postpones it by as much again.
_WAIT: Final = 180.0
_INTERVAL: Final = 1.0
#: Damage that `valkey-check-aof` can cut off, in the words of the server's log.
_CUTTABLE: Final = re.compile(r"(?:Bad file format|Unexpected end of file) .* (\w[\w.-]*\.incr\.aof)")
#: The time in the name of the folder for damaged files. `repair.run` recognises a step that it has tried by
#: its text, which includes that name, so the time must not change while the command runs.
_STARTED: Final = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
_DATA: Final = "results, revokes, pauses, jobs and changes to the schedule"


def plan(cluster: Cluster) -> list[Step]:
    """Return the step for a lost master, or else one for each store with damaged files."""
    if not cluster.own_store:
        return []
    servers = StoreServers(cluster)
    stores = servers.ask()
    election = stores.election
    # A promotion comes first, because a damaged store can then copy the new master.
    damage = StoreDamage({}) if election and election.winner else _damage(cluster, stores)
    steps = []
    for finding in diagnose(Facts(setup_of(cluster), stores, damage), (store_master_lost, store_damaged)):
        if finding.entry is store_damaged:
            if finding.host in _recovered_first(stores, damage):
                steps.append(_recovery(cluster, servers, stores, damage, finding))
        elif finding.entry is store_master_lost and election:
            steps.append(_promotion(cluster, servers, stores, election, finding))
        else:
            steps.append(Step(finding, finding.fix))
    return [step for step in steps if step.act] or steps


def _recovered_first(stores: Stores, damage: StoreDamage) -> list[str]:
    """Return the damaged hosts to recover now. Without a master, that is one host, which the others copy."""
    hosts = list(damage.by_host)
    if damage.recovery(stores) is not Recovery.FROM_OWN_FILES:
        return hosts
    latest = newest(stores.sentinels)  # the last master has the most data
    return [max(hosts, key=lambda host: bool(latest and stores.host_of(latest.master) == host))]


def may_lose_data(step: Step) -> bool:
    """Return whether ``step`` may cost the result store confirmed data."""
    return bool(step.loss) and step.id in {store_damaged.id, store_master_lost.id}


def _damage(cluster: Cluster, stores: Stores) -> StoreDamage:
    if all(store.phase == Phase.SERVING for store in stores.by_host.values()):
        return StoreDamage({})
    return find_damage(cluster, stores, checks.services(cluster))


def _promotion(
    cluster: Cluster, servers: StoreServers, stores: Stores, election: Election, finding: Finding
) -> Step:
    if not election.winner:
        return Step(finding, f"no replica can be promoted yet: {election.doubt}")
    winner, master = stores.host_of(election.winner), stores.host_of(election.master)
    act = partial(_promote, cluster, servers, election)
    result = "the result store has a master again"
    if not election.doubt:
        action = f"promote the replica on {winner}, which has every confirmed write"
        return Step(finding, action, act, result=result)
    loss = (
        f"the {_DATA} that {winner} lacks. No replica is known to have all of them ({election.doubt})."
        f" If the store on {master} can return, starting it loses nothing"
    )
    action = f"promote the replica on {winner}, the furthest that is known"
    return Step(finding, action, act, loss, result)


def _promote(cluster: Cluster, servers: StoreServers, election: Election) -> None:
    stores = servers.ask()
    if stores.election == election:
        winner = stores.host_of(election.winner)
        try:
            servers.execute(winner, cluster.ports.results, "CONFIG", "SET", "replica-priority", PROMOTABLE)
        except (RefusedError, OSError) as error:
            raise _failure(cluster, f"cannot promote the replica on {winner}: {error}") from error
    elif stores.election:
        raise _changed(cluster)
    _wait(cluster, servers, "the result store has no master that accepts writes", _accepts_writes)


def _accepts_writes(stores: Stores) -> bool:
    if not stores.master:
        return False
    master = stores.by_host[stores.master].address
    # A replica gets its priority once it has saved the master's data.
    replicas = sum(
        bool(store.master == master and store.is_linked and store.priority)
        for store in stores.by_host.values()
    )
    serving = sum(store.phase != Phase.SILENT for store in stores.by_host.values())
    # If too few stores run, a repair of the damaged ones follows.
    return replicas >= min(len(stores.by_host) // 2, serving - 1)


def _recovery(
    cluster: Cluster, servers: StoreServers, stores: Stores, damage: StoreDamage, finding: Finding
) -> Step:
    host = finding.host
    line, recovery = damage.by_host[host], damage.recovery(stores)
    if recovery is Recovery.NOT_YET:
        reason = (
            "its files stay until another host is the master, because an empty master erases its replicas"
        )
        return Step(finding, f"{reason} ({DAMAGE_GUIDE})")
    cuttable = _CUTTABLE.fullmatch(line) if recovery is Recovery.FROM_OWN_FILES else None
    cut = cuttable[1] if cuttable else ""
    kept = f"{cluster.home}/valkey/appendonlydir.damaged-{_STARTED}{cut and '-'}{cut}"
    variables = {"store_host": host, "store_kept": kept, "store_cut": cut}
    act = partial(_recover, cluster, servers, (line, recovery), variables)
    action = f"keep the damaged files in {kept} on {host}, and start the store"
    result = f"the result store on {host} serves again"
    if recovery is Recovery.FROM_MASTER:
        return Step(finding, f"{action} with a copy of the master's data", act, result=result)
    if cuttable:
        action = f"{action} with the data before the damage"
        loss = f"the {_DATA} after the damage, and up to 256 KiB before it if only a checksum shows it"
    else:
        action, loss = f"{action} without data. Then run `{cluster.command('up')}`", f"all {_DATA}"
    if silent := [other for other in stores.by_host if other not in damage.by_host]:
        loss += f". The store on {' and '.join(silent)} may have them, and loses them if it returns later"
    return Step(finding, action, act, f"{loss}. Queued tasks are not affected", result)


def _recover(
    cluster: Cluster, servers: StoreServers, shown: tuple[str, Recovery], variables: dict[str, str]
) -> None:
    host = variables["store_host"]
    # Someone may have replaced the files. Only the end of a load shows whether they are still damaged.
    stores = _wait(cluster, servers, "", lambda now: now.by_host[host].phase != Phase.LOADING)
    if stores.by_host[host].phase == Phase.SERVING:
        return
    damage = _damage(cluster, stores)
    if (damage.by_host.get(host), damage.recovery(stores)) != shown:
        raise _changed(cluster)
    programs = {"store_programs": list(valkey.programs(cluster))}
    playbook.run(cluster, "store_set_aside", {**session.base_variables(cluster), **variables, **programs})

    def has_started(now: Stores) -> bool:
        store = now.by_host[host]
        return bool(store.priority) if shown[1] is Recovery.FROM_MASTER else store.phase == Phase.SERVING

    _wait(cluster, servers, f"the result store on {host} has not recovered", has_started)


def _wait(cluster: Cluster, servers: StoreServers, fault: str, is_done: Callable[[Stores], bool]) -> Stores:
    """Ask the stores until ``is_done``, and return the answer. The time for loading data does not count."""
    left = _WAIT
    while left > 0:
        started = time.monotonic()
        stores = servers.ask()
        if is_done(stores):
            return stores
        time.sleep(_INTERVAL)
        if not any(store.phase == Phase.LOADING for store in stores.by_host.values()):
            left -= time.monotonic() - started
    raise _failure(cluster, f"{fault} after {_WAIT:.0f} s")


def _failure(cluster: Cluster, message: str) -> ClusterUnhealthyError:
    return ClusterUnhealthyError(message, next_step=cluster.command("logs", "--service", "valkey"))


def _changed(cluster: Cluster) -> ClusterUnhealthyError:
    message = "the result store has changed since the diagnosis, so it was left as it is"
    return ClusterUnhealthyError(message, next_step=cluster.command("repair"))
