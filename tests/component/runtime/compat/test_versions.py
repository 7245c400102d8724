"""Degraded mode for a future Celery, which is simulated by changing the installed version's number."""

from __future__ import annotations

import subprocess
import sys

import pytest

from clusterkit.runtime.compat import versions
from tests.support.harness import ROOT

FUTURE = """
import celery, celery.app.defaults, celery.canvas, kombu
celery.VERSION, celery.__version__ = (5, 99, 0), "5.99.0"
freeze = celery.canvas.Signature.freeze
{change}
from clusterkit.runtime.configuration import protect
app = protect(celery.Celery(broker="memory://"))
assert celery.canvas.Signature.freeze is freeze
assert app.amqp.Producer is kombu.Producer
assert app.conf.task_acks_late and app.amqp.router.route(dict(), "any")["mandatory"]
print(app.WorkController(pool_cls="solo").stats()["clusterkit_degraded"])
"""
LIST_BACKPORTS = """
from clusterkit.runtime.core.store.backend import Backend
bases = (*Backend.__mro__, *Backend.ResultConsumer.__mro__)
print("backports:", [base.__name__ for base in bases if ".backports." in base.__module__])
"""


def run(change: str = "", then: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", FUTURE.format(change=change) + then]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_a_future_celery_gets_the_settings_but_no_patches() -> None:
    done = run()
    assert "'celery': '5.99.0'" in done.stdout, done.stderr


@pytest.mark.parametrize(("minor", "backports"), [(4, ["Backend", "ResultConsumer"]), (99, [])])
def test_an_untested_celery_gets_backports_only_if_it_is_older(minor: int, backports: list[str]) -> None:
    done = run(f"celery.VERSION = (5, {minor}, 0)", then=LIST_BACKPORTS)
    assert f"backports: {backports}" in done.stdout, done.stderr


def test_refuses_a_future_celery_whose_redis_backend_lacks_a_hook() -> None:
    done = run("import celery.backends.redis\ndel celery.backends.redis.ResultConsumer._locked")
    assert "Celery 5.99.0 cannot use the cluster's result store: it has no _locked" in done.stderr


def test_refuses_a_celery_that_cannot_turn_off_the_global_prefetch_count() -> None:
    done = run(
        "del kombu.Connection.qos_semantics_matches_spec\n"
        "del celery.app.defaults.DEFAULTS['worker_detect_quorum_queues']"
    )
    assert "cluster's queues: it sets a global prefetch count, which quorum queues reject" in done.stderr


def test_documentation_explains_each_suspended_guarantee() -> None:
    page = (ROOT / "docs" / "support.md").read_text().lower()
    assert [guarantee for guarantee in versions.SUSPENDED if f"| {guarantee.lower()} |" not in page] == []


JOIN_TWICE = """
import celery, {library}
{library}.VERSION = (5, 99, 0)
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile
file = ClusterFile("shop", "producer-web", "amqp://unused", "redis://unused", ("default",), "default", "")
for _ in range(2):
    join(celery.Celery(), file)
"""


@pytest.mark.parametrize(
    ("library", "warning"), [("celery", "runs in degraded mode"), ("kombu", "is untested with kombu 5.99")]
)
def test_a_producer_warns_once_of_an_untested_version(library: str, warning: str) -> None:
    command = [sys.executable, "-W", "always", "-c", JOIN_TWICE.format(library=library)]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stderr.count(warning) == 1
