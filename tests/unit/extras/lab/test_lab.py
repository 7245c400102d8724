"""Lab layout, networks, inventories and containers, and setup of Docker and its images."""

from __future__ import annotations

import ipaddress
import json
import os
import stat
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner, Result

from clusterkit.extras.cli import lab as cli
from clusterkit.extras.lab import lab, machines, plan, ssh
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.build import images
from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.inventory.loader import load
from clusterkit.runtime.errors import BadInputError

NETWORK = ipaddress.IPv4Network("198.18.4.0/24")


def quiet(output: str) -> None:
    pass


def addresses(count: int) -> dict[str, str]:
    return {host: plan.address(NETWORK, host) for host in plan.host_names(count)}


# Layout


def test_single_host_is_in_every_group() -> None:
    assert set(map(tuple, plan.layout(1).values())) == {("h1",)}


def test_seven_hosts_have_three_brokers_three_workers_and_a_monitor() -> None:
    assert plan.layout(7) == {
        "brokers": ["h1", "h2", "h3"],
        "results": ["h1", "h2", "h3"],
        "workers": ["h4", "h5", "h6"],
        "schedulers": ["h4", "h7"],
        "monitors": ["h7"],
    }


def test_three_hosts_are_all_brokers_and_workers() -> None:
    assert plan.layout(3)["workers"] == plan.layout(3)["brokers"] == ["h1", "h2", "h3"]


@pytest.mark.parametrize("count", range(7, 12))
def test_hosts_after_the_seventh_are_workers(count: int) -> None:
    now, then = plan.layout(count), plan.layout(count + 1)
    assert then.pop("workers") == [*now.pop("workers"), f"h{count + 1}"]
    assert now == then


@pytest.mark.parametrize("count", range(2, 9))
def test_two_hosts_have_schedulers(count: int) -> None:
    assert len(plan.layout(count)["schedulers"]) == 2


# Network


def test_host_address_is_independent_of_lab_size() -> None:
    assert addresses(7)["h7"] == addresses(99)["h7"] == "198.18.4.17"


def test_subnet_is_stable_unless_taken() -> None:
    usual, after, *_ = free = plan.free_networks("lab", [])
    assert len(set(free)) == 256
    part = next(usual.subnets(new_prefix=25))
    others = [part, ipaddress.IPv4Network("172.17.0.0/16")]
    assert plan.free_networks("lab", others)[0] == after
    assert plan.free_networks("another", [])[0] != usual


def test_fails_when_all_subnets_are_routed() -> None:
    with pytest.raises(PreflightError, match=r"taken by 198\.18\.0\.0/15"):
        plan.free_networks("lab", [ipaddress.IPv4Network("198.18.0.0/15")])


def test_routed_networks_exclude_default_route() -> None:
    table = (
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        "eth0\t00000000\t010011AC\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
        "tun0\t0003 12C6\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n".replace(" ", "")
    )
    assert plan.routed_networks(table) == [ipaddress.IPv4Network("198.18.3.0/24")]


def test_nameservers_exclude_loopback() -> None:
    assert plan.nameservers("search x\nnameserver 192.0.2.53\nnameserver 127.0.0.53\n") == ["192.0.2.53"]
    assert plan.nameservers("nameserver 127.0.0.53\nnameserver ::1\nnameserver\n") == []


# Inventory


@pytest.fixture
def written(tmp_path: Path) -> Lab:
    """A lab in a scratch checkout, with its inventory for seven hosts."""
    made = Lab("lab", tmp_path)
    lab._write_inventory(made, addresses(7))
    return made


@pytest.mark.parametrize("count", range(1, 10))
def test_inventory_is_valid_for_every_size(tmp_path: Path, count: int) -> None:
    lab._write_inventory(Lab("lab", tmp_path), addresses(count))
    cluster = load("lab", tmp_path)
    assert not cluster.warnings
    assert {host: cluster.hosts[host].address for host in cluster.hosts} == addresses(count)
    assert {group: list(hosts) for group, hosts in cluster.members.items()} == plan.layout(count)


def test_inventory_references_key_and_known_hosts(written: Lab) -> None:
    variables = yaml.safe_load((written.inventory / "hosts.yml").read_text())["all"]["vars"]
    at = {"{{ inventory_dir }}": str(written.inventory)}
    key = variables["ansible_ssh_private_key_file"].replace(*at.popitem())
    assert Path(key).resolve() == written.key
    assert "StrictHostKeyChecking=yes" in variables["ansible_ssh_common_args"]
    assert "/.cluster/lab/lab/known_hosts" in variables["ansible_ssh_common_args"]


