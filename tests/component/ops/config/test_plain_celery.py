"""An export connects a program that is written for stock Celery, through the runtime that it contains."""

from __future__ import annotations

import sys
import sysconfig
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery.backends import base

from clusterkit.ops.config import plain_celery
from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.state.credentials import pki
from clusterkit.runtime import __version__
from clusterkit.runtime.contract.headers import SENT
from tests.support.clients import nodeclient
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import printed_lines
from tests.support.inputs import vaults
from tests.support.servers.resultstore import ADDRESSES, Store, cluster_file, wait_until
from tests.support.stock import stockcelery
from tests.support.stock.stockcelery import export

LIVE = {"producers": [{"name": "web", "queues": ["cpu", "io"], "revoke": True}]}
READ = """
from celery import Celery
from clusterkit.runtime.core.store.connection import without_retries

try:
    with without_retries():
        print(Celery().AsyncResult("one").result)
except Exception as error:
    print(error)
"""
SAVE = """
from celery import Celery
from redbeat import RedBeatSchedulerEntry

app = Celery()
app.conf.update(redbeat_redis_url="redis://127.0.0.1:1", redbeat_key_prefix="own:")
print(RedBeatSchedulerEntry("report", "add", 60, app=app).save().key)
"""


class TlsStore(Store):
    """A store that accepts only TLS, with the certificate files in its home."""

    def run(self, name: str, address: str, port: int, settings: list[str]) -> None:
        tls = [f"tls-port {port}", "tls-replication yes", "tls-auth-clients no"]
        files = [f"tls-{kind}-file {self.home / kind}" for kind in ("cert", "key", "ca-cert")]
        super().run(name, address, 0, [*tls, *files, *settings])

    def admin(self, address: str, port: int = 0, user: str = "operator", **more: Any) -> Any:
        return super().admin(address, port, user, ssl=True, ssl_ca_certs=self.home / "ca-cert", **more)


@pytest.mark.parametrize("replicated", [False, True], ids=["one server", "Sentinel"])
@pytest.mark.parametrize("program", ["Celery", pytest.param("Node", marks=pytest.mark.long)])
def test_reads_results_only_from_a_verified_server(tmp_path: Path, program: str, replicated: bool) -> None:
    keys = vaults.certificates(tmp_path / "pki", {"store": pki.Identity(("store",), ADDRESSES)})
    server = keys.hosts["store"]
    for name, text in {"cert": server.certificate, "key": server.key, "ca-cert": keys.ca}.items():
        (tmp_path / name).write_text(text)
    store = TlsStore(tmp_path, replicated)
    file = store.file("producer-app")
    file = replace(file, ca_file="ca.pem", result_url=file.result_url.replace("redis:", "rediss:"))
    export(Producer(name="app"), file, tmp_path)

    def read(seconds: int) -> list[str]:
        if program == "Celery":
            return stockcelery.run(READ, tmp_path)
        wait = f'await show(wait(cluster, "one", {{ timeout: {seconds * 1_000} }}))'
        return nodeclient.run(wait, tmp_path / "cluster.json")

    try:
        store.start()
        result: Any = '{"task_id": "one", "status": "SUCCESS", "result": 42}'
        result = result if replicated else base.compress_payload(result, "gzip")
        wait_until(
            "the master accepts writes", lambda: store.admin(ADDRESSES[0]).set("celery-task-meta-one", result)
        )
        (tmp_path / "ca.pem").write_text(keys.ca)
        assert read(200) == ["42"]
        planner = replace(file, result_url=file.result_url.replace("producer-app", "producer-planner"))
        export(Producer(name="planner", results=False), planner, tmp_path)
        assert store.admin(ADDRESSES[0]).exists(*stockcelery.run(SAVE, tmp_path))
        export(Producer(name="app"), file, tmp_path)
        (tmp_path / "ca.pem").write_text(vaults.certificates(tmp_path / "other", {}).ca)
        assert ("CERTIFICATE_VERIFY_FAILED" if program == "Celery" else "has no result") in read(2)[0]
    finally:
        store.stop()


