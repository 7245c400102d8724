"""Tests for service sets under a real supervisord."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from ansible.module_utils.clusterkit_programs import Layout
from ansible.module_utils.clusterkit_supervisor import _CALL_TIMEOUT, Supervisor

from clusterkit.ops.health import services
from clusterkit.runtime.release.environment import VARIABLE, packed
from tests.support.harness import eventually
from tests.support.inputs import special_characters

Call = Callable[..., dict[str, Any]]


def service(name: str, command: str = "/bin/sleep 1000", **more: Any) -> dict[str, Any]:
    return {"name": name, "command": command, "start_seconds": 0, **more}


def control(call: Call, home: Path, state: str = "listed", **more: Any) -> dict[str, Any]:
    return call("service_control", backend="supervisor", home=str(home), state=state, **more)


def states(call: Call, home: Path) -> dict[str, dict[str, Any]]:
    return {s["name"]: s for s in control(call, home)["services"]}


def wait_for(condition: Callable[[], Any], what: str, timeout: float = 60.0) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"not within {timeout} s: {what}"
        time.sleep(0.05)


def test_a_second_run_changes_nothing_and_keeps_the_processes(
    supervised: Call, call: Call, home: Path
) -> None:
    first = supervised([service("a"), service("b")])
    assert (first["changed"], first["started"]) == (True, ["a", "b"])
    before = states(call, home)
    second = supervised([service("a"), service("b")])
    assert second["changed"] is False
    assert {n: s["pid"] for n, s in states(call, home).items()} == {n: s["pid"] for n, s in before.items()}


def test_restarts_only_service_with_changed_fingerprint(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a", fingerprint="1"), service("b")])
    before = states(call, home)
    result = supervised([service("a", fingerprint="2"), service("b")])
    after = states(call, home)
    assert (result["restarted"], result["started"], result["removed"]) == (["a"], [], [])
    assert after["a"]["pid"] != before["a"]["pid"]
    assert after["b"]["pid"] == before["b"]["pid"]


def test_skipped_restart_stays_pending_across_runs(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a", fingerprint="1")])
    pid = states(call, home)["a"]["pid"]
    first = supervised([service("a", fingerprint="2")], restart=False)
    assert (first["changed"], first["pending"], first["restarted"]) == (True, ["a"], [])
    second = supervised([service("a", fingerprint="2")], restart=False)
    assert (second["changed"], second["pending"]) == (False, ["a"])
    assert supervised([service("a", fingerprint="2")], restart=False, check_mode=True)["pending"] == ["a"]
    supervised([service("b")], set_name="others")
    assert states(call, home)["a"]["pid"] == pid
    third = supervised([service("a", fingerprint="2")])
    assert (third["restarted"], third["pending"]) == (["a"], [])


def reader(home: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a service that copies its file to `loaded` when it starts, and that file."""
    command = f"/bin/sh -c 'cp {home}/a.conf {home}/loaded; exec sleep 1000'"
    return service("a", command, reads=[f"{home}/a.conf"]), {"path": f"{home}/a.conf", "content": "deployed"}


def wait_until_loaded(home: Path, content: str) -> None:
    wait_for(lambda: (home / "loaded").exists() and (home / "loaded").read_text() == content, content)


@pytest.mark.parametrize("handover", [False, True])
def test_restarts_a_service_that_was_started_with_an_edited_file(
    supervised: Call, call: Call, home: Path, handover: bool
) -> None:
    candidate, file = reader(home)
    apply = functools.partial(supervised, [candidate | {"handover": handover}, service("b")], files=[file])
    apply()
    wait_until_loaded(home, "deployed")
    (home / "a.conf").write_text("edited")
    assert apply()["summary"] == {}, "the service has not read the edit"
    (home / "a.conf").write_text("edited")
    os.kill(states(call, home)["a"]["pid"], signal.SIGKILL)
    wait_until_loaded(home, "edited")
    (home / "a.conf").write_text("deployed")
    assert apply()["summary"] == {"a": "replace" if handover else "restart"}
    wait_until_loaded(home, "deployed")
    if handover:
        control(call, home, "promoted", services=["a.b"])
    assert apply()["summary"] == {}


