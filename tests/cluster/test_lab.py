"""The `clusterkit lab` commands on real containers: creating, using, stopping, adding and removing hosts."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from clusterkit.extras.lab import lab, ssh
from clusterkit.extras.lab.lab import Lab
from clusterkit.ops.build import images
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT
from tests.support.lab.labcluster import LAB

ROOT = Path(__file__).resolve().parents[2]
NAME = f"{LAB}-blank"

pytestmark = [
    pytest.mark.skipif(
        not sys.platform.startswith("linux") or (bool(images.engine_problem()) and not os.environ.get("CI")),
        reason="needs a Docker engine on Linux",
    ),
    pytest.mark.alone,
]


@dataclass(frozen=True)
class Bench:
    """The lab under test, driven by `make`."""

    lab: Lab

    def make(self, target: str, *variables: str, code: int = 0) -> str:
        """Run `make TARGET`; return what it printed."""
        done = subprocess.run(
            [*MAKE, target, f"LAB={self.lab.name}", *variables],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def up(self, *variables: str) -> dict[str, Any]:
        return dict(json.loads(self.make("lab-up", "JSON=1", *variables)))

    def hosts(self, code: int = 0) -> dict[str, dict[str, Any]]:
        output = json.loads(self.make("lab-status", "JSON=1", code=code))
        return {host["host"]: host for host in output["hosts"]}

    def on(self, host: str, command: str) -> str:
        """Run a command on a host, as `clusterkit lab ssh` does; return what it printed."""
        login = ssh.command(self.lab, lab.address(self.lab, host))
        done = subprocess.run([*login, command], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def on_each(self, command: str) -> list[str]:
        return [self.on(host, command) for host in ("h1", "h2")]

    def docker(self, *arguments: str) -> str:
        return images.docker(*arguments).strip()


@pytest.fixture(scope="module")
def bench() -> Iterator[Bench]:
    """A lab of two blank hosts. Tests must leave both running."""
    made = Bench(Lab(NAME, ROOT))
    if not images.engine_problem():
        made.make("lab-destroy")
    made.up("HOSTS=2")
    yield made
    made.make("lab-destroy")


def test_each_host_boots_systemd_with_its_own_hostname(bench: Bench) -> None:
    hosts = bench.hosts()
    assert {host["systemd"] for host in hosts.values()} == {"running"}
    assert bench.on_each("cat /etc/hostname") == ["h1", "h2"] == list(hosts)
    assert bench.on_each("cat /proc/1/comm") == ["systemd", "systemd"]


def test_hosts_have_distinct_machine_ids_and_pinned_ssh_keys(bench: Bench) -> None:
    for identity in ("cat /etc/machine-id", "cat /etc/ssh/ssh_host_ed25519_key.pub"):
        assert len(set(bench.on_each(identity))) == 2
    pinned = bench.lab.known_hosts.read_text()
    assert all(key.split()[1] in pinned for key in bench.on_each("cat /etc/ssh/ssh_host_ed25519_key.pub"))


def test_lab_ssh_refuses_a_changed_host_key(bench: Bench) -> None:
    pinned = bench.lab.known_hosts.read_text()
    first, second = (line.split() for line in pinned.splitlines())
    bench.lab.known_hosts.write_text(f"{first[0]} {second[1]} {second[2]}\n")
    bench.make("lab-ssh", "HOST=h1", "COMMAND=true", code=2)
    bench.lab.known_hosts.write_text(pinned)
    bench.on("h1", "true")


@pytest.fixture
def plain_inventory(bench: Bench, tmp_path: Path) -> Path:
    """An inventory for h1 without the lab's strict SSH options; its known_hosts is beside it, and empty.

    The SSH configuration turns host key checking off, as many people have it for other purposes.
    """
    inventory = tmp_path / f"{NAME}-keys"
    shutil.copytree(bench.lab.inventory, inventory)
    (tmp_path / "known_hosts").touch()
    (tmp_path / "config").write_text(f"StrictHostKeyChecking no\nUserKnownHostsFile {tmp_path}/known_hosts\n")
    variables = {
        "ansible_host": lab.address(bench.lab, "h1"),
        "ansible_user": ssh.ADMIN,
        "ansible_ssh_private_key_file": str(bench.lab.key),
        # No connection sharing: each command has to verify the key itself.
        "ansible_ssh_args": f"-F {tmp_path}/config",
    }
    groups = {
        name: {"hosts": {"h1": None}} for name in ("brokers", "results", "workers", "schedulers", "monitors")
    }
    (inventory / "hosts.yml").write_text(
        json.dumps({"all": {"hosts": {"h1": variables}, "children": groups}})
    )
    return inventory


def preflight(inventory: Path) -> subprocess.CompletedProcess[str]:
    """Run `clusterkit cluster preflight` from a shell that turns Ansible's host key checking off."""
    try:
        return subprocess.run(
            [Path(sys.executable).parent / "clusterkit", "cluster", "preflight", "--cluster", inventory],
            cwd=ROOT,
            env={**ENVIRONMENT, "ANSIBLE_HOST_KEY_CHECKING": "False"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
    finally:
        shutil.rmtree(ROOT / ".cluster" / inventory.name, ignore_errors=True)


def logins(bench: Bench) -> int:
    """Return how many SSH logins h1 has accepted."""
    container = bench.lab.container("h1")
    return bench.docker("exec", container, "sh", "-c", "journalctl --sync; journalctl -q").count(
        "Accepted publickey"
    )


def test_commands_refuse_an_unknown_host_until_its_key_is_accepted(
    bench: Bench, plain_inventory: Path
) -> None:
    address, before = lab.address(bench.lab, "h1"), logins(bench)
    refused = preflight(plain_inventory)
    assert logins(bench) == before, refused.stdout
    assert refused.returncode == 5
    assert f"SSH host key of {address} is not known" in refused.stdout
    assert f"`ssh {address}`" in refused.stdout
    shutil.copy(bench.lab.known_hosts, plain_inventory.parent / "known_hosts")
    accepted = preflight(plain_inventory)
    assert accepted.returncode == 0, accepted.stdout
    assert logins(bench) > before


def test_commands_refuse_a_changed_host_key(bench: Bench, plain_inventory: Path) -> None:
    first, second = (line.split() for line in bench.lab.known_hosts.read_text().splitlines())
    known_hosts = plain_inventory.parent / "known_hosts"
    known_hosts.write_text(f"{first[0]} {second[1]} {second[2]}\n")
    before = logins(bench)
    refused = preflight(plain_inventory)
    assert logins(bench) == before, refused.stdout
    assert f"SSH host key of {first[0]} has changed" in refused.stdout
    assert f"ssh-keygen -f {known_hosts} -R {first[0]}" in refused.stdout


def test_preflight_names_the_cause_for_every_host(bench: Bench, plain_inventory: Path) -> None:
    shutil.copy(bench.lab.known_hosts, plain_inventory.parent / "known_hosts")
    inventory = json.loads((plain_inventory / "hosts.yml").read_text())
    first = inventory["all"]["hosts"]["h1"]
    second = first | {"ansible_host": lab.address(bench.lab, "h2")}
    inventory["all"]["children"]["workers"]["hosts"] |= {
        "tty": second,
        "unknown": second
        | {"cluster_address": "192.0.2.2", "ansible_ssh_common_args": "-o HostKeyAlias=new"},
        "hidden": second | {"cluster_address": "192.0.2.3", "ansible_ssh_common_args": "-J 127.0.0.1:1"},
    }
    first["cluster_address"] = "192.0.2.1"
    (plain_inventory / "hosts.yml").write_text(json.dumps(inventory))
    shell = ("exec", bench.lab.container("h2"), "sh", "-c")
    bench.docker(*shell, "echo Defaults requiretty >/etc/sudoers.d/tty")
    try:
        refused = preflight(plain_inventory)
    finally:
        bench.docker(*shell, "rm /etc/sudoers.d/tty")
    assert "h1: the address 192.0.2.1" in refused.stdout
    assert "tty: sudo has `requiretty`" in refused.stdout
    assert "unknown: the SSH host key of new is not known" in refused.stdout
    assert re.search(r"hidden: the bastion .* 127.0.0.1 port 1: Connection refused", refused.stdout)
    assert refused.returncode == 4


def test_commands_do_not_reuse_connections_of_other_ansible_projects(
    bench: Bench, plain_inventory: Path, tmp_path: Path
) -> None:
    hosts = plain_inventory / "hosts.yml"
    hosts.write_text(hosts.read_text().replace("ansible_ssh_args", "ansible_ssh_common_args"))
    (tmp_path / "ansible.cfg").touch()
    # Ansible's defaults keep this connection open for a minute.
    subprocess.run(
        [Path(sys.executable).parent / "ansible", "-i", hosts, "h1", "-m", "raw", "-a", "true"],
        env={**ENVIRONMENT, "ANSIBLE_CONFIG": str(tmp_path / "ansible.cfg")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=True,
    )
    (tmp_path / "known_hosts").write_text("")
    assert "is not known" in preflight(plain_inventory).stdout


def test_lab_ssh_preserves_quotes_and_fails_if_the_command_fails(bench: Bench) -> None:
    output = bench.make("lab-ssh", "HOST=h2", """COMMAND=echo "it's $(hostname)" | tr a-z A-Z""")
    assert output == "IT'S H2\n"
    bench.make("lab-ssh", "HOST=h2", "COMMAND=exit 3", code=2)
    bench.make("lab-ssh", "HOST=h9", code=2)


def test_hosts_have_no_servers_preinstalled(bench: Bench) -> None:
    packages = "rabbitmq-server valkey-server redis-server python3-pip nginx"
    assert bench.on("h1", f"dpkg-query --show {packages} 2>/dev/null || echo none") == "none"
    assert bench.on("h1", "ls -A /opt /usr/local/lib/python3*/dist-packages 2>/dev/null | grep -v :") == ""


def test_ansible_connects_with_the_inventory_and_becomes_root(bench: Bench) -> None:
    output = subprocess.run(
        [
            Path(sys.executable).parent / "ansible",
            *("--inventory", bench.lab.inventory, "all", "--become", "--module-name", "command"),
            *("--args", "id --user --name"),
        ],
        env={**os.environ, "ANSIBLE_CONFIG": str(ROOT / "ansible" / "ansible.cfg")},
        cwd="/",
        capture_output=True,
        text=True,
        check=False,
    )
    assert output.returncode == 0, output.stdout + output.stderr
    assert output.stdout.count("root") == 2


def test_hosts_reach_each_other_by_address_but_not_by_name(bench: Bench) -> None:
    other = bench.hosts()["h2"]["address"]
    assert bench.on("h1", f"exec 3<>/dev/tcp/{other}/22 && head -c 3 <&3") == "SSH"
    assert bench.on("h1", "getent hosts h2 || echo unknown") == "unknown"


def test_second_run_changes_nothing(bench: Bench) -> None:
    # List only this lab's containers: other tests start and stop theirs concurrently.
    listing = ("ps", "--quiet", "--no-trunc", "--filter", f"label=clusterkit.lab={bench.lab.name}")
    before = bench.docker(*listing)
    assert len(before.split()) == 2
    written = (bench.lab.inventory / "hosts.yml").read_text()
    again = bench.up()
    assert (again["added"], again["started"], list(again["addresses"])) == ([], [], ["h1", "h2"])
    assert bench.docker(*listing) == before
    assert (bench.lab.inventory / "hosts.yml").read_text() == written


@pytest.mark.parametrize(
    ("fault", "state"), [("stop", "exited"), ("kill", "exited"), ("pause", "paused"), ("off", "disconnected")]
)
def test_reports_a_failed_host_and_restarts_it_with_its_files(bench: Bench, fault: str, state: str) -> None:
    bench.on("h2", f"echo '192.0.2.7 {fault}.test' | sudo tee --append /etc/hosts")
    container = bench.lab.container("h2")
    if fault == "off":
        bench.docker("network", "disconnect", bench.lab.network, container)
    else:
        bench.docker(fault, container)
    assert bench.hosts(code=2)["h2"]["state"] == state
    assert bench.up()["started"] == ["h2"]
    assert bench.on("h2", f"getent hosts {fault}.test").startswith("192.0.2.7")


def test_adds_and_removes_a_host_without_restarting_the_others(bench: Bench) -> None:
    before = bench.hosts()
    grown = bench.up("HOSTS=3")
    assert grown["added"] == ["h3"]
    assert bench.on("h3", "hostname") == "h3"
    assert bench.up("HOSTS=2")["excess"] == ["h3"]
    bench.make("lab-destroy", "HOST=h3")
    assert list(bench.up("HOSTS=2")["addresses"]) == ["h1", "h2"]
    after = bench.hosts()
    assert list(after) == ["h1", "h2"]
    assert all(after[host]["uptime"] > before[host]["uptime"] for host in before)


@pytest.mark.parametrize("host", ["h1", "h2"])
def test_a_removed_host_is_replaced_by_a_blank_one_at_its_address(bench: Bench, host: str) -> None:
    bench.on(host, "touch mine")
    address = bench.hosts()[host]["address"]
    bench.make("lab-destroy", f"HOST={host}")
    assert bench.hosts(code=2)[host]["state"] == "missing"
    assert bench.up()["added"] == [host]
    assert bench.hosts()[host]["address"] == address
    assert bench.on(host, "ls") == ""


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_git_ignores_the_lab_files(bench: Bench) -> None:
    paths = [bench.lab.inventory / "hosts.yml", bench.lab.inventory / "group_vars/all.yml", bench.lab.key]
    ignored = subprocess.run(["git", "check-ignore", *paths], cwd=ROOT, capture_output=True, check=False)
    assert len(ignored.stdout.splitlines()) == 3


@pytest.mark.parametrize(
    ("debian", "version"), [("trixie", 13), pytest.param("bookworm", 12, marks=pytest.mark.long)]
)
def test_a_second_lab_has_other_addresses_and_leaves_nothing_behind(
    bench: Bench, debian: str, version: int
) -> None:
    second = Bench(Lab(f"{NAME}-2", ROOT))
    up = second.up("HOSTS=1", f"DEBIAN={debian}")
    assert second.on("h1", "cat /etc/debian_version").startswith(f"{version}.")
    assert up["addresses"]["h1"].rpartition(".")[0] != bench.hosts()["h1"]["address"].rpartition(".")[0]
    assert (second.lab.key.stat().st_mode, second.lab.directory.stat().st_mode) == (0o100600, 0o40700)
    second.make("lab-destroy")
    label = f"label=clusterkit.lab={second.lab.name}"
    assert second.docker("ps", "--all", "--quiet", "--filter", label) == ""
    assert second.docker("network", "ls", "--quiet", "--filter", label) == ""
    assert not second.lab.inventory.exists()
    assert not second.lab.directory.parent.exists()
    assert len(bench.hosts()) == 2
