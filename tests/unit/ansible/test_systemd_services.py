"""Tests for service sets under a fake systemd: which calls are made, and how often."""

from __future__ import annotations

import fnmatch
import itertools
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ansible.module_utils import clusterkit_files, clusterkit_systemd, clusterkit_units, clusterkit_users

Call = Callable[..., dict[str, Any]]


def now() -> int:
    return int(time.clock_gettime(time.CLOCK_MONOTONIC) * 1_000_000)


@dataclass
class Unit:
    """A unit of the fake systemd. By default, a started unit appears to have been running for a minute."""

    enabled: bool = False
    active: str = "inactive"
    sub: str = "dead"
    pid: int = 0
    since: int = 0
    exited: int = 0
    status: int = 0


@dataclass
class Systemd:
    """A fake systemctl, systemd-analyze and journalctl that records its calls."""

    place: Path
    units: dict[str, Unit] = field(default_factory=dict)
    calls: list[list[str]] = field(default_factory=list)
    fails: dict[str, int] = field(default_factory=dict)
    """Unit -> exit status with which its program exits at once."""
    starts: int = 0

    @property
    def verbs(self) -> list[str]:
        return [words[0] for words in self.calls]

    def run(self, command: list[str], **_: Any) -> subprocess.CompletedProcess[Any]:
        program, *words = [word for word in command if word != "--no-pager"]
        if program == "journalctl":
            return subprocess.CompletedProcess(command, 0, "what is wrong\n", "")
        if program == "systemd-analyze":
            self.calls.append(["verify"])
            return subprocess.CompletedProcess(command, 0, "", "")
        self.calls.append([word for word in words if not word.startswith("--")])
        verb, *units = self.calls[-1]
        output = getattr(self, verb.replace("-", "_"))(units) or ""
        return subprocess.CompletedProcess(command, 0, output, "")

    def known(self, name: str) -> Unit:
        return self.units.setdefault(name, Unit())

    def show(self, names: list[str]) -> str:
        """Return the units' properties. A failed unit appears to have been retried since the last call."""
        self.restart([name for name in names if self.known(name).sub == "auto-restart"])
        return "\n\n".join(
            "\n".join(
                [
                    f"Id={name}",
                    f"ActiveState={unit.active}",
                    f"SubState={unit.sub}",
                    f"UnitFileState={'enabled' if unit.enabled else 'disabled'}",
                    "NeedDaemonReload=no",
                    f"MainPID={unit.pid}",
                    f"ActiveEnterTimestampMonotonic={unit.since}",
                    f"ExecMainCode={1 if unit.exited else 0}",
                    f"ExecMainStatus={unit.status}",
                    f"ExecMainExitTimestampMonotonic={unit.exited}",
                    f"Result={'exit-code' if unit.status else 'success'}",
                ]
            )
            for name, unit in ((name, self.known(name)) for name in names)
        )

    def restart(self, names: list[str]) -> None:
        for name in names:
            unit = self.known(name)
            self.starts += 1
            if status := self.fails.get(name):
                unit.active, unit.sub, unit.exited, unit.status = "activating", "auto-restart", now(), status
                continue
            unit.active, unit.sub, unit.exited, unit.status = "active", "running", 0, 0
            unit.pid, unit.since = 1000 + self.starts, now() - 60_000_000
            service = name.removeprefix("clusterkit-").removesuffix(".service")
            environment = (self.place / "env" / f"{service}.env").read_text()
            found = re.search('CLUSTERKIT_FINGERPRINT="(.*)"', environment)
            assert found
            (self.place / "records").mkdir(exist_ok=True)
            (self.place / "records" / service).write_text(found[1] + "\n")
            definition = (self.place / "units" / name).read_text()
            for check in re.findall(r"^ExecStartPre=-\+(.*sha256sum.*)", definition, re.MULTILINE):
                subprocess.run(shlex.split(check), check=False)

    def stop(self, names: list[str]) -> None:
        for name in names:
            self.units[name] = Unit(enabled=self.known(name).enabled)

    def enable(self, names: list[str]) -> None:
        for name in names:
            self.known(name).enabled = True

    def disable(self, names: list[str]) -> None:
        for name in names:
            self.known(name).enabled = False

    def daemon_reload(self, names: list[str]) -> None:
        assert not names

    def reset_failed(self, names: list[str]) -> None:
        assert names


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Systemd:
    """Install a fake systemd, and resolve every user name to the current user."""
    fake = Systemd(tmp_path)
    account = SimpleNamespace(pw_uid=os.geteuid(), pw_gid=os.getegid())
    accounts = SimpleNamespace(getpwnam=lambda name: account)
    (tmp_path / "units").mkdir()
    monkeypatch.setattr(clusterkit_systemd, "subprocess", SimpleNamespace(run=fake.run, DEVNULL=-3))
    monkeypatch.setattr(clusterkit_systemd, "_POLL", 0)
    monkeypatch.setattr(clusterkit_users, "pwd", accounts)
    monkeypatch.setattr(clusterkit_files, "pwd", accounts)
    monkeypatch.setattr(clusterkit_units, "UNITS", tmp_path / "units")
    monkeypatch.setattr(clusterkit_units, "ENVIRONMENTS", tmp_path / "env")
    monkeypatch.setattr(clusterkit_units, "RECORDS", tmp_path / "records")
    monkeypatch.setattr(clusterkit_units, "JOURNALS", tmp_path / "log")
    return fake


