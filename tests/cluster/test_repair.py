"""A lost host and a full disk end without a loss, and faults that only look like them cause no action."""

# ruff: noqa: T201 - pytest shows the output of a failed test

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial

import pytest

from clusterkit.extras.drills.host_actions import Hosts
from clusterkit.ops.config import addresses
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.monitor.broker_phase import RUNTIME_DIRECTORY
from tests.support.harness import eventually
from tests.support.lab import repairs
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster
from tests.support.lab.powercut import Ledger

CTL = "/opt/clusterkit/bin/rabbitmqctl --quiet"
FILLER = "/var/tmp/filler"  # noqa: S108 - on a lab's host
NEARLY_FILL = f"fallocate --length $(($(df --output=avail /var | tail -1) - 50000))K {FILLER}"
NOTHING: dict[str, list[str]] = {"repaired": [], "remaining": []}
#: Either may be listed first, and one command repairs both.
CAUSES = ("brokers-waiting", "store-master-lost")


def master_of(cluster: LabCluster) -> str:
    return session.store_master(addresses.resolved(cluster.model))


def phase_record(cluster: LabCluster, host: str) -> str:
    return cluster.on(host, f"cat /run/{RUNTIME_DIRECTORY}/phase", code=None).strip()


def checks(cluster: LabCluster, host: str, count: int) -> set[str]:
    """Wait for ``count`` more checks of a healer, and return the phases that it has found."""
    records = {phase_record(cluster, host)}

    def is_done() -> bool:
        records.add(phase_record(cluster, host))
        return len(records) > count

    eventually(is_done, what="the healer has checked the broker", every=2)
    return {record.partition(" ")[2] for record in records}


@contextlib.contextmanager
def no_healer_acts(cluster: LabCluster) -> Iterator[None]:
    def actions() -> list[str]:
        logs = "\n".join(repairs.log_of(cluster, host, "rabbitmq-heal") for host in cluster.model.hosts)
        return [line for line in logs.splitlines() if "booting without" in line or "database has" in line]

    before = actions()
    with repairs.explaining(cluster):
        yield
        cluster.healthy()
        assert actions() == before


@pytest.mark.gate
@pytest.mark.last  # the queues' leaders move, which the next `up` would report as a change
def test_one_repair_ends_a_power_cut_that_the_master_does_not_return_from(cluster: LabCluster) -> None:
    """The first of the surviving replicas lacks the last writes."""
    cluster.healthy()
    master = master_of(cluster)

    def hold_back_a_replica(ledger: Ledger) -> None:
        cluster.on(min(set(cluster.model.hosts) - {master}), "systemctl kill clusterkit-valkey --signal STOP")
        results = len(ledger.read)
        eventually(lambda: len(ledger.read) > results + 3, what="the other replica confirms writes")

    def recover(survivors: list[str]) -> None:
        assert "repaired  the brokers" in repairs.follow_status(cluster, survivors, *CAUSES)

    repairs.lose_host(cluster, master, recover, before=hold_back_a_replica)


@pytest.mark.long
def test_the_brokers_boot_without_a_lost_host_by_themselves(cluster: LabCluster) -> None:
    def wait(survivors: list[str]) -> None:
        def logs() -> str:
            return "\n".join(repairs.log_of(cluster, host, "rabbitmq-heal") for host in survivors)

        eventually(lambda: "phase: serving" in logs(), what="a broker serves", every=2)
        assert logs().count("booting without") == 1

    repairs.lose_host(cluster, max(set(cluster.model.hosts) - {master_of(cluster)}), wait)


@pytest.mark.long
def test_a_host_recovers_from_a_full_disk_without_a_command(cluster: LabCluster) -> None:
    host, ledger = "h2", Ledger(cluster)
    fill = f"{NEARLY_FILL}; cat /dev/zero >{FILLER}.rest; sync; cat /dev/zero >>{FILLER}.rest; true"
    # Mnesia notices a full disk only when it writes, as during a deployment.
    write = (
        '[rabbit_runtime_parameters:set_global(filler, <<Number:80000>>, <<"test">>)'
        " || Number <- lists:seq(1, 150)]."
    )

    def has_stopped() -> bool:
        cluster.on("h1", f"timeout 20 {CTL} eval '{write}'", code=None)
        return not phase_record(cluster, host).endswith("serving")

    with repairs.explaining(cluster):
        with ledger.sending():
            with cluster.changed(host, fill, f"rm {FILLER} {FILLER}.rest"):
                eventually(has_stopped, what="the broker fails", every=2)
                phase = phase_record(cluster, host).partition(" ")[2]
                print(*cluster.status()["problems"], sep="\n")
                cluster.on("h1", f"{CTL} clear_global_parameter filler")
            results = len(ledger.read)
            cluster.healthy()
            eventually(lambda: len(ledger.read) > results + 1, what="tasks run again")
        ledger.check()
    MEASUREMENTS.append(f"full disk ({phase}): kept all {len(ledger.expected)} tasks and workflows")


