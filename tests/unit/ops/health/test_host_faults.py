"""What a host says about itself, and a cluster that recovers. `cluster/test_diagnoses.py` has real faults."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterkit.ops.health import services, start_errors
from clusterkit.ops.remote import logs
from clusterkit.runtime.monitor.broker_phase import Phase
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.broker_phases import Phases
from clusterkit.runtime.monitor.catalogue.healing import Boots
from clusterkit.runtime.monitor.catalogue.observations import Brokers, Services, ServiceStatus, Unreachable
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.catalogue.store_servers import Stores
from clusterkit.runtime.monitor.queues.statistics import Node
from clusterkit.runtime.monitor.store_election import Phase as StorePhase
from clusterkit.runtime.monitor.store_election import Sentinel, Store

HOSTS = ("h1", "h2", "h3")
SETUP = Setup(
    groups={"brokers": HOSTS, "results": HOSTS}, broker_hosts={f"rabbit@{host}": host for host in HOSTS}
)
KILL = (
    "1798999880.1 h1 kernel: oom-kill:constraint=CONSTRAINT_NONE,global_oom,"
    "task_memcg=/system.slice/clusterkit-rabbitmq.service,task=beam.smp,pid=812,uid=101\r\n"
    "1798999880.2 h1 kernel: Out of memory: Killed process 812 (beam.smp) "
    "total-vm:9kB, anon-rss:3072000kB, file\r\n"
)


def of_host(output, *others):
    return diagnose(
        Facts(SETUP, *services._of_systems({"h1": f"{output}now=1799000000\r\n"}, has_names=True), *others)
    )


def on_hosts(name, *states, uptime=1_000):
    return Services(
        tuple(ServiceStatus(host, name, state, 1, uptime) for host, state in zip(HOSTS, states, strict=True))
    )


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("inodes=0/1000 /var/log\r\n", ["inodes-exhausted"]),
        ("inodes=0/0 /opt\r\ninodes=500/1000 /tmp\r\n", []),
        ("names=lost\r\n", ["host-names-lost"]),
        ("UserspaceTimestamp=@1798999990\r\n", []),
    ],
)
def test_names_a_fault_of_the_operating_system(output, expected):
    assert [finding.id for finding in of_host(output, Services(()))] == expected


def test_names_the_service_that_the_kernel_has_killed():
    down, remark = of_host(KILL, on_hosts("rabbitmq", "backoff", "running", "running"))
    assert down.what.endswith("the kernel killed beam.smp of service rabbitmq at 3,000 MiB, 2m ago)")
    assert (remark.id, remark.severity) == ("kernel-killed", "remark")


def test_quotes_the_error_with_which_a_server_keeps_exiting(monkeypatch):
    lines = ["starting", "Failed to bind 198.18.0.2:26379: Address already in use; secret", "exiting"]
    monkeypatch.setattr(logs, "last_lines", lambda _, hosts, *__: dict.fromkeys(hosts, lines))
    for name, quote in (
        ("valkey", " (its log says: Failed to bind 198.18.0.2:26379: Address already in use)"),
        ("worker-cpu", ""),
    ):
        known = on_hosts(name, "running", "backoff", "running")
        (finding,) = diagnose(Facts(SETUP, known, start_errors.observe(SimpleNamespace(), known.all, None)))
        assert finding.what == f"service {name} on h2: backoff{quote}"


@pytest.mark.parametrize(
    ("name", "others", "command"),
    [
        ("rabbitmq", "running", "clusterkit host start h1"),
        ("worker-cpu", "running", "clusterkit host start h1"),
        ("valkey", "fatal", "clusterkit cluster restart valkey"),
        ("epmd", "fatal", "sudo systemctl start clusterkit-epmd"),
    ],
)
def test_a_stopped_service_needs_no_deployment(name, others, command):
    first, *_ = diagnose(Facts(SETUP, on_hosts(name, "stopped", others, others)))
    assert f"start the service with `{command}`" in first.fix


@pytest.mark.parametrize(
    ("age", "state", "expected"),
    [
        (30, "running", "hosts-booting"),
        (300, "running", "store-unreachable"),
        (30, "stopped", "store-unreachable"),
    ],
)
def test_a_boot_explains_symptoms_for_a_while_unless_a_service_is_stopped(age, state, expected):
    facts = (SETUP, Boots({"h1": age}), on_hosts("valkey", state, "running", "running"))
    assert diagnose(Facts(*facts, Unreachable({"results": "no answer"})))[0].id == expected


def test_a_boot_does_not_explain_a_stopped_service_of_another_host():
    setup = replace(SETUP, groups=SETUP.groups | {"workers": HOSTS})
    facts = Facts(setup, Boots({"h1": 30}), on_hosts("valkey", "running", "stopped", "running"))
    assert [finding.id for finding in diagnose(facts)] == ["service-down"]


def test_a_boot_is_no_problem_if_its_symptoms_have_another_cause():
    facts = (SETUP, Boots({"h1": 30}), on_hosts("rabbitmq", *["running"] * 3), Phases({"h1": Phase.PAUSED}))
    (finding,) = diagnose(Facts(*facts, Unreachable({"brokers": "no answer"})))
    assert finding.id == "broker-paused"


@pytest.mark.parametrize(("uptime", "expected"), [(5, "broker-booting"), (500, "broker-cut-off")])
def test_a_broker_that_has_just_started_is_not_cut_off(uptime, expected):
    nodes = Brokers(
        tuple(Node.from_api({"name": f"rabbit@{host}", "running": host != "h1"}) for host in HOSTS)
    )
    phases = Phases(dict.fromkeys(HOSTS, Phase.SERVING))
    (finding,) = diagnose(Facts(SETUP, nodes, phases, on_hosts("rabbitmq", *["running"] * 3, uptime=uptime)))
    assert finding.id == expected


def test_no_master_is_lost_if_all_stores_are_stopped():
    stores = {host: Store(host, StorePhase.SILENT) for host in HOSTS}
    sentinels = tuple(Sentinel(host, "h1", 1, is_master_down=True) for host in HOSTS)
    facts = Facts(SETUP, Stores(stores, sentinels), on_hosts("valkey", *["stopped"] * 3))
    assert {finding.id for finding in diagnose(facts)} == {"service-down"}


@pytest.mark.parametrize(
    ("replicas", "is_suspected", "expected"),
    [(2, True, "store-failing-over"), (2, False, "store-unreachable"), (1, True, "store-unreachable")],
)
def test_a_failover_needs_a_majority_and_a_suspicious_sentinel(replicas, is_suspected, expected):
    stores = {host: Store(host, StorePhase.SILENT) for host in HOSTS}
    stores |= {host: Store(host, StorePhase.SERVING, "h1", 100) for host in HOSTS[1 : 1 + replicas]}
    sentinels = tuple(
        Sentinel(host, "h1", 1, is_master_down=False, suspects_master=is_suspected) for host in HOSTS
    )
    (finding,) = diagnose(Facts(SETUP, Stores(stores, sentinels), Unreachable({"results": "no answer"})))
    assert finding.id == expected
