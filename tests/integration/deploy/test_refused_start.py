"""A node exits if it cannot start, and reports a receiver that fails, so that a deployment can show why."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.health import problems, status
from clusterkit.ops.remote import session
from tests.support.clusters import everypool
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.live_services()
LIVE = everypool.LIVE
FAILING = """
import logging.config
from celery import Celery, signals
app = Celery("failing")

@app.task(name="work")
def work():
    pass

def connect(**_):
    raise ConnectionError("no database")

for name in ("celeryd_init", "worker_ready", "worker_process_init"):
    getattr(signals, name).connect(connect)
signals.task_prerun.connect(lambda **_: 1 / 0, weak=False)
# This disables the existing loggers, as in many Django projects.
signals.after_setup_logger.connect(lambda **_: logging.config.dictConfig({"version": 1}), weak=False)
"""


def test_a_node_exits_after_three_refused_declarations(cluster: LocalCluster, tmp_path: Path) -> None:
    with closing(Workers(cluster, "default", tmp_path, "refusedapp")) as workers:
        name = workers.launch(ENTRY, "--concurrency", "1", CLUSTERKIT_APP="refusedapp:app")
        workers.join(name)
        log = workers.log(name)
        assert workers.nodes[name].returncode == 1
    assert log.count("Connection to broker lost") == 2
    assert "PreconditionFailed: Queue.declare" in log.partition("Unrecoverable error")[2]


@pytest.mark.parametrize("pool", [pytest.param("prefork", marks=pytest.mark.gate), "gevent"])
def test_the_error_of_a_start_up_receiver_is_reported(
    cluster: LocalCluster, tmp_path: Path, pool: str
) -> None:
    with (
        closing(Workers(cluster, "default", tmp_path)) as workers,
        session.operator_app(cluster.model) as operator,
    ):
        (tmp_path / "modules" / "failing.py").write_text(FAILING)
        name = workers.launch(ENTRY, "--pool", pool, "--concurrency", "1", CLUSTERKIT_APP="failing:app")
        result = operator.send_task("work", queue="default")
        eventually(result.successful, what="the node runs a task", needs=[workers.nodes[name]])
        stats: Any = operator.control.inspect([name], timeout=WAIT_TIMEOUT, limit=1).stats()
    node = status._node_status(name, stats[name], [], 0)
    failed = {"celeryd_init", "worker_ready", *(["worker_process_init"] if pool == "prefork" else [])}
    assert node.start_errors.keys() == {f"failing.connect, a receiver of {signal}" for signal in failed}
    first, *_ = problems.of_start_errors(cluster.model, (node,))
    assert first.what.endswith("raised ConnectionError: no database")
    assert "add failing.connect to `ignored_start_errors`" in first.fix
    for ignored, reported in (("failing.connect", 0), ("failing.other", len(failed))):
        model = cluster.model.model_copy(update={"ignored_start_errors": (ignored,)})
        assert len(problems.of_start_errors(model, (node,))) == reported