def test_removes_the_check_of_its_files_with_a_service(supervised: Call, home: Path) -> None:
    service, file = reader(home)
    supervised([service], files=[file])
    wait_for((home / "supervisor/run/a.edited").exists, "its start is checked")
    supervised([])
    assert list(home.glob("supervisor/*/a*")) == []


def test_restart_by_name_applies_pending_definition(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a")])
    supervised([service("a", "/bin/sleep 2000")], restart=False)
    control(call, home, "restarted", services=["a"])
    pid = states(call, home)["a"]["pid"]
    command = Path(f"/proc/{pid}/cmdline")
    wait_for(lambda: command.read_bytes() == b"/bin/sleep\x002000\0", "it is the new command")
    assert supervised([service("a", "/bin/sleep 2000")], restart=False)["pending"] == []


def test_a_service_that_is_no_longer_listed_is_stopped_and_removed(
    supervised: Call, call: Call, home: Path
) -> None:
    supervised([service("a"), service("b")])
    pid = states(call, home)["b"]["pid"]
    assert supervised([service("a")])["removed"] == ["b"]
    assert list(states(call, home)) == ["a"]
    assert not Path(f"/proc/{pid}").exists()


def test_logs_every_line_of_a_killed_process(supervised: Call, home: Path) -> None:
    """The output exceeds the pipe buffer."""
    script = "mkdir $0 2>/dev/null || exec sleep 1000; seq 100000; kill -9 $$"
    supervised([service("a", f'/bin/sh -c "{script}" {home / "once"}')])
    log = home / "log" / "a.log"
    wait_for(lambda: log.read_text().endswith("100000\n"), "it has logged")
    assert log.read_text().split() == [str(number) for number in range(1, 100_001)]


def test_an_empty_set_is_removed(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a")])
    assert supervised([])["removed"] == ["a"]
    assert states(call, home) == {}
    assert supervised([])["changed"] is False


def test_service_sets_are_independent(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a")], set_name="one")
    pid = states(call, home)["a"]["pid"]
    supervised([service("b")], set_name="two")
    assert states(call, home)["a"]["pid"] == pid
    refused = supervised([service("a")], set_name="two")
    assert refused["failed"]
    assert "the service a of the set two is already in the set one" in refused["msg"]


@pytest.mark.parametrize("how", ["stopped by hand", "killed with its supervisor"])
def test_starts_service_that_is_not_running(supervised: Call, call: Call, home: Path, how: str) -> None:
    supervised([service("a"), service("b")])
    if how == "stopped by hand":
        control(call, home, "stopped", services=["a"])
        expected = ["a"]
    else:
        supervisord = psutil.Process(int((home / "supervisor" / "supervisord.pid").read_text()))
        supervisord.kill()
        wait_for(lambda: not supervisord.is_running(), "supervisord exits")
        call("leftover_processes", home=str(home))
        expected = ["a", "b"]
    result = supervised([service("a"), service("b")])
    assert (result["changed"], result["started"]) == (True, expected)


def test_killed_service_restarts_automatically(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a")])
    pid = states(call, home)["a"]["pid"]
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: states(call, home)["a"]["pid"] not in {0, pid}, "another process")


def wait_for_start(call: Call, home: Path, applied: dict[str, Any], **more: Any) -> dict[str, Any]:
    watched = {key: applied[key] for key in ("pids", "log_starts")} | more
    return control(call, home, "started", ready_files={"a": f"{home}/ready"}, **watched)


def test_ready_file_ends_the_wait_for_a_starting_service(supervised: Call, call: Call, home: Path) -> None:
    command = f"/bin/sh -c 'echo $$ > {home}/ready; exec sleep 900'"
    applied = supervised([service("a", command, start_seconds=120)], wait=False)
    (started,) = wait_for_start(call, home, applied)["services"]
    assert started["state"] == "STARTING"


def test_the_status_waits_until_a_starting_service_has_started_or_failed(
    supervised: Call, home: Path
) -> None:
    crash = service("b", "/bin/sleep 0.5", start_seconds=2)
    supervised([service("a", start_seconds=2), crash], wait=False)
    cluster: Any = SimpleNamespace(hosts=["localhost"], home=home, state_dir=home)
    a, b = services.of_supervisor(cluster).services
    assert (a.state, b.state != "running") == ("running", True)


def test_ready_file_of_another_process_hides_no_late_failure(
    supervised: Call, call: Call, home: Path
) -> None:
    # One process, because a child could outlive the stop of a service that keeps restarting.
    crash = f'exec {sys.executable} -Sc "import sys, time; time.sleep(2); sys.exit(124)"'
    command = f"/bin/sh -c 'echo 1 > {home}/ready; echo what is wrong; {crash}'"
    message = wait_for_start(call, home, supervised([service("a", command)], wait=False))["msg"]
    assert "a exited during start-up\na: exit status 124" in message
    assert "  what is wrong" in message


@pytest.mark.parametrize("recovers", [True, False])
def test_a_service_that_was_running_already_may_exit_once(
    supervised: Call, call: Call, home: Path, recovers: bool
) -> None:
    wait = f'exec {sys.executable} -Sc "import time; time.sleep({900 if recovers else 3})"'
    ready = "$$" if recovers else "1"
    first_run = f"[ -e {home}/again ] || {{ : > {home}/again; exec sleep 900; }}"
    command = f"/bin/sh -c '{first_run}; echo {ready} > {home}/ready; {wait}'"
    applied = supervised([service("a", command)], wait=False)
    wait_for((home / "again").exists, "it runs")
    os.kill(applied["pids"]["a"], signal.SIGKILL)
    wait_for((home / "ready").exists, "it has restarted")
    assert wait_for_start(call, home, applied)["failed"]
    assert bool(wait_for_start(call, home, applied, unchanged=["a"]).get("failed")) != recovers


def test_shows_log_of_service_that_exits_at_start(supervised: Call) -> None:
    command = "/bin/sh -c 'echo what is wrong; echo ${NUMBER} >&2; exit 3'"
    result = supervised([service("a", command, start_seconds=20, environment={"NUMBER": 42})])
    assert result["failed"]
    assert "a does not stay up" in result["msg"]
    assert "  what is wrong\n  42" in result["msg"]
    # Once fixed, the service starts at once, without supervisord's backoff.
    assert supervised([service("a", start_seconds=1)])["started"] == ["a"]


def test_later_check_shows_log_of_failed_service_started_without_waiting(
    supervised: Call, call: Call, home: Path
) -> None:
    assert supervised([service("a", start_seconds=1)], wait=False)["started"] == ["a"]
    assert control(call, home, "started")["changed"] is False
    assert states(call, home)["a"]["state"] == "RUNNING"
    failing = service("b", "/bin/sh -c 'echo what is wrong; exit 3'", start_seconds=20)
    assert supervised([failing], set_name="others", wait=False)["started"] == ["b"]
    checked = control(call, home, "started")
    assert "b does not stay up" in checked["msg"]
    assert "  what is wrong" in checked["msg"]


def test_reports_path_of_missing_command(supervised: Call) -> None:
    result = supervised([service("a", "/nowhere/program")])
    assert result["failed"]
    assert "/nowhere/program" in result["msg"]


def test_services_start_by_ascending_and_stop_by_descending_priority(
    supervised: Call, call: Call, home: Path
) -> None:
    log = home / "order"
    script = "trap 'echo stop $0 >> {log}; exit 0' TERM; echo start $0 >> {log}; while :; do sleep 0.02; done"
    commands = {name: f'/bin/sh -c "{script.format(log=log)}" {name}' for name in ("first", "second")}
    supervised(
        [
            service("second", commands["second"], priority=20, start_seconds=1),
            service("first", commands["first"], priority=10, start_seconds=1),
        ]
    )
    wait_for(lambda: log.exists() and len(log.read_text().splitlines()) == 2, "both listen to signals")
    started = {name: psutil.Process(s["pid"]).create_time() for name, s in states(call, home).items()}
    assert started["first"] < started["second"]
    control(call, home, "stopped")
    assert log.read_text().splitlines()[2:] == ["stop second", "stop first"]


def test_processes_get_the_home_variable_but_not_the_callers_environment(
    supervised: Call, call: Call, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RABBITMQ_NODENAME", "of-the-shell")
    supervised([service("a", environment={"PERCENT": "100%"}, secret_environment={"TOKEN": "xyzzy"})])
    pid = states(call, home)["a"]["pid"]
    wanted = {f"CLUSTERKIT_HOME={home}", "PERCENT=100%", "TOKEN=xyzzy"}

    def environment() -> list[str]:
        return Path(f"/proc/{pid}/environ").read_bytes().decode().split("\0")

    # Between fork and exec, a process still has its parent's environment.
    wait_for(lambda: wanted <= set(environment()), "it has its own environment")
    assert not [line for line in environment() if line.startswith("RABBITMQ")]


def test_app_environment_variables_reach_the_process_unchanged(supervised: Call, home: Path) -> None:
    seen = home / "seen"
    record = f"/bin/sh -c 'env -0 >{seen}.part && mv {seen}.part {seen} && exec sleep 1000'"
    command = f"{sys.executable} -I -m clusterkit.runtime.release.environment {record}"
    supervised([service("a", command, secret_environment={VARIABLE: packed(special_characters.values())})])
    wait_for(seen.exists, "it has seen them")
    assert set(seen.read_bytes().decode().split("\0")) >= {
        f"{name}={value}" for name, value in special_characters.values().items()
    }


def test_waits_for_a_supervisord_that_is_slow_to_parse_the_longest_variable(
    supervised: Call, call: Call, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervised([service("a")])
    supervisord = psutil.Process(states(call, home)["a"]["pid"]).parent()
    assert supervisord
    reread, resume = Supervisor._reread, threading.Timer(_CALL_TIMEOUT + 1, supervisord.resume)

    def starved(self: Supervisor) -> Any:
        if not resume.ident:
            supervisord.suspend()
            resume.start()
        return reread(self)

    monkeypatch.setattr(Supervisor, "_reread", starved)
    value = "x" * 131_000
    result = supervised([service("a", secret_environment={VARIABLE: value})])
    resume.join()
    assert not result["failed"], result["msg"]
    process = psutil.Process(states(call, home)["a"]["pid"])
    wait_for(lambda: process.environ().get(VARIABLE) == value, "it has the variable")


def test_files_are_written_before_the_services_start_and_only_when_they_differ(
    supervised: Call, home: Path
) -> None:
    directory, file = home / "etc", home / "etc" / "a.conf"
    more = {
        "directories": [{"path": str(directory)}],
        # Only root can change a file's owner.
        "files": [{"path": str(file), "content": "secret-content", "owner": "nobody"}],
    }
    first = supervised([service("a", f"/usr/bin/tail -f {file}")], **more)
    assert {str(directory), str(file)} <= set(first["changed_paths"])
    assert "secret-content" not in str(first)
    assert file.stat().st_mode & 0o777 == 0o600
    assert supervised([service("a", f"/usr/bin/tail -f {file}")], **more)["changed"] is False


def test_check_mode_reports_without_changing(supervised: Call, call: Call, home: Path) -> None:
    planned = supervised([service("a")], check_mode=True)
    assert (planned["changed"], planned["started"]) == (True, ["a"])
    assert not home.exists()
    supervised([service("a"), service("b")])
    planned = supervised([service("a", fingerprint="2")], check_mode=True)
    assert (planned["restarted"], planned["removed"]) == (["a"], ["b"])
    assert sorted(states(call, home)) == ["a", "b"]
    assert supervised([service("a"), service("b")], check_mode=True)["changed"] is False


def test_rejects_unrepresentable_service_before_writing(supervised: Call, home: Path) -> None:
    assert "the value of A" in supervised([service("a", environment={"A": "1\n2"})])["msg"]
    assert not home.exists()


def test_supports_long_home_path(tmp_path: Path, call: Call, supervised: Call) -> None:
    long = tmp_path / ("x" * 110)
    socket = Layout(long).socket
    try:
        supervised([service("a")], home=str(long))
        assert str(socket).startswith("/tmp/clusterkit-")  # noqa: S108
        assert socket.exists()
        assert states(call, long)["a"]["state"] == "RUNNING"
    finally:
        control(call, long, "stopped")
    assert not socket.parent.exists()


def test_restarts_only_the_named_service(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a"), service("b")])
    before = states(call, home)
    result = control(call, home, "restarted", services=["a"])
    assert result["affected"] == ["a"]
    assert states(call, home)["a"]["pid"] != before["a"]["pid"]
    assert states(call, home)["b"]["pid"] == before["b"]["pid"]


def test_stopping_a_set_leaves_the_others_running(supervised: Call, call: Call, home: Path) -> None:
    supervised([service("a")], set_name="one")
    supervised([service("b")], set_name="two")
    result = control(call, home, "stopped", set="one")
    assert result["affected"] == ["a"]
    assert {name: s["state"] for name, s in states(call, home).items()} == {"a": "STOPPED", "b": "RUNNING"}
    assert control(call, home, "stopped", set="none")["changed"] is False


def test_stopping_everything_twice_changes_nothing_the_second_time(
    supervised: Call, call: Call, home: Path
) -> None:
    supervised([service("a")])
    first = control(call, home, "stopped")
    assert first["affected"] == ["a"]
    assert not (home / "supervisor" / "supervisord.pid").exists()
    assert control(call, home, "stopped")["changed"] is False


STUBBORN = "/bin/sh -c \"trap '' TERM; while :; do sleep 0.05; done\" {slot}"


def ignores_sigterm(pid: int) -> bool:
    (ignored,) = re.findall(r"^SigIgn:\s+(\w+)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
    return bool(int(ignored, 16) >> (signal.SIGTERM - 1) & 1)


def handed_over(name: str, command: str = "/bin/sleep 1000", **more: Any) -> dict[str, Any]:
    return service(name, command, handover=True, **more)


def promote(call: Call, home: Path, *names: str) -> dict[str, Any]:
    return control(call, home, "promoted", services=list(names))


def test_new_slot_runs_next_to_old_until_promoted(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a")])
    old = states(call, home)["a"]["pid"]
    joined = supervised([handed_over("a", "/bin/sleep 2000")])
    assert joined["joining"] == [{"name": "a.b", "replaces": "a"}]
    assert {name: s["state"] for name, s in states(call, home).items()} == {"a": "RUNNING", "a.b": "RUNNING"}
    assert states(call, home)["a"]["pid"] == old
    assert promote(call, home, "a.b")["affected"] == ["a"]
    wait_for(lambda: list(states(call, home)) == ["a.b"], "the old one has exited")
    again = supervised([handed_over("a", "/bin/sleep 2000")])
    assert again["changed"] is False, "deleting the replaced slot's definition is no change"
    assert "[program:a]" not in next((home / "supervisor/sets").iterdir()).read_text()


def only(call: Call, home: Path, name: str) -> bool:
    return list(states(call, home)) == [name]


def test_handover_can_return_to_first_slot(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a")])
    for command, name, old in [("/bin/sleep 2000", "a.b", "a"), ("/bin/sleep 3000", "a", "a.b")]:
        assert supervised([handed_over("a", command)])["joining"] == [{"name": name, "replaces": old}]
        assert promote(call, home, name)["affected"] == [old]
        wait_for(functools.partial(only, call, home, name), "the old one has exited")


def test_retired_slot_is_not_awaited_or_restarted(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a", STUBBORN, stop_timeout=1000)])
    old = states(call, home)["a"]["pid"]
    wait_for(lambda: ignores_sigterm(old), "it is stubborn")
    supervised([handed_over("a")])
    promote(call, home, "a.b")
    assert states(call, home)["a"]["state"] == "RETIRING"
    assert supervised([handed_over("a")])["changed"] is False
    assert control(call, home, "restarted")["affected"] == ["a.b"]
    assert states(call, home)["a"] == states(call, home)["a"] | {"pid": old, "state": "RETIRING"}
    assert supervised([handed_over("a", "/bin/sleep 3000")])["joining"] == [
        {"name": "a.c", "replaces": "a.b"}
    ]
    os.kill(old, signal.SIGKILL)
    wait_for(lambda: "a" not in states(call, home), "the old one has exited")


def test_failed_new_slot_is_removed_and_old_keeps_running(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a"), handed_over("b")])
    before = states(call, home)
    command = "/bin/sh -c 'echo what is wrong; exit 3'"
    failed = supervised([handed_over("a", command, start_seconds=20), handed_over("b", "/bin/sleep 2000")])
    assert failed["failed"]
    assert "a.b does not stay up" in failed["msg"]
    assert "(exit status 3)" in failed["msg"]
    assert failed["msg"].count("what is wrong") == 1, "it is not tried again"
    after = states(call, home)
    assert {n: s["pid"] for n, s in after.items()} == {n: s["pid"] for n, s in before.items()}
    assert supervised([handed_over("a"), handed_over("b")])["joining"] == []


def holding(lock: Path, version: str, then: str = "exec sleep 1000", name: str = "a") -> dict[str, Any]:
    """Return a service that logs whether it gets ``lock``, which it holds until it is killed."""
    take = f"trap '' TERM; exec 9>{lock}; flock -n 9 && echo {version} >>{lock}.log || echo busy >>{lock}.log"
    return handed_over(name, f'/bin/sh -c "{take}; {then}"', stop_timeout=1)


def holders(lock: Path, count: int) -> list[str]:
    log = Path(f"{lock}.log")
    wait_for(lambda: log.exists() and len(log.read_text().split()) >= count, "it has tried the lock")
    return log.read_text().split()


@pytest.mark.parametrize(("then", "last"), [("promoted", []), ("discarded", ["one"]), ("", ["three"])])
def test_stop_first_never_runs_two_slots(
    supervised: Call, call: Call, home: Path, then: str, last: list[str]
) -> None:
    lock = home.with_name("model")
    supervised([holding(lock, "one")])
    holders(lock, 1)
    assert supervised([holding(lock, "two")], keep_serving=True, stop_first=["a"])["joining"] == [
        {"name": "a.b", "replaces": "a"}
    ]
    holders(lock, 2)
    if then:
        logged = control(call, home, then, services=["a.b"])["logged"]
        assert logged == ["a had been stopped, and was started again"] * len(last)
    else:  # the run was interrupted
        supervised([holding(lock, "three")], keep_serving=True, stop_first=["a"])
    assert holders(lock, 2 + len(last)) == ["one", "two", *last]
    assert {name: state["state"] for name, state in states(call, home).items()} == {
        "a" if last else "a.b": "RUNNING"
    }


def test_stop_first_covers_a_renamed_service(supervised: Call, call: Call, home: Path) -> None:
    lock = home.with_name("model")
    supervised([holding(lock, "one")])
    holders(lock, 1)
    applied = supervised([holding(lock, "two", name="b")], keep_serving=True, stop_first=["b"])
    holders(lock, 2)
    control(call, home, "discarded", services=["b"], leaving=applied["leaving"])
    assert holders(lock, 3) == ["one", "two", "one"]
    assert {name: state["state"] for name, state in states(call, home).items()} == {"a": "RUNNING"}


def test_stop_first_restarts_the_old_slot_if_the_new_one_cannot_start(
    supervised: Call, call: Call, home: Path
) -> None:
    lock = home.with_name("model")
    supervised([holding(lock, "one")])
    holders(lock, 1)
    failed = supervised([holding(lock, "two", then="exit 3") | {"start_seconds": 20}], stop_first=["a"])
    assert "a.b does not stay up" in failed["msg"]
    assert holders(lock, 3)[-1] == "one"
    assert {name: state["state"] for name, state in states(call, home).items()} == {"a": "RUNNING"}


def test_service_that_is_stopped_before_its_command_runs_gets_the_signal(
    supervised: Call, call: Call, home: Path
) -> None:
    """Until exec, a child of supervisord 4.3 has its parent's signal handlers, and so ignores SIGTERM."""
    supervised([service("a", stop_timeout=1000)])
    backend = Supervisor(SimpleNamespace(params={"home": home}, check_mode=False))

    def suspend_a_child_before_exec() -> psutil.Process | None:
        backend.stop(["a"])
        backend._call("startProcess", "a", False)
        child = psutil.Process(backend.states(["a"])["a"].pid)
        child.suspend()
        wait_for(lambda: child.status() == psutil.STATUS_STOPPED, "the child is suspended")
        if "/bin/sleep" not in child.cmdline():
            return child
        child.resume()
        return None

    child = eventually(suspend_a_child_before_exec, what="a child is caught between fork and exec")
    threading.Timer(0.5, child.resume).start()
    backend.retire(["a"])
    try:
        wait_for(lambda: not child.is_running(), "it has exited")
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()


def test_discarded_slot_is_removed_completely(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a")])
    pid = states(call, home)["a"]["pid"]
    (home / "log" / "a.b.log").write_text("of an earlier one\n")
    joined = supervised([handed_over("a", "/bin/sh -c 'echo of this one; exec sleep 2000'")])
    assert joined["pids"] == {"a.b": states(call, home)["a.b"]["pid"]}
    wait_for(lambda: "this" in (home / "log" / "a.b.log").read_text(), "it has logged")
    discarded = control(call, home, "discarded", services=["a.b"], log_starts=joined["log_starts"])
    assert discarded["affected"] == ["a.b"]
    assert discarded["logged"] == [f"a.b:\nFrom {home}/log/a.b.log:\n  of this one"]
    assert {name: s["pid"] for name, s in states(call, home).items()} == {"a": pid}
    assert supervised([handed_over("a")])["changed"] is False


def test_discard_reports_how_a_silent_slot_exited_although_it_was_restarted(
    supervised: Call, call: Call, home: Path
) -> None:
    supervised([handed_over("a")])
    joined = supervised([handed_over("a", "/bin/sleep 2000")])
    os.kill(joined["pids"]["a.b"], signal.SIGKILL)
    wait_for(lambda: states(call, home)["a.b"]["pid"] not in {0, joined["pids"]["a.b"]}, "it has restarted")
    options = {"services": ["a.b"], "log_starts": joined["log_starts"], "exited": ["a.b"]}
    (logged,) = control(call, home, "discarded", **options)["logged"]
    assert logged.startswith("a.b: terminated by SIGKILL\nNo output in")


def test_removed_service_keeps_serving_until_later_run(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a")])
    pid = states(call, home)["a"]["pid"]
    for _ in range(2):  # the second run follows an interrupted one
        result = supervised([handed_over("b")], keep_serving=True)
        assert (result["leaving"], result["joining"]) == (["a"], [{"name": "b", "replaces": ""}])
    promote(call, home, "b")
    assert states(call, home)["a"]["pid"] == pid
    assert supervised([handed_over("b")])["retired"] == ["a"]


def test_removed_service_with_slots_stops_in_background(supervised: Call, call: Call, home: Path) -> None:
    supervised([handed_over("a", STUBBORN, stop_timeout=1000), service("b")])
    wait_for(lambda: ignores_sigterm(states(call, home)["a"]["pid"]), "it is stubborn")
    left = supervised([service("b")])
    assert (left["retired"], left["removed"]) == (["a"], [])
    assert states(call, home)["a"]["state"] == "RETIRING"
    os.kill(states(call, home)["a"]["pid"], signal.SIGKILL)
    wait_for(lambda: list(states(call, home)) == ["b"], "it has exited")
    assert supervised([service("b")])["changed"] is False
    assert "[program:a]" not in next((home / "supervisor/sets").iterdir()).read_text()
