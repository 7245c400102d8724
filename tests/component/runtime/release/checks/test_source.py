"""The search of an app's code finds the calls that a cluster treats differently, and only those."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.inventory import loader
from clusterkit.runtime import client
from clusterkit.runtime.release.checks.findings import RULES
from tests.support.checks.app_findings import subjects
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import ROOT, eventually

TASKS = """\
import enum
from celery import Celery

class Queues(str, enum.Enum):
    VIDEO = "video"
app = Celery("shop", broker="redis://:hunter2@old/0", backend="db+sqlite:///results.db")

@app.task(bind=True)
def work(self):
    app.control.inspect().active()
    work.apply_async(queue="mail")
    work.s().set(queue=Queues.VIDEO)
    work.apply_async(queue=self.name)
    self.backend.client.lock("report")
    open("report.csv", "w"), open("/srv/report.csv", "w"), open("template.txt"), open(self.name, "w")
    raise Reject("busy", requeue=True)

__import__("redbeat")  # as Sentry does
"""
#: Never imported, like the views of a web app.
VIEWS = """\
redis.Redis.from_url("redis://:hunter2@old").llen("celery")
redis.from_url(settings.CELERY_BROKER_URL)
Redis(url=os.environ["BROKER_URL"])
connection.default_channel.client.keys()
app.control.ping()
AsyncResult(task_id).revoke()
task.forget()
app.control.purge()
# r.llen("in a comment")
redis.from_url(settings.CACHE_URL), token.revoke(), cache.forget(), Worker(queue="threads"), "\\d"
from redbeat import RedBeatSchedulerEntry as Entry
current_app.backend.set("hits", 1), self.backend.set("mail", 1), app.backend.get_task_meta(task_id)
sqlite3.connect("orders.db"), sqlite3.connect(":memory:"), sqlite3.connect("/srv/db"), open("script.log", "w")
Reject("bad"), Reject("bad", False), Reject("bad", requeue=False)
sender.scheduler.add(name="init", task="work", schedule=5)
backend.store_result(headers["id"], None, "SENT")
work.apply_async(priority=0), Ticket(priority=0)
def length():
    if not settings.BROKER.startswith("redis://"):
        return 0
    return client.llen("celery")
"""
BASE_CLASS = """\
class Revocable(celery.Task):
    def __call__(self):
        self.stop_if_revoked(), self.app.control.ping()
    def stop_if_revoked(self):
        is_revoked(self.request.id)
    def apply_async(self):
        self.app.control.inspect()
def is_revoked(task_id):
    return task_id in app.control.inspect().revoked()
"""


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("site") / "app-source"
    files = {"shop.py": TASKS, "web/views.py": VIEWS, "web/tests/views.py": VIEWS, "web/old.py": "r.llen( ="}
    for name, text in (files | {"web/base.py": BASE_CLASS}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "shop:app"]
    done = subprocess.run(command, cwd=folder, env={}, capture_output=True, text=True, check=True)
    assert ("hunter2" in done.stdout, done.stderr) == (False, "")
    return json.loads(done.stdout)


def test_finds_the_calls_in_an_unpackaged_app_but_not_in_its_tests(manifest: Any) -> None:
    assert manifest["broker"] == "redis"
    assert manifest["source"]["calls"] == {
        "inspect_in_task": [
            "shop.py:10: control.inspect()",
            "web/base.py:3: control.ping()",
            "web/base.py:9: control.inspect()",
        ],
        "redis": [
            "web/views.py:1: from_url.llen()",
            "web/views.py:2: redis.from_url()",
            "web/views.py:3: Redis()",
            "web/views.py:4: default_channel.client",
        ],
        "redis_branch": ["web/views.py:21: client.llen()"],
        "priority": ["web/views.py:17"],
        "inspect": [
            "web/base.py:7: control.inspect()",
            "web/base.py:9: control.inspect()",
            "web/views.py:5: control.ping()",
        ],
        "revoke": ["web/views.py:6: AsyncResult.revoke()"],
        "forget": ["web/views.py:7: task.forget()"],
        "control": ["web/views.py:8: control.purge()"],
        "redbeat": ["web/views.py:11 imports redbeat"],
        "store": [
            "shop.py:14: backend.client",
            "web/views.py:12: backend.set()",
            "web/views.py:16: backend.store_result()",
        ],
        "relative": ["shop.py:15: open()", "web/views.py:13: sqlite3.connect()"],
        "entry": ["web/views.py:15: scheduler.add()"],
        "requeue": ["shop.py:16: Reject()"],
    }


def test_the_clusters_url_cures_only_redis_calls_behind_a_test_of_the_broker(manifest: Any) -> None:
    cluster = loader.load("local", ROOT)
    finding = RULES["redis-branch"].apply(cluster, manifest | {"broker_variables": ["SHOP_BROKER"]})
    assert finding
    assert "`SHOP_BROKER: $CLUSTERKIT_BROKER_URL`" in finding.fix
    cured = manifest | {"broker": "amqp", "has_cluster_url": True}
    assert not RULES["redis-branch"].apply(cluster, cured)
    assert subjects("redis-broker-access", cluster, cured) == manifest["source"]["calls"]["redis"]


def test_reports_own_keys_relative_paths_and_requeues(manifest: Any) -> None:
    def found(name: str, backend: str) -> list[str]:
        return subjects(
            name, loader.load("local", ROOT).model_copy(update={"result_backend": backend}), manifest
        )

    calls = manifest["source"]["calls"]
    assert (found("result-store-access", "cluster"), found("result-store-access", "app")) == (
        calls["store"],
        [],
    )
    assert found("relative-paths", "cluster") == calls["relative"]
    assert found("relative-paths", "app") == ["the setting result_backend", *calls["relative"]]
    assert found("rejected-tasks", "cluster") == calls["requeue"]
    assert found("added-entries", "cluster") == calls["entry"]
    assert found("redbeat-permission", "cluster") == calls["redbeat"]


def test_finds_the_queues_that_calls_name(manifest: Any) -> None:
    assert manifest["source"]["queues"] == {"mail": "shop.py:11", "video": "shop.py:12"}


def test_the_guides_function_returns_a_queues_length(live: LiveCluster) -> None:
    guide = Path(ROOT, "docs/howto/migrate.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec(re.findall(r"^def queue_length.*?(?=^```)", guide, re.MULTILINE | re.DOTALL)[0], names)  # noqa: S102
    producer = live.producer()
    assert names["queue_length"](producer, "io") == 0
    for priority in (None, 0, 9):
        producer.send_task("any.task", queue="io", priority=priority)
    eventually(lambda: names["queue_length"](producer, "io") == 3, what="the tasks are counted")


def test_a_task_that_inspects_is_not_told_to_use_the_operators_credentials(
    live: LiveCluster, tmp_path: Path
) -> None:
    (file := tmp_path / "worker.json").write_text(json.dumps(live.file("worker").to_json()))
    with client.connect(path=file) as app:

        @app.task(shared=False)
        def asks() -> None:
            app.control.ping(limit=1)

        error = asks.apply().result
    assert "no setting allows that in a task" in error.next_step
