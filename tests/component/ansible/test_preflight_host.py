"""Tests for the `preflight_host` module and its action plugin."""

from __future__ import annotations

import ast
import importlib
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.ops.config import broker_packages
from tests.support.servers.ports import free_ports

preflight_host = importlib.import_module("preflight_host")
paths = importlib.import_module("ansible.module_utils.clusterkit_preflight_paths")

ANSIBLE = Path(__file__).parents[3] / "ansible"

Call = Callable[..., dict[str, Any]]
Preflight = Callable[..., dict[str, Any]]

_LISTEN = """
import socket, sys, time
server = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET)
server.bind((sys.argv[1], int(sys.argv[2])))
server.listen()
print(server.getsockname()[1], flush=True)
time.sleep(1000)
"""


class Listener:
    """A process that listens on a free port."""

    def __init__(self, address: str = "127.0.0.1", home: Path | None = None) -> None:
        environment = {"PATH": os.environ["PATH"], **({"CLUSTERKIT_HOME": str(home)} if home else {})}
        command = [sys.executable, "-c", _LISTEN, address, "0"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
        assert self.process.stdout is not None
        self.port = int(self.process.stdout.readline())

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def listen() -> Iterator[Callable[..., Listener]]:
    """Return a function that makes a listening process."""
    made: list[Listener] = []

    def make(*arguments: Any, **more: Any) -> Listener:
        made.append(Listener(*arguments, **more))
        return made[-1]

    yield make
    for listener in made:
        listener.end()


@pytest.fixture
def preflight(call: Call, home: Path) -> Preflight:
    """Return a function that runs the preflight checks on this host for the cluster in `home`."""

    def run(**arguments: Any) -> dict[str, Any]:
        defaults = {"disk_free_mb": 1, "memory_free_mb": 1, "processes_free": 1, "python_version": "3.11"}
        return call("preflight_host", **{"home": str(home), **defaults, **arguments})

    return run


def port(number: int, name: str = "amqp", address: str = "127.0.0.1") -> dict[str, Any]:
    return {"port": number, "address": address, "service": f"the {name} service", "variable": f"ports.{name}"}


def test_passes_on_suitable_host(preflight: Preflight) -> None:
    result = preflight(
        ports=[port(free_ports(1)[0])], packages=[{"names": ["dash"], "provides": ["/nowhere", "/bin/sh"]}]
    )
    assert result["failed"] is False
    assert (result["problems"], result["running"], result["packages"]) == ([], False, [])
    assert result["programs"] == {"dash": "/bin/sh"}


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "::"])  # noqa: S104 - the address under test
def test_reports_port_in_use_with_its_process_and_variable(
    preflight: Preflight, listen: Callable[..., Listener], address: str
) -> None:
    other = listen(address)
    result = preflight(ports=[port(other.port)], variables_file="group_vars/all.yml")
    assert result["failed"] is True
    (problem,) = result["problems"]
    assert f"port {other.port} on 127.0.0.1, for the amqp service, is taken by process" in problem["what"]
    assert f"{other.process.pid} ({sys.executable}" in problem["what"]
    assert problem["variable"] == "ports.amqp"
    assert problem["next"] == "stop that process, or set `ports.amqp` in group_vars/all.yml to a free port"


def test_accepts_port_used_by_this_cluster(
    preflight: Preflight, listen: Callable[..., Listener], home: Path
) -> None:
    (home / "supervisor").mkdir(parents=True)
    mine = listen(home=home)
    (home / "supervisor" / "supervisord.pid").write_text(f"{mine.process.pid}\n")
    result = preflight(ports=[port(mine.port)])
    assert result["failed"] is False
    assert result["running"] is True


def test_reports_ports_of_another_cluster_as_one_problem(
    preflight: Preflight, listen: Callable[..., Listener], tmp_path: Path
) -> None:
    own, two = listen(home=tmp_path / "other"), listen(home=tmp_path / "other")
    (problem,) = preflight(ports=[port(own.port), port(two.port, "results")])["problems"]
    assert problem["what"].startswith(f"these ports are taken by the cluster in {tmp_path / 'other'}: ")
    assert problem["next"] == "set `port_base` to another value, or stop that cluster"


def test_reports_port_assigned_to_two_services(preflight: Preflight) -> None:
    number = free_ports(1)[0]
    (problem,) = preflight(ports=[port(number), port(number, "flower")])["problems"]
    assert (
        f"port {number} on 127.0.0.1 is assigned to both `ports.amqp` and `ports.flower`" in problem["what"]
    )


