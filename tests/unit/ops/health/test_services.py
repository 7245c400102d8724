"""Parsing of the hosts' service, clock and disk information."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health import services, unit_states
from clusterkit.ops.health.models import NO_ANSWER, ServiceStatus
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.remote.outcomes import Failure, Outcome, Task
from clusterkit.ops.remote.timings import TaskRun
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.hosts import Suspended
from clusterkit.runtime.monitor.catalogue.observations import Services

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]
#: Output of a Debian 13 host over ssh with a terminal allocated.
OUTPUT = """\
clusterkit-worker-cpu.b.service:X-ClusterkitSet=workers
clusterkit-worker-cpu.b.service:X-ClusterkitSlot=active
clusterkit-worker-cpu.service:X-ClusterkitSet=workers
clusterkit-worker-cpu.service:X-ClusterkitSlot=retired
clusterkit-worker-io.service:X-ClusterkitSet=workers
clusterkit-worker-io.service:X-ClusterkitSlot=retired
clusterkit-rabbitmq.service:X-ClusterkitSet=rabbitmq
MainPID=85
Id=clusterkit-worker-cpu.b.service
ActiveState=active
SubState=running
ActiveEnterTimestamp=@1797971602

MainPID=61
Id=clusterkit-worker-cpu.service
ActiveState=deactivating
SubState=stop-sigterm
ActiveEnterTimestamp=@1797971002

MainPID=0
Id=clusterkit-worker-io.service
ActiveState=inactive
SubState=dead
ActiveEnterTimestamp=@1797971002