@pytest.fixture
def apply(systemd: Systemd, call: Call) -> Call:
    """Return a function that applies a set of services."""

    def run(services: list[dict[str, Any]], set_name: str = "things", **more: Any) -> dict[str, Any]:
        systemd.calls.clear()
        return call(
            "services",
            backend="systemd",
            home=str(systemd.place / "home"),
            set=set_name,
            services=services,
            user="clusterkit-worker",
            **more,
        )

    return run


@pytest.fixture
def control(systemd: Systemd, call: Call) -> Call:
    """Return a function that controls services."""

    def run(state: str, **more: Any) -> dict[str, Any]:
        systemd.calls.clear()
        return call(
            "service_control",
            backend="systemd",
            home=str(systemd.place / "home"),
            state=state,
            **more,
        )

    return run


def service(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "command": "/bin/sleep 1000", **more}


def test_unchanged_run_calls_systemctl_once(apply: Call, systemd: Systemd) -> None:
    first = apply([service("a"), service("b")])
    assert (first["changed"], first["started"]) == (True, ["a", "b"])
    assert systemd.verbs == ["show", "verify", "enable", "daemon-reload", "restart", "show"]
    assert apply([service("a"), service("b")])["changed"] is False
    assert systemd.verbs == ["show"]


def test_changed_fingerprint_restarts_only_that_service_without_daemon_reload(
    apply: Call, systemd: Systemd
) -> None:
    apply([service("a", fingerprint="1"), service("b")])
    result = apply([service("a", fingerprint="2"), service("b")])
    assert (result["restarted"], result["started"], result["removed"]) == (["a"], [], [])
    assert systemd.calls[1:] == [["restart", "clusterkit-a.service"], systemd.calls[0]]


def test_skipped_restart_stays_pending_across_runs(apply: Call, systemd: Systemd) -> None:
    apply([service("a")])
    first = apply([service("a", fingerprint="2")], restart=False)
    assert (first["changed"], first["pending"], first["restarted"]) == (True, ["a"], [])
    second = apply([service("a", fingerprint="2")], restart=False)
    assert (second["changed"], second["pending"]) == (False, ["a"])
    third = apply([service("a", fingerprint="2")])
    assert (third["restarted"], third["pending"]) == (["a"], [])
    assert apply([service("a", fingerprint="2")], restart=False)["pending"] == []


