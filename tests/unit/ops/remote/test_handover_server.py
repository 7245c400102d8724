"""The socket through which Ansible runs readiness checks in the releasing process."""

from __future__ import annotations

import json
import socket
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


def start(path: str, host: str) -> socket.socket:
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(60)
    client.connect(path)
    client.sendall(json.dumps([host, *NODES]).encode() + b"\n")
    return client


def finish(client: socket.socket) -> tuple[str, ...]:
    with client, client.makefile() as reply:
        return tuple(json.load(reply))


def test_checks_hosts_concurrently_and_reports_each_result(monkeypatch: pytest.MonkeyPatch) -> None:
    both = threading.Barrier(2, timeout=60)

    def wait(_: Celery, pairs: list[handover.Pair], _deadline: float, **__: object) -> dict[str, str]:
        both.wait()
        return {pair.new: "does not answer" for pair in pairs if pair.new.endswith("h2")}

    monkeypatch.setattr(handover, "wait", wait)
    checks = Checks(120)
    with handover_server.serving(connect, checks) as path:
        ready, failed = start(path, "h1"), start(path, "h2")
        assert finish(ready) == ("", "")
        reason = "cpu.b@h2 does not answer after 120 s\n"
        assert finish(failed) == ("worker-cpu.b\n", reason)
    assert checks.timed_out


def test_ready_nodes_fail_if_the_watch_refuses_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "wait", lambda *_, **__: {})
    checks = Checks(120, lambda _, pairs, __: "worse" if pairs[0].old == "cpu@h2" else "")
    with handover_server.serving(connect, checks) as path:
        assert finish(start(path, "h1")) == ("", "")
        assert finish(start(path, "h2")) == ("", "worse")
    assert not checks.timed_out


def test_fails_if_the_cluster_is_unreachable() -> None:
    def refuse() -> Celery:
        raise ClusterUnreachableError("no broker")

    with handover_server.serving(refuse, Checks(120)) as path:
        assert finish(start(path, "h1")) == ("", "cannot check the new worker nodes: no broker")


def test_hosts_share_an_app_and_its_backend_once_the_cluster_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    backends: list[object] = []
    monkeypatch.setattr(handover, "wait", lambda app, *_, **__: backends.append(app.backend) or {})
    connecting = mock.Mock(side_effect=[ClusterUnreachableError("no broker"), connect(), connect()])
    with handover_server.serving(connecting, Checks(120)) as path:
        assert [bool(finish(start(path, host))[1]) for host in ("h1", "h2", "h3")] == [True, False, False]
    assert backends[0] is backends[1]


def test_socket_is_private_and_removed() -> None:
    with handover_server.serving(connect, Checks(120)) as path:
        assert Path(path).parent.stat().st_mode & 0o077 == 0
    assert not Path(path).exists()


def test_stops_checking_when_the_client_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    polled, finished, wait = threading.Event(), threading.Event(), handover.wait

    def recorded(*arguments: Any, **options: Any) -> dict[str, str]:
        reasons = wait(*arguments, **options)
        finished.set()
        return reasons

    monkeypatch.setattr(handover, "_is_listening", lambda *_: polled.set())
    monkeypatch.setattr(handover, "wait", recorded)
    with handover_server.serving(connect, Checks(120)) as path, start(path, "h1") as client:
        assert polled.wait(60)
        assert not finished.is_set()
        client.close()
        assert finished.wait(60)