def test_reports_address_that_does_not_belong_to_the_host(preflight: Preflight) -> None:
    (problem,) = preflight(ports=[port(free_ports(1)[0], address="192.0.2.1")])["problems"]
    assert "the address 192.0.2.1" in problem["what"]
    assert problem["variable"] == "bind_address"


def test_reports_orphaned_processes_with_stop_command(
    preflight: Preflight, listen: Callable[..., Listener], home: Path
) -> None:
    left = listen(home=home)
    (problem,) = preflight(ports=[port(left.port)], stop_command="stop it")["problems"]
    assert "the cluster's supervisor is dead, but its processes are still running" in problem["what"]
    assert str(left.process.pid) in problem["what"]
    assert problem["next"] == "run `stop it` to stop them"


def test_systemd_services_are_not_leftovers(
    preflight: Preflight, listen: Callable[..., Listener], home: Path
) -> None:
    mine = listen(home=home)
    result = preflight(ports=[port(mine.port)], service_backend="systemd")
    assert result["running"]
    assert "still run" not in str(result["problems"])


@pytest.mark.skipif(Path("/run/systemd/system").is_dir(), reason="this machine runs systemd")
def test_systemd_backend_requires_systemd(preflight: Preflight) -> None:
    problems = preflight(service_backend="systemd")["problems"]
    assert any("does not run systemd" in problem["what"] for problem in problems)


@pytest.mark.parametrize(("ahead", "expected"), [(120, "120 s ahead"), (-90, "90 s behind")])
def test_reports_clock_skew(preflight: Preflight, ahead: int, expected: str) -> None:
    assert not preflight(clock_ahead=ahead, clock_tolerance=0)["failed"]
    assert not preflight(clock_ahead=ahead / 4, clock_tolerance=60)["failed"]
    (problem,) = preflight(clock_ahead=ahead, clock_tolerance=60)["problems"]
    assert problem["what"] == f"the clock is {expected}"