MainPID=0
Id=clusterkit-rabbitmq.service
ActiveState=activating
SubState=auto-restart
ActiveEnterTimestamp=
now=1797971752
""".replace("\n", "\r\n")


def test_sorts_units_by_set_and_hides_replaced_ones_that_exited() -> None:
    assert services.of_units("h1", OUTPUT) == (
        ServiceStatus("h1", "rabbitmq", "backoff", 0, 0),
        ServiceStatus("h1", "worker-cpu.b", "running", 85, 150),
        ServiceStatus("h1", "worker-cpu", "retiring", 61, 0),
    )


def test_reports_missing_services_unreachable_hosts_and_clock_offsets(
    inventory: Inventory,
) -> None:
    cluster = inventory.load()
    first, second, *_ = cluster.hosts
    task_name = Task.QUERY_UNITS
    ran = [TaskRun("Status", task_name, first, 1797971600.5, 1797971601.5, "1")]
    outcome = Outcome(
        {task_name: {first: {"stdout": "now=1797971752\r\n"}}}, [Failure(task_name, second, {})], ran
    )
    found = services.of_systemd(cluster, outcome)
    assert [(service.host, service.name, service.state) for service in found.services] == [
        *((first, name, "missing") for name in ("rabbitmq", "valkey", "scheduler", "flower")),
        (second, "host", "unreachable"),
    ]
    assert str(diagnose(Facts(setup_of(cluster), Services(found.services[2:3])))[0]) == (
        "service scheduler on h1: missing: clusterkit up --cluster test"
    )
    assert found.clocks == {first: 150}


@pytest.mark.parametrize("brokers", [("h1",), ("h1", "h2", "h3")])
def test_a_reinstalled_broker_must_first_leave_the_others(
    inventory: Inventory, brokers: tuple[str, ...]
) -> None:
    setup = replace(setup_of(inventory.load()), groups={"brokers": brokers})
    found = diagnose(Facts(setup, Services((ServiceStatus("h1", "rabbitmq", "missing", 0, 0),))))
    assert ("`clusterkit broker remove h1 --cluster test`" in str(found[0])) is (len(brokers) > 1)


def test_reports_the_edited_files_of_running_services_only(inventory: Inventory) -> None:
    records = "".join(
        f"/run/clusterkit/{name}.edited:{line}\r\n"
        for name in ("worker-cpu", "worker-cpu.b", "rabbitmq")
        for line in ("/opt/a b/cluster.json: FAILED", "/etc/a.env: FAILED open or read")
    )
    outcome = Outcome({Task.QUERY_UNITS: {"h1": {"stdout": records + OUTPUT}}})
    found = services.of_systemd(inventory.load(), outcome)
    assert found.edited == {("h1", "worker-cpu.b"): ["/opt/a b/cluster.json", "/etc/a.env"]}


def test_truncated_reply_counts_as_a_timeout(inventory: Inventory) -> None:
    cluster = inventory.load()
    cut = {host: {"stdout": OUTPUT[:at]} for host, at in zip(cluster.hosts, (700, -3), strict=True)}
    found = services.of_systemd(cluster, Outcome({Task.QUERY_UNITS: cut}))
    assert [service.state for service in found.services] == ["no answer in time"] * 2


@pytest.mark.parametrize(
    ("result", "state"),
    [
        (
            {"msg": "Task failed: Timed out after 5 second(s).", "timedout": {"period": 5}},
            "no answer in time",
        ),
        ({"msg": "Connection timed out during banner exchange", "unreachable": True}, "no answer in time"),
        (
            {"msg": "ssh: connect to host h1 port 22: Connection timed out", "unreachable": True},
            "unreachable",
        ),
    ],
)
def test_a_timeout_is_distinguished_from_a_failed_connection(
    inventory: Inventory, result: dict[str, object], state: str
) -> None:
    outcome = Outcome(failures=[Failure(Task.QUERY_UNITS, "h1", result)])
    assert services.of_systemd(inventory.load(), outcome).services[0].state == state


def test_only_a_filesystem_that_is_nearly_full_and_has_little_space_counts_as_full(
    inventory: Inventory,
) -> None:
    df = (
        "Filesystem     1024-blocks      Used Available Capacity Mounted on\r\n"
        "/dev/sda1         20000000  19000000         0     100% /\r\n"
        "/dev/sdb1       2000000000 1990000000 10000000     100% /var/log\r\n"
        "tmpfs                65536         0     65536       0% /tmp\r\n"
    )
    found = services.of_systemd(
        inventory.load(), Outcome({Task.QUERY_UNITS: {"h1": {"stdout": df + OUTPUT}}})
    )
    assert found.full_disks == {("h1", "/"): 0}


def test_status_command_is_one_line_because_the_login_shell_may_be_csh() -> None:
    (play,) = yaml.safe_load((ROOT / "ansible" / "playbooks" / "status.yml").read_text())
    (task,) = play["tasks"]
    command = task["ansible.builtin.raw"]
    assert "\n" not in command
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("now=")


def test_finds_a_suspended_process(inventory: Inventory) -> None:
    (play,) = yaml.safe_load((ROOT / "ansible" / "playbooks" / "status.yml").read_text())
    (command,) = (part for part in play["tasks"][0]["ansible.builtin.raw"].split(";") if "/proc/" in part)
    with subprocess.Popen(["sleep", "60"]) as process:
        try:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            listed = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False).stdout
        finally:
            process.kill()
    outcome = Outcome({Task.QUERY_UNITS: {"h1": {"stdout": listed.replace("\n", "\r\n") + OUTPUT}}})
    hosts = services.of_systemd(inventory.load(), outcome)
    suspended = Facts(*hosts.observed)[Suspended].all
    assert ("h1", process.pid) in suspended
    assert ("h1", os.getpid()) not in suspended
    assert set(services.of_units("h1", OUTPUT)) <= set(hosts.services)


def test_services_are_stopped_without_supervisord_and_unknown_if_it_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = load("local", ROOT).model_copy(update={"home": tmp_path})
    assert services.of_supervisor(cluster).services == ()
    place = tmp_path / "supervisor"
    (place / "sets").mkdir(parents=True)
    (place / "supervisord.conf").write_text("[supervisorctl]\nserverurl = unix://supervisor.sock\n")
    monkeypatch.chdir(place)  # the path of a socket has at most 107 bytes
    (place / "sets" / "flower.conf").write_text("[program:flower]\ncommand = flower\n")
    (found,) = services.of_supervisor(cluster).services
    assert (found.name, found.state) == ("flower", "stopped")
    monkeypatch.setattr(services, "TIMEOUT", 0.05)
    with socket.socket(socket.AF_UNIX) as hanging:
        hanging.bind("supervisor.sock")
        hanging.listen()
        (found,) = services.of_supervisor(cluster).services
    assert found.state in NO_ANSWER


def test_ansible_modules_share_the_unit_state_names() -> None:
    link = ROOT / "ansible" / "plugins" / "module_utils" / "clusterkit_unitstates.py"
    assert link.samefile(unit_states.__file__)
