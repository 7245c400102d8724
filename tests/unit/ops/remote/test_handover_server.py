"""The command through which Ansible runs readiness checks in the releasing process."""

from __future__ import annotations

import json
import subprocess
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from celery import Celery

from clusterkit.ops.remote import handover, handover_server
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    import pytest

NODES = [json.dumps([{"name": "worker-cpu.b", "replaces": "worker-cpu"}]), json.dumps({"cpu": ["cpu"]})]


def connect() -> Celery:
    return Celery(broker="memory://", set_as_current=False)


def start(command: list[str], host: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*command, host, *NODES], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


def finish(client: subprocess.Popen[str]) -> tuple[str, str, int]:
    return (*client.communicate(timeout=60), client.returncode)


def test_checks_hosts_concurrently_and_reports_each_result(monkeypatch: pytest.MonkeyPatch) -> None:
    both = threading.Barrier(2, timeout=60)

    def wait(_: Celery, pairs: list[handover.Pair], _deadline: float, **__: object) -> dict[str, str]:
        both.wait()
        return {pair.new: "does not answer" for pair in pairs if pair.new.endswith("h2")}

    monkeypatch.setattr(handover, "wait", wait)
    checks = Checks(120)
    with handover_server.serving(connect, checks) as command:
        ready, failed = start(command, "h1"), start(command, "h2")
        assert finish(ready) == ("", "", 0)
        reason = "cpu.b@h2 does not answer after 120 s\n"
        assert finish(failed) == ("worker-cpu.b\n", reason, 1)
    assert checks.timed_out


def test_ready_nodes_fail_if_the_watch_refuses_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "wait", lambda *_, **__: {})
    checks = Checks(120, lambda _, pairs, __: "worse" if pairs[0].old == "cpu@h2" else "")
    with handover_server.serving(connect, checks) as command:
        assert finish(start(command, "h1")) == ("", "", 0)
        assert finish(start(command, "h2")) == ("", "worse\n", 1)
    assert not checks.timed_out


def test_fails_if_the_cluster_is_unreachable() -> None:
    def refuse() -> Celery:
        raise ClusterUnreachableError("no broker")

    with handover_server.serving(refuse, Checks(120)) as command:
        assert finish(start(command, "h1")) == ("", "cannot check the new worker nodes: no broker\n", 1)


def test_hosts_share_an_app_and_its_backend_once_the_cluster_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    backends: list[object] = []
    monkeypatch.setattr(handover, "wait", lambda app, *_, **__: backends.append(app.backend) or {})
    connecting = mock.Mock(side_effect=[ClusterUnreachableError("no broker"), connect(), connect()])
    with handover_server.serving(connecting, Checks(120)) as command:
        assert [finish(start(command, host))[2] for host in ("h1", "h2", "h3")] == [1, 0, 0]
    assert backends[0] is backends[1]


def test_socket_is_private_and_the_command_fails_without_it() -> None:
    with handover_server.serving(connect, Checks(120)) as command:
        assert Path(command[-1]).parent.stat().st_mode & 0o077 == 0
    assert finish(start(command, "h1"))[2] == 1


def test_stops_checking_when_the_command_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    polled, finished, wait = threading.Event(), threading.Event(), handover.wait

    def recorded(*arguments: Any, **options: Any) -> dict[str, str]:
        reasons = wait(*arguments, **options)
        finished.set()
        return reasons

    monkeypatch.setattr(handover, "_is_listening", lambda *_: polled.set())
    monkeypatch.setattr(handover, "wait", recorded)
    with handover_server.serving(connect, Checks(120)) as command, start(command, "h1") as client:
        assert polled.wait(60)
        assert not finished.is_set()
        client.kill()
        assert finished.wait(60)