@pytest.mark.long
def test_a_host_restarts_and_rebuilds_a_queue_member_after_a_full_disk(cluster: LabCluster) -> None:
    """A full disk stops a member only sometimes, so this one is nearly full, and the test stops a member."""
    stop = f"ra:stop_server(quorum_queues, {{'{cluster.model.name}_cpu', node()}})."
    with repairs.explaining(cluster):
        with cluster.changed("h3", NEARLY_FILL, f"rm {FILLER}"):
            cluster.on("h3", f'{CTL} eval "{stop}"')
            checks(cluster, "h3", 2)
        log = partial(repairs.log_of, cluster, "h3", "rabbitmq-heal")
        eventually(lambda: "has stopped queue members" in log(), what="the healer acts", every=2)
        cluster.healthy()
        cluster.on("h3", f'{CTL} eval "{stop}"')  # like a member whose log is damaged
        eventually(lambda: "queue cpu is still down" in log(), what="the healer rebuilds it", every=2)
        cluster.healthy()
        assert "has failed" not in log()


@pytest.mark.long
def test_no_workflow_fails_on_a_broker_whose_database_has_stopped(cluster: LabCluster) -> None:
    ledger = Ledger(cluster)
    with repairs.explaining(cluster):
        with ledger.sending():
            for host in cluster.model.hosts:  # so that every client is hit
                cluster.on(host, f"{CTL} eval 'mnesia:stop().'")
                eventually(lambda: phase_record(cluster, host).endswith("database stopped"), what="noticed")  # noqa: B023
                cluster.healthy()
        ledger.check()


@pytest.mark.long
def test_broker_restart_accepts_a_broker_whose_database_has_stopped(cluster: LabCluster) -> None:
    with repairs.explaining(cluster):
        cluster.on("h3", f"{CTL} eval 'mnesia:stop().'")
        eventually(lambda: phase_record(cluster, "h3").endswith("database stopped"), what="it is noticed")
        with cluster.frozen("h3", "rabbitmq-heal"):
            assert repairs.first_finding(cluster, "broker-database-stopped")["subject"] == "h3"
            cluster.make("broker-restart", "HOST=h3")
        cluster.healthy()


@pytest.mark.long
def test_a_partition_causes_no_repair(cluster: LabCluster) -> None:
    scripts, model = Hosts(cluster.model), addresses.resolved(cluster.model)
    host = max(set(model.hosts) - {master_of(cluster)})
    others = [model.listen_address(other) for other in model.hosts if other != host]
    with no_healer_acts(cluster), cluster.changed(host, scripts.cut_off(others), scripts.join_again()):
        eventually(lambda: phase_record(cluster, host).endswith("paused"), what="the broker pauses", every=2)
        print(*cluster.status()["problems"], sep="\n")
        outcome = repairs.repair(cluster, code=7)
        assert (outcome["repaired"], outcome["remaining"][0]) == ([], "broker-paused")


@pytest.mark.long
def test_a_slow_boot_causes_no_repair(cluster: LabCluster) -> None:
    with no_healer_acts(cluster):
        for signal in ("STOP", "KILL"):  # no broker sees another one end
            for host in cluster.model.hosts:
                cluster.on(host, f"systemctl kill clusterkit-rabbitmq --signal {signal}")
        with cluster.changed(
            "h3", "systemctl stop clusterkit-rabbitmq", "systemctl start clusterkit-rabbitmq"
        ):
            repairs.first_finding(cluster, "brokers-waiting")
            assert repairs.repair(cluster, code=7) == {"repaired": [], "remaining": ["brokers-waiting"]}


@pytest.mark.long
def test_a_rotated_password_causes_no_repair(cluster: LabCluster) -> None:
    login, before = Servers(cluster.model, secrets.of(cluster.model)).api("monitor"), cluster.broker_pids()
    change = f"{CTL} change_password -- {login.user}"
    cluster.healthy()
    assert repairs.repair(cluster) == NOTHING
    with no_healer_acts(cluster), cluster.changed("h1", f"{change} other", f"{change} {login.password}"):
        assert checks(cluster, "h1", 4) == {"serving"}
        assert repairs.repair(cluster, code=7) == NOTHING
    assert cluster.broker_pids() == before
