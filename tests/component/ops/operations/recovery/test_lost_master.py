"""After a power cut without the master, the replica with every confirmed write takes its place."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health import checks
from clusterkit.ops.operations.repair import store as repair
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import catalogue, sentinels
from clusterkit.runtime.monitor.store_election import Phase
from clusterkit.runtime.remedies import Manual, Repair
from tests.support.servers.resultstore import wait_until
from tests.support.servers.storehosts import NEVER, StoreHosts


@pytest.fixture
def stale_after():
    """The seconds for which h3 stays promotable without a link."""
    return NEVER


@pytest.fixture
def hosts(inventory, monkeypatch, stale_after):
    monkeypatch.setattr(checks, "services", lambda _: ())  # no service manager runs these servers
    hosts = StoreHosts(inventory)
    try:
        hosts.edit("h3", "watchdog.py", r"(?<=_STALE_AFTER = )[\d.]+", str(stale_after))
        hosts.boot(*hosts.names, down_after_ms=NEVER)
        hosts.settle(*hosts.names)
        hosts.confirm(3)
        yield hosts
    finally:
        hosts.cut(*hosts.names)


def leave_behind(hosts, behind):
    """Confirm writes that ``behind`` lacks, although it has the master's last mark."""
    hosts.run("h1", "ACL", "SETUSER", "replication", "clearselectors")  # stops the marks
    wait_until(
        "equal marks", lambda: len({state.position for state in hosts.servers.ask().by_host.values()}) == 1
    )
    hosts.suspend(behind)
    hosts.confirm(20)


def election_after_boot(hosts, *survivors):
    def reported():
        stores = hosts.servers.ask()
        has_reports = all(stores.by_host[host].is_saved is not None for host in survivors)
        return has_reports and stores.election and stores

    hosts.boot(*survivors)
    return wait_until("the replicas have reported", reported)


def first_finding(hosts, stores):
    return catalogue.diagnose(catalogue.Facts(setup_of(hosts.cluster), stores))[0]


@pytest.mark.parametrize(("behind", "ahead"), [("h2", "h3"), ("h3", "h2")])
def test_repair_promotes_the_replica_with_every_confirmed_write(hosts, behind, ahead):
    assert repair.plan(hosts.cluster) == []
    leave_behind(hosts, behind)
    hosts.cut(*hosts.names)
    stores = election_after_boot(hosts, "h2", "h3")
    assert (len(hosts.lost(behind)), hosts.lost(ahead)) == (20, [])
    finding = first_finding(hosts, stores)
    assert (finding.id, type(finding.remedy)) == ("store-master-lost", Repair)

    (step,) = wait_until("the diagnosis", lambda: repair.plan(hosts.cluster))
    assert (step.id, step.loss) == (finding.id, "")
    step.act()
    assert hosts.lost(hosts.settle("h2", "h3")) == []
    hosts.confirm(1)
    step.act()
    assert repair.plan(hosts.cluster) == []
    hosts.boot("h1", down_after_ms=NEVER)
    hosts.settle(*hosts.names)
    assert [hosts.lost(host) for host in hosts.names] == [[], [], []]


def test_the_hosts_replace_a_lost_master_by_themselves(hosts):
    leave_behind(hosts, "h2")
    hosts.cut(*hosts.names)
    hosts.boot("h2", "h3", master_wait=0)
    assert hosts.lost(hosts.settle("h2", "h3")) == []
    assert "127.0.0.3 replaces it" in (hosts.folder("h3") / "server.log").read_text()


@pytest.mark.parametrize("stale_after", [3])
def test_a_replica_with_a_dead_link_is_not_promoted_over_a_newer_one(hosts):
    def priority():
        replicas = hosts.run_sentinel("h3", "SENTINEL", "REPLICAS", "results")
        states = (dict(zip(words[::2], words[1::2], strict=True)) for words in replicas)
        return next(state["slave-priority"] for state in states if state["ip"] == "127.0.0.3")

    hosts.run_sentinel("h3", "SENTINEL", "DEBUG", "info-period", 200)
    hosts.run("h1", "ACL", "SETUSER", "replication", "-psync")
    hosts.run("h3", "CLIENT", "KILL", "TYPE", "master")
    hosts.confirm(20)
    wait_until(
        "h3 cannot be promoted", lambda: hosts.run("h3", "CONFIG", "GET", "replica-priority")[1] == "0"
    )
    wait_until("its Sentinel knows that", lambda: priority() == "0")
    assert len(hosts.lost("h3")) == 20

    # h2 restarts with every write, and so with priority 0.
    hosts.cut("h1", "h2")
    hosts.run_sentinel("h3", "SENTINEL", "SET", "results", "down-after-milliseconds", 2_000)
    hosts.boot("h2", master_wait=0)
    assert hosts.settle("h2", "h3") == "h2"
    assert hosts.lost("h3") == []