def test_git_ignores_the_inventory_of_a_lab(written: Lab) -> None:
    assert (written.inventory / ".gitignore").read_text() == "*\n"


def test_lab_up_keeps_edited_settings(written: Lab) -> None:
    settings = written.inventory / "group_vars" / "all.yml"
    settings.write_text(settings.read_text() + "log_level: DEBUG\n")
    lab._write_inventory(written, addresses(8))
    assert load("lab", written.root).log_level == "DEBUG"
    assert "h8" in load("lab", written.root).group("workers")


def test_lab_down_deletes_host_state(written: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lab, "_need_engine", lambda: None)
    monkeypatch.setattr(machines, "containers", lambda _: {})
    monkeypatch.setattr(machines, "subnet", lambda _: None)
    state = written.directory.parent
    state.mkdir(parents=True)
    for name in ("takeover.json", "drained.json", "notes.txt"):
        (state / name).touch()
    lab.down(written)
    assert [file.name for file in state.iterdir()] == ["notes.txt"]


def test_lab_down_keeps_user_files(written: Lab) -> None:
    notes = written.inventory / "notes.md"
    notes.touch()
    lab._remove_inventory(written)
    assert [*written.inventory.iterdir()] == [notes]


@pytest.mark.parametrize("work", [lambda own: lab.up(own, 1, None, None), lab.down])  # type: ignore[arg-type]
def test_never_overwrites_user_inventory(tmp_path: Path, work: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(images, "engine_problem", lambda: "")
    own = Lab("production", tmp_path)
    own.inventory.mkdir(parents=True)
    (own.inventory / "hosts.yml").write_text("all: {}\n")
    with pytest.raises(PreflightError, match="a cluster of your own"):
        work(own)
    assert (own.inventory / "hosts.yml").read_text() == "all: {}\n"


@pytest.mark.parametrize("name", ["", "Lab", "a_b", "-a", "a/b", "a" * 21])
def test_rejects_name_that_is_invalid_in_host_names(name: str) -> None:
    with pytest.raises(BadInputError, match="invalid lab name"):
        Lab(name, Path("/"))


# Containers


def described(host: str, checkout: Path, **state: str) -> dict[str, Any]:
    """Return the relevant part of `docker inspect` for a host of the lab `lab`."""
    return {
        "Name": f"/clusterkit-lab-{host}",
        "Config": {
            "Labels": {
                "clusterkit.lab": "lab",
                "clusterkit.host": host,
                "clusterkit.debian": "trixie",
                "clusterkit.checkout": str(checkout),
            }
        },
        "State": {"Status": "running", "StartedAt": "2026-01-01T00:00:00.123456789Z"} | state,
        "NetworkSettings": {"Networks": {"clusterkit-lab": {}}},
    }


@pytest.fixture
def fake_containers(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that sets the containers Docker reports."""

    def set_containers(*found: dict[str, Any]) -> None:
        answers = {"ps": " ".join("x" for _ in found), "inspect": json.dumps(found)}
        monkeypatch.setattr(machines, "docker", lambda command, *_: answers[command])

    return set_containers


def test_sorts_hosts_by_number(fake_containers: Any, tmp_path: Path) -> None:
    fake_containers(*(described(host, tmp_path) for host in ("h10", "h2", "h1")))
    assert list(machines.containers(Lab("lab", tmp_path))) == ["h1", "h2", "h10"]


def test_rejects_lab_of_another_checkout(fake_containers: Any, tmp_path: Path) -> None:
    fake_containers(described("h1", tmp_path))
    with pytest.raises(PreflightError, match=f"belongs to the checkout {tmp_path}"):
        machines.containers(Lab("lab", tmp_path / "mine"))


def test_accepts_lab_of_deleted_checkout(fake_containers: Any, tmp_path: Path) -> None:
    fake_containers(described("h1", tmp_path / "gone"))
    assert list(machines.containers(Lab("lab", tmp_path))) == ["h1"]


def test_host_without_network_is_disconnected(fake_containers: Any, tmp_path: Path) -> None:
    alone = described("h1", tmp_path)
    alone["NetworkSettings"]["Networks"] = {}
    fake_containers(alone)
    assert lab._state(machines.containers(Lab("lab", tmp_path))["h1"]) == "disconnected"


def test_only_new_hosts_get_another_release(fake_containers: Any, tmp_path: Path) -> None:
    fake_containers(described("h1", tmp_path))
    made = Lab("lab", tmp_path)
    existing = machines.containers(made)
    assert lab._release(made, existing, None, adds=True) == "trixie"
    assert lab._release(made, {}, "bookworm", adds=True) == "bookworm"
    assert lab._release(made, existing, "forky", adds=True) == "forky"
    with pytest.raises(PreflightError, match="run Debian trixie, not bookworm"):
        lab._release(made, existing, "bookworm", adds=False)


def test_fails_when_ssh_key_is_missing(fake_containers: Any, tmp_path: Path) -> None:
    fake_containers(described("h1", tmp_path))
    made = Lab("lab", tmp_path)
    with pytest.raises(PreflightError, match="is missing"):
        lab._check_key_exists(made, machines.containers(made))


def test_growing_from_six_to_seven_hosts_moves_the_monitor() -> None:
    assert plan.moved(6, 7) == ["h6"]
    assert plan.moved(7, 9) == plan.moved(9, 7) == []


@pytest.mark.parametrize("case", [(9, "h9", False), (9, "h8", True), (7, "h7", True), (2, "h2", True)])
def test_removed_host_stays_in_inventory_unless_it_is_the_last_worker(
    fake_containers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: tuple[int, str, bool]
) -> None:
    size, removed, stays = case
    monkeypatch.setattr(images, "engine_problem", lambda: "")
    monkeypatch.setattr(machines, "subnet", lambda _: NETWORK)
    gone: list[machines.Container] = []
    monkeypatch.setattr(machines, "remove", gone.extend)
    fake_containers(*(described(host, tmp_path) for host in plan.host_names(size)))
    made = Lab("lab", tmp_path)
    lab._write_inventory(made, addresses(size))
    assert lab.remove(made, removed) == stays
    assert [each.host for each in gone] == [removed]
    assert (removed in load("lab", tmp_path).hosts) == stays


def test_ssh_ignores_user_configuration(tmp_path: Path) -> None:
    command = " ".join(ssh.command(Lab("lab", tmp_path), "198.18.4.11"))
    assert command.startswith(f"ssh -F none -i {tmp_path}/.cluster/lab/lab/key ")
    assert f'UserKnownHostsFile="{tmp_path}/.cluster/lab/lab/known_hosts"' in command
    assert command.endswith("-l admin 198.18.4.11")


# Engine and images


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate root on a machine without systemd, and return the only directory on its PATH."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(images, "SYSTEMD", tmp_path / "no-systemd")
    return folder


def command(folder: Path, name: str, script: str) -> None:
    file = folder / name
    file.write_text(f"#!/bin/sh\nexport PATH=/usr/bin:/bin\ncd {folder}\n{script}\n")
    file.chmod(0o755)


def test_uses_running_engine(machine: Path, tmp_path: Path) -> None:
    command(machine, "docker", "echo 27.0")
    images.ensure_engine(tmp_path / "docker.log", quiet)
    assert not (tmp_path / "docker.log").exists()


def test_starts_stopped_engine(machine: Path, tmp_path: Path) -> None:
    command(machine, "docker", "[ -f up ] || { echo 'Cannot connect' >&2; exit 1; }")
    command(machine, "dockerd", "touch up")
    images.ensure_engine(tmp_path / "docker.log", quiet)
    assert images.engine_problem() == ""


def test_a_missing_engine_is_installed_and_started(machine: Path, tmp_path: Path) -> None:
    install = """
    case "$*" in
      *DPkg::Lock::Timeout=*install*docker.io) printf '#!/bin/sh\\n[ -f %s/up ]' $PWD >docker
        printf '#!/bin/sh\\n: >%s/up' $PWD >dockerd; chmod +x docker dockerd;;
    esac"""
    command(machine, "apt-get", install)
    output: list[str] = []
    images.ensure_engine(tmp_path / "docker.log", output.append)
    assert output == ["installing docker.io", "starting the Docker engine"]


def test_shows_log_of_engine_that_exits(machine: Path, tmp_path: Path) -> None:
    command(machine, "docker", "exit 1")
    command(machine, "dockerd", "echo 'no cgroups here'; exit 1")
    with pytest.raises(PreflightError, match="no cgroups here"):
        images.ensure_engine(tmp_path / "docker.log", quiet)


@pytest.mark.parametrize(
    ("problem", "advice"),
    [
        ("permission denied while trying to connect", "usermod -aG docker"),
        ("Cannot connect to the Docker daemon", "systemctl start docker"),
    ],
)
def test_error_suggests_fix_without_root(
    machine: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: str, advice: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    command(machine, "docker", f"echo '{problem}' >&2; exit 1")
    command(machine, "dockerd", "touch started")
    with pytest.raises(PreflightError, match=problem) as caught:
        images.ensure_engine(tmp_path / "docker.log", quiet)
    assert advice in caught.value.next_step
    assert not (machine / "started").exists()


def test_failed_installation_shows_apt_output(machine: Path) -> None:
    command(machine, "apt-get", "echo 'E: Could not get lock' >&2; exit 100")
    with pytest.raises(PreflightError, match="E: Could not get lock"):
        images.install("docker.io", report=quiet)


def test_a_base_image_without_a_registry_needs_root(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    command(machine, "docker", "echo 'no such host' >&2; exit 1")
    with pytest.raises(PreflightError, match="no such host"):
        images.ensure_base("trixie", quiet)


def test_a_base_image_without_a_registry_is_made_with_debootstrap(machine: Path) -> None:
    command(machine, "docker", 'if [ "$1" = import ]; then tar -t >packed; else exit 1; fi')
    making = 'mkdir -p "$3/etc/apt/apt.conf.d" "$3/dev"; touch "$3/etc/hosts" "$3/dev/null"'
    command(machine, "debootstrap", making)
    command(machine, "tar", 'exec /usr/bin/tar "$@"')
    assert images.ensure_base("bookworm", quiet) == "debian:bookworm-slim"
    packed = (machine / "packed").read_text().split()
    assert "./etc/hosts" in packed
    assert "./dev/null" not in packed


def test_image_tag_depends_on_files_modes_and_base(tmp_path: Path) -> None:
    file = tmp_path / "labinit"
    file.write_text("1")
    first = images._digest(tmp_path, "base")
    assert images._digest(tmp_path, "base") == first
    assert images._digest(tmp_path, "another base") != first
    file.chmod(file.stat().st_mode | stat.S_IXUSR)
    executable = images._digest(tmp_path, "base")
    file.write_text("2")
    assert len({first, executable, images._digest(tmp_path, "base")}) == 3


def test_docker_error_includes_stderr(machine: Path) -> None:
    command(machine, "docker", "echo 'no such container' >&2; exit 1")
    with pytest.raises(DeployError, match="docker rm failed: no such container"):
        images.docker("rm", "x")


def test_docker_command_times_out(machine: Path) -> None:
    command(machine, "docker", "exec sleep 60")
    with pytest.raises(DeployError, match=r"timed out after 0\.1 s"):
        images.docker("pull", deadline=0.1)


# Command line


def call(*arguments: str) -> Result:
    return CliRunner().invoke(cli.commands, arguments)


@pytest.mark.parametrize("name", ["up", "status", "ssh", "destroy"])
def test_every_lab_command_has_help_with_examples(name: str) -> None:
    assert f"\n    clusterkit lab {name}" in call(name, "--help").stdout


@pytest.mark.parametrize("arguments", [("up", "--hosts", "0"), ("up", "--debian", "sarge"), ("ssh",)])
def test_invalid_arguments_are_a_usage_error(arguments: tuple[str, ...]) -> None:
    assert call(*arguments).exit_code == 2


def test_lab_status_names_unhealthy_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    healthy = lab.HostStatus("h1", "198.18.4.11", ["brokers"], "trixie", "running", "running", 3_700.0)
    hosts = [healthy, replace(healthy, host="h2", state="paused", systemd="", uptime=42.0)]
    monkeypatch.setattr(lab, "status", lambda _: hosts)
    done = call("status")
    assert str(done.exception) == "1 of 2 hosts are unhealthy: h2 (paused)"
    first, second = (" ".join(line.split()) for line in done.stdout.splitlines()[1:3])
    assert first == "h1 198.18.4.11 trixie running running 1h 1m brokers"
    assert second == "h2 198.18.4.11 trixie paused - 42s brokers"


def test_lab_up_suggests_deleting_excess_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    done = lab.Up(addresses(8), ["h8"], [], excess=["h7", "h8"], moved=["h6"], seconds=2.34)
    monkeypatch.setattr(lab, "up", lambda *_: done)
    output = call("up", "--lab", "x").stdout
    assert "lab x: 8 host(s) reachable by SSH after 2.3 s (1 new)" in output
    assert "the hosts reach this machine at 198.18.4.1\n" in output
    assert output.index("clusterkit lab destroy --lab x --host h8") < output.index(
        "clusterkit lab destroy --lab x --host h7"
    )
    assert "changed groups: h6" in output
    assert json.loads(call("up", "--json").stdout)["added"] == ["h8"]
