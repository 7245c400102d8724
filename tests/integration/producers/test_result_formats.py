"""Every reader of the result store understands compressed results, in JSON and in the app's serializer."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import formatsapp
import pytest
from celery import Celery, chord
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store import settled
from clusterkit.runtime.executor import ClusterExecutor
from clusterkit.runtime.monitor import task_info
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster
from tests.support.stock import stockcelery
from tests.support.stock.stockcelery import export

pytestmark = pytest.mark.live_services()
LIVE = {"serializers": ["pickle"], "environment": {"C_FORCE_ROOT": "1"}}
#: Removes what Celery 5.7 has added for compressed results.
OLDER_CELERY = """
import celery.backends.base
celery.backends.base.decompress_payload = lambda payload: payload
app = celery.Celery(result_serializer="{}", result_compression="gzip")
print(app.AsyncResult("{}").result)
"""


@pytest.mark.parametrize(("serializer", "compression"), [("json", "gzip"), ("pickle", "bzip2")])
def test_every_reader_decodes_compressed_results(
    cluster: LocalCluster, app: Celery, tmp_path: Path, serializer: str, compression: str
) -> None:
    variables = {"CLUSTERKIT_APP": "formatsapp:app", "RESULT_FORMAT": f"{serializer} {compression}"}
    file = ClusterFile.load(cluster.home / "client.json")
    with (
        closing(Workers(cluster, "default", tmp_path, "formatsapp")) as workers,
        session.store(cluster.model) as store,
    ):
        workers.wait_until_ready(workers.launch(ENTRY, "--concurrency", "1", C_FORCE_ROOT="1", **variables))
        first, second = (app.signature("echo", [value], queue="default") for value in "ab")
        whole = chord([first, second], app.signature("echo", queue="default"), app=app)()
        assert whole.get(timeout=WAIT_TIMEOUT) == ["a", "b"]
        stored = settled.result(store, whole.id) or b""
        assert stored.startswith(b"\x00celery-compressed\x00application/x-gzip\x00")
        assert stored_results.decode(stored)["result"] == ["a", "b"]

        export(Producer(name="client"), file, tmp_path)
        assert stockcelery.run(OLDER_CELERY.format(serializer, whole.id), tmp_path) == ["['a', 'b']"]

        executor = ClusterExecutor(
            app=app, queue="default"
        )  # no `with`: it would wait forever after a failure
        future = executor.submit(formatsapp.overrun)
        assert isinstance(future.exception(timeout=WAIT_TIMEOUT), SoftTimeLimitExceeded)
        executor.shutdown()

        failed = app.send_task("fail", queue="default")
        failed.get(timeout=WAIT_TIMEOUT, propagate=False)
        assert "on purpose" in task_info.describe(store, file, failed.id)["error"]
