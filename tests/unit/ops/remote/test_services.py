"""What is made of what hosts say of their services."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from clusterkit.ops.inventory.loader import load
from clusterkit.ops.remote import problems, services, unit_states
from clusterkit.ops.remote.models import ServiceStatus
from clusterkit.ops.remote.playbook import Failure, Outcome, Task
from clusterkit.ops.remote.timings import Ran

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]
#: What a host with Debian 13 said over ssh, which had given it a terminal.
SAID = """\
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


def test_units_are_told_by_set_and_what_was_replaced_only_while_it_ends() -> None:
    assert services.of_units("h1", SAID) == (
        ServiceStatus("h1", "rabbitmq", "backoff", 0, 0),
        ServiceStatus("h1", "worker-cpu.b", "running", 85, 150),
        ServiceStatus("h1", "worker-cpu", "retiring", 61, 0),
    )


def test_a_host_without_its_services_or_without_an_answer_is_told_of_and_a_clock_that_is_wrong(
    inventory: Inventory,
) -> None:
    cluster = inventory.load()
    first, second, *_ = cluster.hosts
    asked = Task.ASK_FOR_UNITS
    ran = [Ran("Status", asked, first, 1797971600.5, 1797971601.5, "1")]
    outcome = Outcome({asked: {first: {"stdout": "now=1797971752\r\n"}}}, [Failure(asked, second, {})], ran)
    found = services.of_systemd(cluster, outcome)
    assert [(one.host, one.name, one.state) for one in found.services] == [
        *((first, name, "missing") for name in ("rabbitmq", "valkey", "scheduler", "flower")),
        (second, "host", "unreachable"),
    ]
    assert str(problems.of_services(cluster, found.services[2:3])[0]) == (
        "service scheduler on h1: missing: make cluster-up CLUSTER=test"
    )
    assert found.clocks == {first: 150}


def test_a_collector_that_takes_no_logs_is_told_of_with_the_hosts_that_say_so(inventory: Inventory) -> None:
    said = (
        "/opt/clusterkit/logs/state/trouble:takes no logs, which wait on the host: HTTP Error 404\r\n" + SAID
    )
    cluster = inventory.load()
    answers = Outcome({Task.ASK_FOR_UNITS: {host: {"stdout": said} for host in cluster.hosts}})
    assert services.of_systemd(cluster, answers).unsent == {}, "the inventory has no collector any more"
    cluster = cluster.model_copy(update={"logs": "https://logs.example.org"})
    found = services.of_systemd(cluster, answers)
    assert [service.name for service in found.services if service.state == "running"] == ["worker-cpu.b"] * 2
    (problem,) = problems.of_logs(cluster, found.unsent)
    assert problem.what == (
        "h1, h2: the collector https://logs.example.org takes no logs, which wait on the host: HTTP Error 404"
    )
    assert "make cluster-logs CLUSTER=test SERVICE=logs" in problem.next_step


def test_an_answer_that_was_cut_off_is_none(inventory: Inventory) -> None:
    cluster = inventory.load()
    cut = {host: {"stdout": SAID[:at]} for host, at in zip(cluster.hosts, (700, -3), strict=True)}
    found = services.of_systemd(cluster, Outcome({Task.ASK_FOR_UNITS: cut}))
    assert [one.state for one in found.services] == ["no answer in time"] * 2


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
    outcome = Outcome(failures=[Failure(Task.ASK_FOR_UNITS, "h1", result)])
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
        inventory.load(), Outcome({Task.ASK_FOR_UNITS: {"h1": {"stdout": df + SAID}}})
    )
    assert found.full_disks == {("h1", "/"): 0}


def test_hosts_are_asked_in_one_line_as_a_login_shell_may_be_csh() -> None:
    (play,) = yaml.safe_load((ROOT / "ansible" / "playbooks" / "status.yml").read_text())
    (task,) = play["tasks"]
    command = task["ansible.builtin.raw"]
    assert "\n" not in command
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("now=")


def test_without_a_supervisor_nothing_runs_of_what_is_installed(tmp_path: Path) -> None:
    cluster = load("local", ROOT).model_copy(update={"home": tmp_path})
    assert services.of_supervisor(cluster).services == ()
    place = tmp_path / "supervisor"
    (place / "sets").mkdir(parents=True)
    (place / "supervisord.conf").write_text(f"[supervisorctl]\nserverurl = unix://{place}/supervisor.sock\n")
    (place / "sets" / "flower.conf").write_text("[program:flower]\ncommand = flower\n")
    (found,) = services.of_supervisor(cluster).services
    assert (found.name, found.state) == ("flower", "stopped")


def test_ansible_modules_have_the_same_words() -> None:
    link = ROOT / "ansible" / "plugins" / "module_utils" / "clusterkit_unitstates.py"
    assert link.samefile(unit_states.__file__)
