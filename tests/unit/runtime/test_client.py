"""`clusterkit.runtime.client` and `script`, without a cluster."""

from __future__ import annotations

import grp
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import celery.exceptions
import pytest
import redis.exceptions
from celery import Celery, uuid
from celery.result import AsyncResult, GroupResult

from clusterkit.runtime import client
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish.frames import CapturingProducer
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterUnreachableError,
    NoClusterError,
    TaskFailedError,
    WaitTimeoutError,
)
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers.resultstore import Store, cluster_file, running


@pytest.fixture
def app() -> Celery:
    return protect(client.ScriptApp("unit", broker="memory://", set_as_current=False))


def test_a_broker_that_hangs_leaves_time_for_the_others() -> None:
    file: Any = SimpleNamespace(cluster="unit")
    with socket.create_server(("127.0.0.1", 0)) as hangs:  # accepts connections but never replies
        urls = f"amqp://127.0.0.1:{hangs.getsockname()[1]};memory://"
        app = protect(client.ScriptApp("unit", broker=urls, set_as_current=False))
        assert client.connect_broker(app, file, 1.0).transport_cls == "memory"


def test_a_broker_that_fails_after_the_whole_timeout_leaves_the_others_their_turn(monkeypatch) -> None:
    def through_ssh(*_: Any) -> None:  # as the command's first attempt to reach a dead host
        time.sleep(0.3)
        raise TimeoutError

    monkeypatch.setattr(socket.socket, "connect", through_ssh)
    file: Any = SimpleNamespace(cluster="unit")
    app = protect(client.ScriptApp("unit", broker="amqp://127.0.0.1:1;memory://", set_as_current=False))
    assert client.connect_broker(app, file, 0.2).transport_cls == "memory"


@pytest.mark.parametrize("server", ["broker", "store"])
@pytest.mark.parametrize("fault", ["no route", "frozen", "stopped"])
def test_a_script_without_a_route_is_not_sent_to_the_status(server: str, fault: str) -> None:
    # With a full backlog, Linux drops the handshake's packets, as a firewall does.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0 if fault == "no route" else 100) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        if fault == "stopped":
            listener.close()
        file = cluster_file(result_url=f"redis://user:password@{address}/0")
        app = protect(client.ScriptApp("unit", broker=f"amqp://{address}", set_as_current=False))
        connect = partial(client.connect_broker, app) if server == "broker" else client._check_result_store
        with pytest.raises(ClusterUnreachableError) as caught:
            connect(file, 0.1)
    assert (f"no route to {address}" in caught.value.next_step) == (fault == "no route")
    assert ("clusterkit status" in caught.value.next_step) == (fault != "no route")


@pytest.mark.parametrize(("options", "ignored"), [({}, False), ({"ignore_result": True}, True)])
def test_send_task_keeps_the_result_by_default(app: Celery, options: dict[str, Any], ignored: bool) -> None:
    producer = CapturingProducer(app.connection_for_write())
    result = app.send_task("shop.ping", queue=app.amqp.default_queue, producer=producer, **options)
    headers = producer.captured[0].content.properties["application_headers"]
    assert (headers["ignore_result"], result.ignored) == (ignored, ignored)


def test_script_app_keeps_the_results_of_chained_tasks(app: Celery) -> None:
    last = app.signature("shop.ping")
    (app.signature("shop.ping") | last).freeze()
    assert last.options["ignore_result"] is False


