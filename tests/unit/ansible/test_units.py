"""Tests for the content of systemd unit files, and that systemd accepts them.

The role is run against real hosts in tests/cluster.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ansible.module_utils import clusterkit_units as units
from ansible.module_utils.clusterkit_service_options import SERVICE
from ansible.module_utils.clusterkit_services import ServiceManagerError
from ansible.module_utils.clusterkit_systemd import installed_units, verify


def service(**more: Any) -> dict[str, Any]:
    return {
        **{name: option.get("default") for name, option in SERVICE.items()},
        "name": "cpu",
        "set": "workers",
        "mark": "",
        "command": "/bin/sleep 1000",
        "user": "celery",
        "working_directory": "/opt/demo",
        "environment": {"CLUSTERKIT_HOME": "/opt/demo"},
        "start_timeout": 30,
        **more,
    }


def text(**more: Any) -> str:
    return str(units.text(service(**more)))


def options(**more: Any) -> dict[str, str]:
    lines = text(**more).splitlines()
    return dict(line.partition("=")[::2] for line in lines if "=" in line and line[0] != "#")


def test_unit_signals_only_main_process_and_always_restarts() -> None:
    unit = options(stop_timeout=90, stop_signal="QUIT")
    assert unit["KillMode"] == "mixed"
    assert (unit["KillSignal"], unit["TimeoutStopSec"]) == ("SIGQUIT", "90")
    assert (unit["Restart"], unit["RestartSec"], unit["StartLimitIntervalSec"]) == ("always", "5", "0")


def test_an_out_of_memory_kill_of_a_child_does_not_stop_the_service() -> None:
    assert options()["OOMPolicy"] == "continue"


def test_device_is_added_to_the_private_devices() -> None:
    added = set(text(devices=["/dev/zero"]).splitlines()) ^ set(text().splitlines())
    assert added == {"BindPaths=/dev/zero", "DeviceAllow=/dev/zero rw"}


@pytest.mark.parametrize(("mode", "gid", "groups"), [(0o660, 44, "44"), (0o666, 44, None), (0o660, 0, None)])
def test_device_brings_its_group_only_if_needed_and_never_root(
    monkeypatch: pytest.MonkeyPatch, mode: int, gid: int, groups: str | None
) -> None:
    with monkeypatch.context() as patch:  # only root could create such a device
        patch.setattr(Path, "stat", lambda _: SimpleNamespace(st_mode=mode, st_gid=gid))
        unit = options(devices=["/dev/nvidia0"])
    assert unit.get("SupplementaryGroups") == groups


def test_watchdog_service_can_extend_stop_timeout() -> None:
    unit = options(watchdog=40, stop_timeout=3630)
    assert (unit["NotifyAccess"], unit["TimeoutStopSec"], unit["TimeoutAbortSec"]) == ("main", "60", "10")
    assert options(watchdog=40, stop_timeout=20)["TimeoutStopSec"] == "20"
    assert "NotifyAccess" not in options(stop_timeout=3630)


def test_service_can_write_only_to_listed_paths() -> None:
    unit = options(writable=("/opt/demo/cpu", "/data/a b"))
    assert unit["User"] == "celery"
    assert unit["ProtectSystem"] == "strict"
    assert unit["ReadWritePaths"] == '"/opt/demo/cpu" "/data/a b"'


def test_service_has_only_listed_capabilities() -> None:
    plain = options()
    assert plain["NoNewPrivileges"] == "true"
    assert (plain["CapabilityBoundingSet"], plain["AmbientCapabilities"]) == ("", "")
    named = options(capabilities=("CAP_NET_BIND_SERVICE",))
    assert named["CapabilityBoundingSet"] == named["AmbientCapabilities"] == "CAP_NET_BIND_SERVICE"


def test_protects_home_directories_unless_the_cluster_is_in_one() -> None:
    assert options()["ProtectHome"] == "true"
    assert options(working_directory="/home/ann/cluster")["ProtectHome"] == "read-only"


def test_writes_only_configured_resource_limits() -> None:
    unit = options(cpu_quota="150%")
    assert unit["CPUQuota"] == "150%"
    assert "MemoryMax" not in unit


def test_only_app_services_get_unthrottled_journal() -> None:
    apps = options(own_journal=True)
    assert (apps["LogNamespace"], apps["LogRateLimitBurst"]) == ("clusterkit", "100000000")
    assert not {"LogNamespace", "LogRateLimitBurst", "LogRateLimitIntervalSec"} & options().keys()


def test_orders_unit_after_listed_services() -> None:
    assert options(after=("epmd",))["After"] == "network-online.target clusterkit-epmd.service"


def test_escapes_systemd_specifiers_in_command() -> None:
    assert options(command="/bin/echo 100% $HOME")["ExecStart"] == "/bin/echo 100%% $$HOME"


@pytest.mark.parametrize(
    "more",
    [
        {"command": "/bin/true\nUser=root"},
        {"memory_max": "1G\nUser=root"},
        {"writable": ("/a\nUser=root",)},
    ],
)
def test_rejects_line_break_that_would_inject_an_option(more: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"cpu: .* contains a line break"):
        text(**more)


def test_environment_file_escapes_values() -> None:
    values = {"PLAIN": "1", "ODD": 'a "b" $c `d` \\e'}
    lines = units.environment_text(service(environment=values)).splitlines()
    assert lines[1].startswith('CLUSTERKIT_FINGERPRINT="')
    assert lines[2:] == [r'ODD="a \"b\" \$c \`d\` \\e"', 'PLAIN="1"']


def test_rejects_invalid_variable_name() -> None:
    with pytest.raises(ValueError, match="'A B' is not the name"):
        units.environment_text(service(environment={"A B": "1"}))


@pytest.mark.parametrize(
    "more", [{"fingerprint": "2"}, {"environment": {"A": "1"}}, {"stop_timeout": 11}, {"user": "other"}]
)
def test_version_changes_with_definition(more: dict[str, Any]) -> None:
    assert units.version(service(**more)) != units.version(service())


def test_world_readable_unit_does_not_depend_on_secrets() -> None:
    assert text(environment={"TOKEN": "xyzzy"}) == text(environment={"TOKEN": "other"})


def test_rejects_service_without_user() -> None:
    with pytest.raises(ValueError, match="cpu has no user"):
        text(user="")


def test_lists_installed_services_from_unit_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(units, "UNITS", tmp_path)
    (tmp_path / "clusterkit-cpu.service").write_text(text(priority=300, start_seconds=3), encoding="utf-8")
    (tmp_path / "clusterkit-own.service").write_text("[Service]\nExecStart=/bin/true\n", encoding="utf-8")
    (cpu,) = installed_units().values()
    assert (cpu.name, cpu.set_name, cpu.priority, cpu.start_seconds) == ("cpu", "workers", 300, 3)


needs_systemd_analyze = pytest.mark.skipif(
    not shutil.which("systemd-analyze"), reason="needs the command systemd-analyze"
)


@pytest.mark.component
@needs_systemd_analyze
def test_systemd_analyze_accepts_the_unit() -> None:
    everything = text(
        user="root",
        after=("epmd",),
        writable=("/var/tmp",),  # noqa: S108 - any directory
        capabilities=("CAP_NET_BIND_SERVICE",),
        own_journal=True,
        devices=["/dev/zero"],
        cpu_quota="150%",
        cpu_affinity="0-1",
        memory_max="2G",
    )
    verify({"clusterkit-cpu.service": everything})


@pytest.mark.component
@needs_systemd_analyze
@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"command": "/nowhere/program"}, "/nowhere/program is not executable"),
        ({"unit_settings": ["LimitNOFILES=9"]}, "LimitNOFILES"),
        ({"unit_settings": ["Nice=very"]}, "very"),
        ({"cpu_quota": "lots"}, "CPU quota"),
    ],
)
def test_verification_error_names_the_invalid_unit(more: dict[str, Any], message: str) -> None:
    with pytest.raises(ServiceManagerError, match=f"clusterkit-cpu.service.*{message}"):
        verify({"clusterkit-cpu.service": text(user="root", **more)})


def test_the_operators_settings_end_the_service_section() -> None:
    assert "\nLimitNOFILE=9\n\n[Install]" in text(unit_settings=["LimitNOFILE=9"])
    assert "AF_NETLINK\n\n[Install]" in text(), "another text would restart every service"