@pytest.fixture(scope="module")
def folder(live: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = replace(live.file("producer-web"), tasks={"add": "cpu"})
    export(Producer(name="web"), file, folder := tmp_path_factory.mktemp("web"))
    return folder


def sent(live: LiveCluster, queue: str, number: int) -> list[str]:
    """Remove the messages in ``queue``, and return their arguments. clusterkit must have sent each."""
    messages = live.take(queue, number)
    assert all(SENT in message.headers for message in messages)
    return sorted(message.headers["argsrepr"].strip("[(',)]") for message in messages)


#: As after `load_dotenv(override=True)`.
REDIRECTED = """
import os, threading
from celery import Celery, shared_task
from kombu import Exchange, Queue

OLD = "redis://127.0.0.1:1"
os.environ.update(CELERY_BROKER_URL=OLD, CELERY_RESULT_BACKEND=OLD)
"""
FIRST_CALLS = """
os.environ["CELERY_BROKER_WRITE_URL"] = OLD
Celery().send_task("add", ["name"])
Celery().signature("add", ["signature"]).delay()
def add(_): ...
Celery().task(add, name="add", lazy=False, shared=False).delay("task")
print(Celery().AsyncResult("unknown").state)
app = Celery()
app.control.revoke("revoked")
print(app.AsyncResult("revoked").backend.client.exists(revokes.KEY), type(app.control).__module__)

app, start = Celery(), threading.Barrier(16)
send = lambda: (start.wait(), app.send_task("add", ["thread"]))
threads = [threading.Thread(target=send) for _ in range(16)]
sys.setswitchinterval(1e-5)
[thread.start() for thread in threads], [thread.join() for thread in threads]
"""


def test_any_first_call_of_an_app_uses_the_cluster(live: LiveCluster, folder: Path) -> None:
    program = "import sys; from clusterkit.runtime.core.store import revokes" + REDIRECTED + FIRST_CALLS
    assert stockcelery.run(program, folder) == ["PENDING", "1 clusterkit.runtime.core.publish.control"]
    assert sent(live, "cpu", 19) == ["name", "signature", "task", *["thread"] * 16]


SETTINGS = """
own = {"broker_url": OLD, "result_backend": OLD, "task_always_eager": True, "broker_transport_options": {}}
own |= {"task_queues": [Queue("io", Exchange("media"), "feed")], "task_default_exchange": "media"}
prefixed = {f"CELERY_{name.upper()}": value for name, value in own.items()}

def send(app, name):
    result = app.send_task("add", [name], exchange="media", routing_key="feed")
    assert result.state == "PENDING" and app.connection_for_write().connection.confirm_publish
    assert not app.conf.task_always_eager

send(Celery(config_source=own), "source")
send(Celery(config_source={"BROKER_URL": OLD, "CELERY_QUEUES": own["task_queues"]}), "old names")
app = Celery()
app.conf.timezone
app.conf.update(own)
app.conf.broker_write_url = OLD
send(app, "assigned")
app.config_from_object(own)
app.conf.broker_url = OLD
send(app, "reloaded")

app = Celery(loader="app")
app.conf.update(own)
app.config_from_object("cluster_celery.settings")
send(app, "module")
from clusterkit.runtime import configure
send(configure(Celery(loader="app", config_source=own)), "own loader")
app = configure(Celery())
app.conf.update(own)
send(app, "library")

globals().update(prefixed)
os.environ["DJANGO_SETTINGS_MODULE"] = "__main__"
app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")
app.conf.timezone
app.conf.CELERY_BROKER_URL = OLD
send(app, "django")

@shared_task(name="shared", queue="io")
def shared(_): ...

thread = threading.Thread(target=shared.delay, args=["thread"])
thread.start(), thread.join()
"""


def test_no_later_variable_or_setting_redirects_a_task(live: LiveCluster, folder: Path) -> None:
    stockcelery.run(REDIRECTED + SETTINGS, folder)
    ways = ["source", "old names", "assigned", "reloaded", "module", "own loader", "library", "django"]
    assert sent(live, "io", 9) == sorted([*ways, "thread"])


LOADED_LATER = """
from celery import Celery
from clusterkit.runtime.compat.app import apps

app = Celery()
apps.when_loaded(app, lambda _: print("loaded"))  # as the pytest plugin does
print(app.amqp.router.route({}, "add")["queue"].name)
copy = app.conf.copy()
copy.broker_url = "own"
print(copy.broker_url, app.conf.broker_url)
"""


def test_a_deferred_callback_and_a_copy_of_the_settings_work(tmp_path: Path) -> None:
    export(Producer(name="web"), cluster_file(queues=("default", "cpu"), tasks={"add": "cpu"}), tmp_path)
    assert stockcelery.run(LOADED_LATER, tmp_path) == ["loaded", "cpu", "own memory://"]


ERRORS = """
import pickle
from amqp import AccessRefused
from celery import Celery
from celery.exceptions import QueueNotFound
from clusterkit.runtime import ClusterkitError
from kombu.exceptions import EncodeError

app = Celery()
for kind, call in (
    (AccessRefused, lambda: app.send_task("add", queue="default")),
    (QueueNotFound, lambda: app.send_task("add", queue="nowhere")),
    (EncodeError, lambda: app.send_task("add", ["x" * 2**24])),
    (ValueError, lambda: app.send_task("add", countdown=2**29)),
    (AccessRefused, app.control.ping),
    (AccessRefused, app.control.inspect().conf),
):
    try:
        call()
    except kind as error:
        print(isinstance(error, ClusterkitError), str(pickle.loads(pickle.dumps(error))) == str(error))
with app.connection_for_write() as connection:
    print(connection.default_channel.queue_declare("cpu", durable=True).queue)
"""


def test_errors_match_the_classes_of_celery_and_of_the_library(folder: Path) -> None:
    assert stockcelery.run(ERRORS, folder) == [*["True True"] * 6, "cpu"]


ORIGINS = """
import clusterkit.runtime.client, celery, redis

celery.Celery().send_task("add", ["bare"])
print(clusterkit.runtime.__file__, redis.__file__, sep="\\n")
"""


def test_a_program_needs_no_package_but_celery(live: LiveCluster, folder: Path, tmp_path: Path) -> None:
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if not entry.name.startswith(("redis", "packaging", "celery_", "clusterkit", "redbeat")):
            (tmp_path / entry.name).symlink_to(entry)
    variables = {"CELERY_LOADER": "cluster_celery.loader:Loader", "PYTHONPATH": f"{folder}:{tmp_path}"}
    origins = printed_lines([sys.executable, "-S", "-P", "-c", ORIGINS], variables)
    assert [Path(origin).is_relative_to(folder) for origin in origins] == [True, True]
    assert sent(live, "cpu", 1) == ["bare"]


def with_installed(name: str, version: str, folder: Path, setup: str = "") -> str:
    """Import the runtime beside a package, and return the runtime's version or the error."""
    export(Producer(name="web"), cluster_file(), folder)
    for path, text in {
        "clusterkit/runtime/__init__.py": f"__version__ = {version!r}",
        f"{name}-{version}.dist-info/METADATA": f"Name: {name}\nVersion: {version}\n",
    }.items():
        (folder / "site" / path).parent.mkdir(parents=True)
        (folder / "site" / path).write_text(text)
    program = f"import sys; {setup}\ntry: from clusterkit.runtime import __version__; print(__version__)"
    program += "\nexcept ImportError as error: print(error)"
    return printed_lines(
        [sys.executable, "-S", "-P", "-c", program], {"PYTHONPATH": f"{folder}:{folder}/site"}
    )[0]


@pytest.mark.parametrize(("installed", "used"), [("0.9", __version__), ("99.0", "99.0")])
def test_the_newer_of_two_runtimes_is_used(tmp_path: Path, installed: str, used: str) -> None:
    assert with_installed("celery_clusterkit_runtime", installed, tmp_path) == used


def test_the_first_import_names_a_python_or_redis_py_that_is_too_old(tmp_path: Path) -> None:
    assert "needs redis-py 5 or later, but the program has 4.6.0" in with_installed(
        "redis", "4.6.0", tmp_path
    )
    error = with_installed("other", "1", tmp_path / "old", "sys.version_info = (3, 10, 9)")
    assert "needs Python 3.11 or later, but the program runs on Python 3.10" in error


def test_a_new_export_removes_old_code_and_rewrites_only_what_differs(tmp_path: Path) -> None:
    _, package = plain_celery.write_code(tmp_path)
    (package / "obsolete.py").touch()
    (package / "loader.py").write_text("changed")
    before = (package / "__init__.py").stat().st_mtime_ns
    plain_celery.write_code(tmp_path)
    written = {
        str(path.relative_to(tmp_path)): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()
    }
    assert written == plain_celery.code()
    assert (package / "__init__.py").stat().st_mtime_ns == before