def test_automatic_restart_picks_up_new_version(apply: Call, systemd: Systemd) -> None:
    apply([service("a")])
    apply([service("a", fingerprint="2")], restart=False)
    systemd.restart(["clusterkit-a.service"])
    assert apply([service("a", fingerprint="2")], restart=False)["pending"] == []


def test_starts_stopped_service_even_when_restarts_are_disabled(apply: Call, systemd: Systemd) -> None:
    apply([service("a")])
    systemd.stop(["clusterkit-a.service"])
    result = apply([service("a", fingerprint="2")], restart=False)
    assert (result["started"], result["pending"]) == (["a"], [])


def test_services_start_in_the_order_of_their_priorities(apply: Call, systemd: Systemd) -> None:
    apply([service("b", priority=20), service("a", priority=10), service("c", priority=10)])
    restarts = [words[1:] for words in systemd.calls if words[0] == "restart"]
    assert restarts == [["clusterkit-a.service", "clusterkit-c.service"], ["clusterkit-b.service"]]


def test_stops_removed_service_before_restarting_others(apply: Call, systemd: Systemd) -> None:
    apply([service("a"), service("b")])
    assert apply([service("a", fingerprint="2")])["removed"] == ["b"]
    order = [verb for verb in systemd.verbs if verb in {"stop", "restart"}]
    assert order == ["stop", "restart"]
    assert sorted(path.name for path in systemd.place.glob("*/*")) == [
        "a",
        "a.edited",
        "a.env",
        "a.sha256",
        "clusterkit-a.service",
    ]


@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("edited", ["home/a.conf", "env/a.env", "units/clusterkit-a.service"])
def test_restarts_a_service_that_was_started_with_an_edited_file(
    apply: Call, systemd: Systemd, edited: str, restored: bool
) -> None:
    conf, file = str(systemd.place / "home/a.conf"), systemd.place / edited
    services = [service("a", **({"reads": [conf]} if file.suffix == ".conf" else {})), service("b")]
    files = [{"path": conf, "content": "limit = 16\n"}]
    apply(services, files=files)
    deployed = file.read_text()
    file.write_text(deployed + "# by hand\n")
    assert apply(services, files=files)["restarted"] == [], "the service has not read the edit"
    file.write_text(deployed + "# by hand\n")
    systemd.restart(list(systemd.units))
    if restored:
        file.write_text(deployed)
    assert apply(services, files=files, check_mode=True)["summary"] == {"a": "restart"}
    assert apply(services, files=files, restart=False)["pending"] == ["a"]
    assert apply(services, files=files)["restarted"] == ["a"]
    assert apply(services, files=files)["changed"] is False


