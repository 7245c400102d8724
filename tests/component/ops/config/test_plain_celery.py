"""The exported settings connect stock Celery to a result store with TLS, with and without Sentinel."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery.backends import base

from clusterkit.ops.config import cluster_files
from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.state.credentials import pki
from clusterkit.runtime.contract.headers import SENT
from tests.support.clients import nodeclient
from tests.support.inputs import vaults
from tests.support.servers.resultstore import ADDRESSES, Store, cluster_file, wait_until
from tests.support.stock import stockcelery
from tests.support.stock.stockcelery import export

READ = """
from celery import Celery

try:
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
SEND = """
from celery import Celery

app = Celery()
with app.connection_for_write() as connection:
    app.amqp.default_queue(connection).queue_declare()
    app.amqp.default_exchange(connection).declare()
    app.amqp.default_queue(connection).queue_bind()
    def add(x, y=0): ...
    app.task(add, name="add").delay(1)
    headers = app.amqp.default_queue(connection).get().headers
    print(*headers, *headers.values(), sep="\\n")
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
    cluster_files.write(file, tmp_path / "cluster.json")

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
        refusal = "No master found" if replicated else "CERTIFICATE_VERIFY_FAILED"
        assert (refusal if program == "Celery" else "has no result") in read(2)[0]
    finally:
        store.stop()


def test_sends_with_a_publish_time_and_without_access_to_results(tmp_path: Path) -> None:
    export(Producer(name="sensor", results=False), cluster_file(), tmp_path)  # no result store is running
    assert {SENT, "add(x, y=...)"} <= set(stockcelery.run(SEND, tmp_path))


def test_routes_apply_if_the_router_is_created_before_the_configuration_is_loaded(tmp_path: Path) -> None:
    """That is the order in the `send_task` of Celery 5.5 and 5.6."""
    export(Producer(name="web"), cluster_file(queues=("default", "cpu"), tasks={"add": "cpu"}), tmp_path)
    program = "import celery; print(celery.Celery().amqp.router.route({}, 'add')['queue'].name)"
    assert stockcelery.run(program, tmp_path) == ["cpu"]


TWO_CALLS = """
import celery

router = celery.Celery().amqp.router
router.route({"queue": "default", "priority": 7, "headers": {"tenant": "acme"}}, "add")
second = router.route({}, "add")
print(second["queue"].name, second["priority"], second.get("headers"), sep="\\n")
"""


def test_a_call_does_not_inherit_the_options_of_an_earlier_one(tmp_path: Path) -> None:
    export(Producer(name="web"), cluster_file(queues=("default", "cpu"), tasks={"add": "cpu"}), tmp_path)
    assert stockcelery.run(TWO_CALLS, tmp_path) == ["cpu", "None", "None"]


FORK = """
import os
from celery import Celery

app = Celery()

def connection():
    with app.producer_or_acquire() as producer:
        return producer.connection

parents = connection()
if not os.fork():
    print(connection() is parents, flush=True)
    os._exit(0)
os.wait()
print(connection() is parents)
"""


def test_a_forked_web_process_does_not_publish_on_its_parents_connection(tmp_path: Path) -> None:
    export(Producer(name="web"), cluster_file(), tmp_path)
    assert stockcelery.run(FORK, tmp_path) == ["False", "True"]


CUSTOM_OPTIONS = """
from celery import Celery
from kombu.transport.pyamqp import Channel

Celery().loader
print(Channel.prepare_message(None, "", 0, None, None, {"task": "add"}, {"user_id": 7}).properties)
"""


def test_custom_options_are_sent_in_a_header(tmp_path: Path) -> None:
    export(Producer(name="web"), cluster_file(), tmp_path)
    headers = {"task": "add", "clusterkit-properties": '{"user_id": 7}'}
    (line,) = stockcelery.run(CUSTOM_OPTIONS, tmp_path)
    assert f"'application_headers': {headers}" in line
    assert "'user_id'" not in line


CHANGED_LIBRARY = """
from celery import Celery
from celery.app import base, routes

{change}
try:
    Celery().loader
except RuntimeError as error:
    print(error)
"""


@pytest.mark.parametrize(
    ("change", "target"),
    [
        ("routes.Router.route = lambda self, name, options: None", "celery.app.routes:Router.route"),
        ("del base.calculate_routing_key", "celery.app.base:calculate_routing_key"),
    ],
)
def test_the_loader_refuses_a_library_whose_target_has_changed(
    tmp_path: Path, change: str, target: str
) -> None:
    export(Producer(name="web"), cluster_file(), tmp_path)
    (error,) = stockcelery.run(CHANGED_LIBRARY.format(change=change), tmp_path)
    assert f"needs {target}(" in error