@pytest.mark.parametrize(
    ("date", "expected"),
    [("sleep 2; exec /bin/date +%s.%N", "SUCCESS"), ("/bin/date --date=-1hour +%s.%N", "s behind")],
    ids=["a slow reply", "a skewed clock"],
)
def test_clock_skew_excludes_round_trip_time(tmp_path: Path, date: str, expected: str) -> None:
    (tmp_path / "date").write_text(f"#!/bin/sh\n{date}\n")
    (tmp_path / "date").chmod(0o755)
    limits = "disk_free_mb=1 memory_free_mb=1 processes_free=1"
    done = subprocess.run(
        [
            str(Path(sys.executable).parent / "ansible"),
            *("localhost", "--connection", "local", "--module-name", "preflight_host"),
            *("--args", f"home={tmp_path / 'home'} clock_tolerance=1 {limits}"),
        ],
        env={
            **os.environ,
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg"),
            "ANSIBLE_HOME": str(tmp_path / "ansible"),
            "ANSIBLE_PYTHON_INTERPRETER": sys.executable,
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert expected in done.stdout, done.stdout + done.stderr


def test_a_host_of_another_cluster_is_refused(preflight: Preflight, home: Path) -> None:
    home.mkdir(exist_ok=True)
    (home / "cluster").write_text("other\n")
    problems = preflight(service_backend="systemd", cluster="mine")["problems"]
    assert any("belongs to the cluster 'other'" in problem["what"] for problem in problems)
    problems = preflight(service_backend="systemd", cluster="other")["problems"]
    assert not any("belongs to the cluster" in problem["what"] for problem in problems)


def test_reports_all_problems_in_one_numbered_list(
    preflight: Preflight, listen: Callable[..., Listener]
) -> None:
    result = preflight(
        ports=[port(listen().port)], python_version="9.9", disk_free_mb=10**9, memory_free_mb=10**9
    )
    lines = result["msg"].splitlines()
    assert lines[0] == "4 problems found, nothing was changed:"
    assert [line[:2] for line in lines[1::2]] == ["1.", "2.", "3.", "4."]
    assert all(line.startswith("   next: ") for line in lines[2::2])
    what = " ".join(problem["what"] for problem in result["problems"])
    for part in (
        "is older than 9.9",
        "MB are free in the file system",
        "MB of memory are available",
        "is taken",
    ):
        assert part in what


@pytest.mark.parametrize(("characters", "name"), [(" ", "my cluster"), (":", "a:b"), ("%;", "100%;")])
def test_rejects_home_with_special_characters(
    preflight: Preflight, tmp_path: Path, characters: str, name: str
) -> None:
    (problem,) = preflight(home=str(tmp_path / name))["problems"]
    assert repr(characters) in problem["what"]
    assert problem["variable"] == "home"


def test_accepts_non_ascii_home(preflight: Preflight, tmp_path: Path) -> None:
    assert preflight(home=str(tmp_path / "jürgen" / "céleri+a@b"))["failed"] is False


def test_rejects_home_that_cannot_be_created(
    preflight: Preflight, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight_host.os, "access", lambda *_: False)
    (problem,) = preflight(home=str(tmp_path / "a" / "home"))["problems"]
    assert f"{tmp_path} is not writable" in problem["what"]
    assert problem["variable"] == "home"


def test_a_home_of_another_user_is_refused(
    preflight: Preflight, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.mkdir()
    monkeypatch.setattr(preflight_host.os, "geteuid", lambda: home.stat().st_uid + 1)
    (problem,) = preflight()["problems"]
    assert f"{home} belongs to the user with id {home.stat().st_uid}" in problem["what"]


def test_check_leaves_no_files(preflight: Preflight, tmp_path: Path) -> None:
    preflight()
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def packages(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Return two missing packages. The distribution has the first only under its alternative name."""
    monkeypatch.setattr(preflight_host, "is_known", lambda name: name in {"redis-server", "rabbitmq-server"})
    return [
        {"names": ["valkey-server", "redis-server"], "provides": ["/nowhere/valkey"]},
        {"names": ["rabbitmq-server"], "provides": ["/nowhere/rabbitmq"]},
    ]


def test_accepts_missing_packages_that_can_be_installed(
    preflight: Preflight, packages: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight_host, "can_become_root", lambda: True)
    monkeypatch.setattr(preflight_host, "os_release", lambda: {"ID": "debian"})
    result = preflight(packages=packages)
    assert result["failed"] is False
    assert result["packages"] == ["redis-server", "rabbitmq-server"]
    assert result["programs"] == {"valkey-server": "", "rabbitmq-server": ""}


def test_reports_install_command_for_missing_packages_without_root(
    preflight: Preflight, packages: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight_host, "can_become_root", lambda: False)
    monkeypatch.setattr(preflight_host, "os_release", lambda: {"ID": "linuxmint", "ID_LIKE": "ubuntu debian"})
    (problem,) = preflight(packages=packages)["problems"]
    command = "apt-get update && apt-get install --no-install-recommends redis-server rabbitmq-server"
    assert problem["next"] == f"as root: {command}"


def test_reports_unsupported_distribution_when_packages_are_missing(
    preflight: Preflight, packages: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    fedora = {"ID": "fedora", "NAME": "Fedora Linux", "VERSION_ID": "42"}
    monkeypatch.setattr(preflight_host, "os_release", lambda: fedora)
    (problem,) = preflight(packages=packages)["problems"]
    assert "The kit installs on Debian and Ubuntu, not on Fedora Linux 42" in problem["what"]


@pytest.mark.parametrize(
    ("release", "named"),
    [
        ({"ID": "debian", "NAME": "Debian GNU/Linux", "VERSION_ID": "13", "VERSION_CODENAME": "trixie"}, ""),
        # Debian 14 has no version number until it is released.
        ({"ID": "debian", "NAME": "Debian GNU/Linux", "VERSION_CODENAME": "forky"}, ""),
        ({"ID": "debian", "NAME": "Debian GNU/Linux", "VERSION_CODENAME": "duke"}, "Debian GNU/Linux duke"),
        ({"ID": "ubuntu", "NAME": "Ubuntu", "VERSION_ID": "26.04", "VERSION_CODENAME": "resolute"}, ""),
        (
            {"ID": "ubuntu", "NAME": "Ubuntu", "VERSION_ID": "22.04", "VERSION_CODENAME": "jammy"},
            "Ubuntu 22.04",
        ),
    ],
)
def test_systemd_backend_requires_supported_release(
    release: dict[str, str], named: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight_host, "os_release", lambda: release)
    problems = [
        problem.what for problem in preflight_host.check_systemd() if "the kit supports" in problem.what
    ]
    assert [what.rpartition("this host is ")[2] for what in problems] == ([named] if named else [])


@pytest.mark.parametrize(
    ("release", "machine", "refused"),
    [("noble", "x86_64", False), ("noble", "aarch64", True), ("forky", "x86_64", True)],
)
def test_refuses_a_platform_without_upstream_packages(
    preflight: Preflight, monkeypatch: pytest.MonkeyPatch, release: str, machine: str, refused: bool
) -> None:
    monkeypatch.setattr(preflight_host, "os_release", lambda: {"VERSION_CODENAME": release})
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "h1", "6", "1", machine)))
    problems = preflight(rabbitmq_platforms=list(broker_packages.PLATFORMS))["problems"]
    assert [f"does not support {release} {machine}" in problem["what"] for problem in problems] == (
        [True] if refused else []
    )
    assert preflight()["problems"] == []


def test_reports_a_device_that_is_missing_or_no_character_device(preflight: Preflight) -> None:
    problems = preflight(devices=["/dev/zero", "/dev/nvidia99", "/dev/pts"])["problems"]
    assert [problem["what"] for problem in problems] == [
        f"worker nodes need the character device {path}, but this host has none"
        for path in ("/dev/nvidia99", "/dev/pts")
    ]
    assert "set `devices`" in problems[0]["next"]


@pytest.mark.parametrize(
    ("mode", "gid", "usable"), [(0o660, 44, True), (0o660, 0, False), (0o644, 44, False)]
)
def test_reports_a_device_that_only_root_can_open(
    monkeypatch: pytest.MonkeyPatch, mode: int, gid: int, usable: bool
) -> None:
    found = SimpleNamespace(st_mode=stat.S_IFCHR | mode, st_gid=gid)  # only root could create it
    monkeypatch.setattr(
        paths, "Path", lambda _: SimpleNamespace(is_char_device=lambda: True, stat=lambda: found)
    )
    problems = list(paths.check_devices(None, ["/dev/nvidia0"]))
    assert ["cannot open /dev/nvidia0" in problem.what for problem in problems] == ([] if usable else [True])


def test_accepts_missing_writable_directory_without_creating_it(preflight: Preflight, tmp_path: Path) -> None:
    assert preflight(writable=[str(tmp_path), str(tmp_path / "a" / "b")])["problems"] == []
    assert not (tmp_path / "a").exists()


def test_reports_unwritable_directory_with_a_command_to_fix_it(
    preflight: Preflight, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Root could write there.
    monkeypatch.setattr(preflight_host.os, "access", lambda path, _: path != Path("/srv"))
    file = tmp_path / "file"
    file.touch()
    first, second = preflight(writable=[str(file), "/srv/reports"])["problems"]
    assert first["what"] == f"worker nodes need to write to {file}, but it is not a directory"
    assert second["what"].endswith("write to /srv/reports, but this user may not write to /srv")
    assert second["next"] == 'sudo install -d -o "$(id -un)" /srv/reports'


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch to another user")
def test_checks_write_access_before_service_user_exists(preflight: Preflight, tmp_path: Path) -> None:
    (problem,) = preflight(writable=[str(tmp_path)], writable_user="no-such-user")["problems"]
    assert problem["what"] == f"worker nodes run as no-such-user, who may not write to {tmp_path}"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch to another user")
def test_write_access_does_not_depend_on_the_program_test(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # other users cannot enter `tmp_path`
        Path(folder).chmod(0o777)
        Path(folder, "test").symlink_to("/bin/false")
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        assert paths.may_write("nobody", folder)


def test_module_syntax_is_valid_in_python_3_9() -> None:
    module = Path(str(preflight_host.__file__))
    shared = module.parents[1] / "plugins" / "module_utils"
    parts = [shared / "clusterkit_packages.py", shared / "clusterkit_processes.py"]
    for path in (module, *parts, *shared.glob("clusterkit_preflight*.py")):
        ast.parse(path.read_text(encoding="utf-8"), feature_version=(3, 9))


def test_reports_a_replaced_program_and_a_requested_reboot(tmp_path: Path) -> None:
    for name in ("usr", "run"):
        (tmp_path / name).mkdir()
    program = Path(shutil.copy("/bin/sh", tmp_path / "usr"))
    with subprocess.Popen(
        [program, "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as shell:
        assert shell.stdout
        shell.stdout.readline()
        assert preflight_host.restart_reasons([shell.pid], tmp_path) == []
        program.unlink()
        assert preflight_host.restart_reasons([shell.pid], tmp_path) == ["services still use the replaced sh"]
    (tmp_path / "run/reboot-required").touch()
    (reason,) = preflight_host.restart_reasons([shell.pid], tmp_path)
    assert "requests a reboot" in reason