def test_wait_refuses_an_ignored_result(app: Celery) -> None:
    ignored, kept = AsyncResult("ignored", app=app), AsyncResult("kept", app=app)
    ignored.ignored = True
    both = GroupResult("both", [kept, ignored], app=app)
    for result in (ignored, both, GroupResult("outer", [both], app=app)):
        with pytest.raises(BadInputError, match="task ignored ignores its result") as refused:
            client.wait(result)
        assert "ignore_result=False" in refused.value.next_step


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.mark.parametrize("shape", ["task", "group", "chain", "nested group", "group in a chain"])
@pytest.mark.parametrize(
    "error",
    [
        redis.exceptions.ConnectionError("of the task"),
        celery.exceptions.TimeoutError("of the task"),
        WaitTimeoutError("of the task"),
        ValueError("of the task"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_any_exception_of_a_task_becomes_task_failed_error(
    store: Store, error: Exception, shape: str
) -> None:
    app = store.app("producer")
    result = failed = app.AsyncResult(uuid())
    store.app("worker").backend.mark_as_failure(failed.id, error)
    pending = app.GroupResult(uuid(), [app.AsyncResult(uuid())])
    if shape == "group":
        result = app.GroupResult(uuid(), [failed])
    elif shape == "chain":
        result = app.AsyncResult(uuid(), parent=failed)
    elif shape == "nested group":
        result = app.GroupResult(uuid(), [pending, app.GroupResult(uuid(), [failed])])
    elif shape == "group in a chain":
        result = app.GroupResult(uuid(), [app.AsyncResult(uuid())], parent=failed)
    with pytest.raises(TaskFailedError, match=f"failed: {type(error).__name__}: of the task"):
        client.wait(result, timeout=WAIT_TIMEOUT)


def test_a_nested_group_gives_a_nested_list(store: Store) -> None:
    app = store.app("producer")
    first, *others = tasks = [app.AsyncResult(uuid()) for _ in range(3)]
    for number, task in enumerate(tasks):
        store.app("worker").backend.mark_as_done(task.id, number)
    assert client.wait(app.GroupResult(uuid(), [first, app.GroupResult(uuid(), others)])) == [0, [1, 2]]


def test_a_timeout_of_the_wait_is_not_the_tasks_failure(store: Store) -> None:
    with pytest.raises(WaitTimeoutError, match=r"no result within 0\.1 s"):
        client.wait(store.app("producer").AsyncResult(uuid()), timeout=0.1)


def test_an_error_of_the_progress_callback_is_not_the_tasks_failure(store: Store) -> None:
    app, task_id = store.app("producer"), uuid()
    store.app("worker").backend.mark_as_done(task_id, 1)

    def on_progress(done: int, total: int) -> None:
        raise ValueError(done, total)

    with pytest.raises(ValueError, match="1, 1"):
        client.wait(app.GroupResult(uuid(), [app.AsyncResult(task_id)]), on_progress=on_progress)


@pytest.mark.parametrize(
    ("main", "code"),
    [
        ("print('x' * 100_000)", 0),
        ("Console().print('x')", 0),
        ("argparse.ArgumentParser().error('usage')", 2),
    ],
)
def test_run_exits_quietly_on_a_closed_stdout(main: str, code: int) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    script = (
        "import argparse; from rich.console import Console; from clusterkit.runtime import script;"
        f"script.run(lambda: {main})"
    )
    done = subprocess.run([sys.executable, "-c", script], stdout=writing, stderr=subprocess.PIPE, check=False)
    os.close(writing)
    assert done.returncode == code, done.stderr
    assert bool(done.stderr) == bool(code)


#: The parts of a client file's path that another user could have planted.
PARTS = (".cluster", ".cluster/unit", ".cluster/unit/client.json")
NOBODY = 65_534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with a client file that is found from the working directory below it."""
    (tmp_path / ".cluster" / "unit").mkdir(parents=True)
    (tmp_path / PARTS[-1]).touch()
    for part in PARTS:
        (tmp_path / part).chmod(0o755)
    (tmp_path / "below").mkdir()
    monkeypatch.chdir(tmp_path / "below")
    assert client.find_file("unit") == tmp_path / PARTS[-1]
    return tmp_path


@pytest.mark.parametrize("part", PARTS)
def test_find_file_refuses_a_world_writable_path(checkout: Path, part: str) -> None:
    (checkout / part).chmod(0o757)
    with pytest.raises(NoClusterError, match=f"{part} is writable by other users"):
        client.find_file("unit")


@pytest.mark.component
@as_root
@pytest.mark.parametrize("part", PARTS)
def test_find_file_refuses_a_path_of_another_user(checkout: Path, part: str) -> None:
    os.chown(checkout / part, NOBODY, -1)
    with pytest.raises(NoClusterError, match=f"{part} belongs to another user") as refused:
        client.find_file("unit")
    assert "CLUSTERKIT_CONFIG" in refused.value.next_step


@pytest.mark.component
@as_root
def test_find_file_refuses_a_link_of_another_user(checkout: Path) -> None:
    link = checkout / "below" / ".cluster"
    link.symlink_to(checkout / ".cluster")
    assert client.find_file("unit").is_relative_to(link)
    os.lchown(link, NOBODY, -1)
    with pytest.raises(NoClusterError, match="belongs to another user"):
        client.find_file("unit")


@pytest.mark.component
@as_root
def test_find_file_accepts_group_write_only_for_the_owners_private_group(checkout: Path) -> None:
    (checkout / ".cluster").chmod(0o775)  # umask 002
    assert client.find_file("unit")
    os.chown(checkout / ".cluster", -1, grp.getgrnam("users").gr_gid)
    with pytest.raises(NoClusterError, match="writable by other users"):
        client.find_file("unit")


def test_connect_explains_a_cluster_name_that_was_passed_as_the_app() -> None:
    with pytest.raises(TypeError, match=r"did you mean connect\(cluster='local'\)"):
        client.connect("local")