def test_a_former_master_with_unconfirmed_writes_does_not_win(hosts):
    hosts.run("h1", "ACL", "SETUSER", "replication", "-psync")
    hosts.run("h1", "CONFIG", "SET", "min-replicas-to-write", 0)
    hosts.run("h1", "CLIENT", "KILL", "TYPE", "replica")
    hosts.run("h1", "SET", "clusterkit:position", "0 1000000")  # as after a long time on its own
    hosts.cut(*hosts.names)
    hosts.boot("h2", "h3", master_wait=0)
    successor = hosts.settle("h2", "h3")
    hosts.confirm(20)
    hosts.cut("h2", "h3")

    (survivor,) = {"h2", "h3"} - {successor}
    hosts.boot("h1", survivor, master_wait=0)
    assert hosts.lost(hosts.settle("h1", survivor)) == []


def test_a_write_that_a_replica_confirmed_before_it_saved_its_data_needs_consent(hosts):
    hosts.suspend("h2")
    hosts.run("h3", "CONFIG", "SET", "rdb-key-save-delay", NEVER * 1_000, "repl-diskless-load", "swapdb")
    hosts.run("h3", "REPLICAOF", "NO", "ONE")  # its next synchronization is a full one
    hosts.run("h3", "REPLICAOF", "127.0.0.1", hosts.cluster.ports.results)
    hosts.confirm(20)
    hosts.cut(*hosts.names)
    stores = election_after_boot(hosts, "h2", "h3")
    assert [len(hosts.lost(host)) for host in ("h2", "h3")] == [20, 20]
    assert isinstance(first_finding(hosts, stores).remedy, Manual)

    for host in ("h2", "h3"):
        hosts.edit(host, "watchdog.json", str(NEVER), "0")
    for log in (hosts.folder(host) / "server.log" for host in ("h2", "h3")):
        wait_until("the host refuses", lambda log=log: "no replica is known to have" in log.read_text())
    (step,) = wait_until("the diagnosis", lambda: repair.plan(hosts.cluster))
    assert "127.0.0.3 had not saved a full synchronization" in step.loss
    step.act()
    assert len(hosts.lost(hosts.settle("h2", "h3"))) == 20


def test_a_master_that_is_alive_causes_no_action(hosts):
    hosts.cut("h2", "h3")
    for user in ("replication", "sentinel"):  # to the other hosts, as after a partition or a new password
        hosts.run("h1", "ACL", "SETUSER", user, "off")
    hosts.boot("h2", "h3", master_wait=0)

    def master_is_called_down():
        stores = hosts.servers.ask()
        is_down = sum(sentinel.is_master_down for sentinel in stores.sentinels) >= 2
        return is_down and all(stores.by_host[host].is_saved for host in ("h2", "h3")) and stores

    stores = wait_until("the Sentinels call the master down", master_is_called_down)
    assert [stores.by_host[host].priority for host in ("h2", "h3")] == [0, 0]
    assert repair.plan(hosts.cluster) == []
    silent = replace(stores.by_host["h1"], phase=Phase.SILENT, master=None, priority=None)
    assert replace(stores, by_host=stores.by_host | {"h1": silent}).election, "only its answer prevents it"


def test_the_exporter_finds_a_sentinel_that_cannot_fail_over_and_a_replica_that_cannot_be_promoted(hosts):
    cluster = hosts.cluster
    file = cluster_files.cluster_file(cluster, secrets.of(cluster), "flower")
    with store_client(replace(file, ca_file=hosts.file.ca_file), retry_for=0) as store:

        def problems():
            findings = catalogue.diagnose(catalogue.Facts(sentinels.observe(store)))
            return {(finding.id, finding.subject) for finding in findings}

        wait_until("no problem", lambda: not problems())
        hosts.run_sentinel("h2", "SENTINEL", "SET", "results", "quorum", 4)
        hosts.run("h3", "CONFIG", "SET", "replica-priority", 0)
        expected = {("sentinel-cannot-fail-over", "127.0.0.2"), ("store-replica-not-promotable", "127.0.0.3")}
        wait_until("both problems", lambda: problems() == expected)