def test_an_upgrade_of_the_kit_and_a_reboot_restart_nothing(
    apply: Call, systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    conf = str(systemd.place / "home/a.conf")
    with monkeypatch.context() as older:
        older.setattr(clusterkit_units, "_CHECK", "")
        apply([service("a")], files=[{"path": conf, "content": "one"}])
    (systemd.place / "env/a.sha256").unlink()
    # A file that the role reloads has changed, too.
    services, files = [service("a", reads=[conf])], [{"path": conf, "content": "two"}]
    assert apply(services, files=files)["summary"] == {}
    for record in (systemd.place / "records").iterdir():
        record.unlink()
    systemd.restart(list(systemd.units))
    assert (systemd.place / "records/a.edited").read_text() == ""
    assert apply(services, files=files)["changed"] is False


def test_a_promoted_slot_does_not_count_as_edited(apply: Call, control: Call, systemd: Systemd) -> None:
    services = [service("a", handover=True)]
    apply(services, keep_serving=True)
    control("promoted", services=["a"])
    systemd.restart(["clusterkit-a.service"])
    assert apply(services, keep_serving=True)["changed"] is False


def test_refuses_to_check_a_file_that_the_set_does_not_write(apply: Call) -> None:
    assert "a reads /etc/a.conf, which is not among" in apply([service("a", reads=["/etc/a.conf"])])["msg"]


def test_service_sets_are_independent(apply: Call, systemd: Systemd) -> None:
    apply([service("a")], set_name="one")
    assert apply([service("b")], set_name="two")["removed"] == []
    refused = apply([service("a")], set_name="two")
    assert refused["failed"]
    assert "the service a of the set two is already in the set one" in refused["msg"]


@pytest.mark.parametrize(
    ("status", "polls"),
    [
        # systemd restarts the service automatically.
        (3, 3),
        # systemd cannot execute the program, so retrying is pointless.
        (203, 1),
    ],
)
def test_shows_log_of_service_that_exits_at_start(
    apply: Call, systemd: Systemd, status: int, polls: int
) -> None:
    systemd.fails["clusterkit-a.service"] = status
    result = apply([service("a")])
    assert result["failed"]
    assert f"a does not stay up: exit-code, exit status {status}" in result["msg"]
    assert "  what is wrong" in result["msg"]
    restart = systemd.verbs.index("restart")
    assert systemd.verbs[restart + 1 :] == ["show"] * polls


def test_later_check_shows_log_of_failed_service_started_without_waiting(
    apply: Call, control: Call, systemd: Systemd
) -> None:
    systemd.fails["clusterkit-b.service"] = 3
    assert apply([service("a")], wait=False)["started"] == ["a"]
    assert control("started")["changed"] is False
    assert "restart" not in systemd.verbs
    assert apply([service("a"), service("b")], wait=False)["started"] == ["b"]
    checked = control("started")
    assert "b does not stay up: exit-code, exit status 3" in checked["msg"]
    assert "  what is wrong" in checked["msg"]


def test_recently_restarted_service_must_also_stay_up(
    apply: Call, systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply([service("a")])
    systemd.units["clusterkit-a.service"].since = now()
    clock = itertools.count(now() / 1_000_000, 0.4)
    monkeypatch.setattr(clusterkit_systemd.time, "clock_gettime", lambda _: next(clock))
    assert apply([service("a")])["changed"] is False
    assert len(systemd.calls) > 1


def test_service_can_write_only_to_its_users_directories(apply: Call, systemd: Systemd) -> None:
    place = str(systemd.place)
    directories = [
        {"path": f"{place}/own"},
        {"path": f"{place}/own/data"},
        {"path": f"{place}/shared", "owner": "root", "mode": "0755"},
        {"path": f"{place}/other", "owner": "clusterkit-flower"},
        {"path": f"{place}/of-another-service", "keep": True},
    ]
    apply([service("a", writable=["/data"])], directories=directories)
    text = (systemd.place / "units" / "clusterkit-a.service").read_text()
    assert f'\nReadWritePaths="/data" "{place}/own"\n' in text


def test_environments_are_private_and_contents_are_never_shown(apply: Call, systemd: Systemd) -> None:
    files = [{"path": str(systemd.place / "home" / "a.conf"), "content": "secret-content"}]
    result = apply([service("a", secret_environment={"TOKEN": "xyzzy"})], files=files)
    assert "secret-content" not in str(result)
    assert "xyzzy" not in str(result)
    environment = systemd.place / "env" / "a.env"
    assert 'TOKEN="xyzzy"' in environment.read_text()
    assert environment.stat().st_mode & 0o777 == 0o600


def test_empty_set_needs_no_user(apply: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    users: list[str] = []
    monkeypatch.setattr(clusterkit_users, "pwd", SimpleNamespace(getpwnam=users.append))
    apply([])
    assert users == []
    apply([service("a")])
    assert users == ["clusterkit-worker"]


def test_check_mode_reports_without_changing(apply: Call, systemd: Systemd) -> None:
    planned = apply([service("a")], check_mode=True)
    assert (planned["changed"], planned["started"]) == (True, ["a"])
    assert [path.name for path in systemd.place.rglob("*")] == ["units"]
    apply([service("a"), service("b")])
    planned = apply([service("a", fingerprint="2")], check_mode=True)
    assert (planned["restarted"], planned["removed"]) == (["a"], ["b"])
    assert systemd.verbs == ["show"]
    assert apply([service("a"), service("b")], check_mode=True)["changed"] is False


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ([service("a"), service("a")], "a is listed twice"),
        ([service("a b")], "'a b' must be a letter"),
        ([{"name": "a", "command": "sleep 1"}], "must start with an absolute path"),
        ([service("a", environment={"A B": "1"})], "'A B' is not the name"),
    ],
)
def test_rejects_invalid_set_before_writing(
    apply: Call, systemd: Systemd, services: list[dict[str, Any]], message: str
) -> None:
    result = apply(services)
    assert result["failed"]
    assert message in result["msg"]
    assert [path.name for path in systemd.place.rglob("*")] == ["units"]


def test_full_stop_uses_reverse_order_and_disables_units(
    apply: Call, control: Call, systemd: Systemd
) -> None:
    apply([service("first", priority=10), service("second", priority=20)])
    stopped = control("stopped")
    assert stopped["affected"] == ["first", "second"]
    assert [words for words in systemd.calls if words[0] == "stop"] == [
        ["stop", "clusterkit-second.service"],
        ["stop", "clusterkit-first.service"],
    ]
    assert not any(unit.enabled for unit in systemd.units.values())
    again = control("stopped")
    assert (again["changed"], again["affected"]) == (False, [])
    assert apply([service("first", priority=10)])["started"] == ["first"]
    assert systemd.units["clusterkit-first.service"].enabled


def test_stopping_a_set_leaves_the_others_running(apply: Call, control: Call) -> None:
    apply([service("a")], set_name="one")
    apply([service("b")], set_name="two")
    result = control("stopped", set="one")
    assert result["affected"] == ["a"]
    assert {s["name"]: s["state"] for s in result["services"]} == {"a": "STOPPED", "b": "RUNNING"}
    assert control("stopped", set="none")["changed"] is False


def test_services_restart_one_after_the_other(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([service("b", priority=20), service("a", priority=10)])
    assert control("restarted")["affected"] == ["a", "b"]
    restarts = [words[1:] for words in systemd.calls if words[0] == "restart"]
    assert restarts == [["clusterkit-a.service"], ["clusterkit-b.service"]]
    refused = control("restarted", services=["c"])
    assert "there is no service c; available services: a, b" in refused["msg"]


def test_restart_reenables_services_after_full_stop(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([service("a")])
    control("stopped")
    control("restarted", services=["a"])
    unit = systemd.units["clusterkit-a.service"]
    assert (unit.active, unit.enabled) == ("active", True)


def test_restart_by_name_applies_pending_definition(apply: Call, control: Call) -> None:
    apply([service("a")])
    assert apply([service("a", fingerprint="2")], restart=False)["pending"] == ["a"]
    control("restarted", services=["a"])
    assert apply([service("a", fingerprint="2")], restart=False)["pending"] == []


def test_removing_everything_leaves_nothing(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([service("a")], set_name="one")
    apply([service("b")], set_name="two")
    app_journal, host_journal = (systemd.place / "log" / name for name in ("1.clusterkit", "1"))
    app_journal.mkdir(parents=True)
    host_journal.mkdir()
    assert control("removed")["affected"] == ["a", "b"]
    assert (app_journal.exists(), host_journal.exists()) == (False, True)
    left = [path for path in systemd.place.rglob("*") if fnmatch.fnmatch(path.name, "*[ab]*")]
    assert left == []
    assert not (systemd.place / "env").exists()
    assert control("removed")["changed"] is False


def test_lists_service_states(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([service("a"), service("b")], set_name="workers")
    systemd.fails["clusterkit-b.service"] = 3
    systemd.restart(["clusterkit-b.service"])
    assert control("listed")["services"] == [
        {
            "name": "a",
            "service": "a",
            "set": "workers",
            "state": "RUNNING",
            "pid": systemd.units["clusterkit-a.service"].pid,
            "uptime": 60,
            "exit_status": 0,
            "error": "",
            "log": "journalctl --namespace=+clusterkit --unit=clusterkit-a.service",
        },
        {
            "name": "b",
            "service": "b",
            "set": "workers",
            "state": "BACKOFF",
            "pid": systemd.units["clusterkit-b.service"].pid,
            "uptime": 0,
            "exit_status": 3,
            "error": "exit-code, exit status 3",
            "log": "journalctl --namespace=+clusterkit --unit=clusterkit-b.service",
        },
    ]


def handed_over(name: str, **more: Any) -> dict[str, Any]:
    return service(name, handover=True, **more)


def test_handover_enables_new_slot_before_stopping_old(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([handed_over("a", fingerprint="1")])
    joined = apply([handed_over("a", fingerprint="2")])
    assert joined["joining"] == [{"name": "a.b", "replaces": "a"}]
    old, new = systemd.units["clusterkit-a.service"], systemd.units["clusterkit-a.b.service"]
    assert (old.active, old.enabled, new.active, new.enabled) == ("active", True, "active", False)
    assert control("promoted", services=["a.b"])["affected"] == ["a"]
    assert [words for words in systemd.calls if words[0] in {"enable", "disable", "stop"}] == [
        ["enable", "clusterkit-a.b.service"],
        ["disable", "clusterkit-a.service"],
        ["stop", "clusterkit-a.service"],
    ]
    assert apply([handed_over("a", fingerprint="2")])["changed"] is False, "the old slot is only a leftover"
    assert "daemon-reload" in systemd.verbs
    assert apply([handed_over("a", fingerprint="2")])["changed"] is False
    assert systemd.verbs == ["show"]


def test_stopping_slot_does_not_block_handover(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([handed_over("a", fingerprint="1")])
    apply([handed_over("a", fingerprint="2")])
    control("promoted", services=["a.b"])
    systemd.units["clusterkit-a.service"].active = "deactivating"
    assert {s["name"]: s["state"] for s in control("listed")["services"]} == {
        "a": "RETIRING",
        "a.b": "RUNNING",
    }
    assert apply([handed_over("a", fingerprint="2")])["changed"] is False
    assert apply([handed_over("a", fingerprint="3")])["joining"] == [{"name": "a.c", "replaces": "a.b"}]
    assert control("restarted", services=["a"])["affected"] == ["a.b", "a.c"]


def test_failed_new_slot_is_removed_and_old_keeps_running(apply: Call, systemd: Systemd) -> None:
    apply([handed_over("a", fingerprint="1")])
    pid = systemd.units["clusterkit-a.service"].pid
    systemd.fails["clusterkit-a.b.service"] = 3
    failed = apply([handed_over("a", fingerprint="2")])
    assert "a.b does not stay up" in failed["msg"]
    assert systemd.units["clusterkit-a.service"].pid == pid
    assert systemd.units["clusterkit-a.service"].enabled
    assert [path.name for path in (systemd.place / "units").iterdir()] == ["clusterkit-a.service"]
    assert apply([handed_over("a", fingerprint="1")])["changed"] is False


def test_discard_returns_log_of_new_slot(apply: Call, control: Call, systemd: Systemd) -> None:
    apply([handed_over("a", fingerprint="1")])
    joined = apply([handed_over("a", fingerprint="2")])
    assert joined["pids"] == {"a.b": systemd.units["clusterkit-a.b.service"].pid}
    discarded = control("discarded", services=["a.b"], log_starts=joined["log_starts"])
    assert discarded["logged"] == [
        "a.b:\nFrom journalctl --namespace=+clusterkit --unit=clusterkit-a.b.service:\n  what is wrong",
    ]
