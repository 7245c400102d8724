"""Deploys another project's app from its folder, using `celery_app` and `app_source`."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterkit.runtime import client
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster

pytestmark = pytest.mark.redeploys()
SHOP = ROOT / "tests" / "apps" / "shop"
#: A secret with characters that are special to the shell, supervisord, systemd and Jinja.
LICENCE = "hunter2 '\"#;%(here)s $HOME $$ `id` {{ x }}\n é\\"
DIGEST = hashlib.sha256(LICENCE.encode()).hexdigest()
APP: dict[str, Any] = {
    "celery_app": "shop.worker",
    "secrets": {"SHOP_LICENCE": {"variable": "OUR_LICENCE"}},
    "queues": {"default": {}, "invoices": {"delivery_limit": 3}},
    "worker_nodes": [
        {"name": "shop", "pool": "prefork", "queues": ["default"], "concurrency": 2},
        {"name": "invoices", "pool": "threads", "queues": ["invoices"], "concurrency": 2},
    ],
}


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("shop")
    shutil.copytree(SHOP / "shop", folder / "shop")
    (folder / "requirements.txt").write_text("humanize\nsentry-sdk\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "OUR_LICENCE", LICENCE)
        shared.ensure_deployed(app_source=str(folder), **APP)
        yield shared


def test_app_worker_nodes_replace_the_default_nodes(cluster: LocalCluster) -> None:
    status = cluster.healthy()
    assert {node["name"]: node["pool"] for node in status["nodes"]} == {
        "shop@localhost": "prefork",
        "invoices@localhost": "threads",
    }
    services = {service["name"] for service in status["services"]}
    assert {"worker-shop", "worker-invoices"} <= services
    assert not services & {"worker-cpu", "worker-io", "worker-default"}


def test_tasks_use_the_apps_dependencies_and_routes(cluster: LocalCluster) -> None:
    total = cluster.run_client("submit.py", "shop.orders.total", "[[1000000, 234]]", "--wait")
    assert (total.returncode, json.loads(total.stdout)) == (0, "1,000,234")
    invoice = cluster.run_client("submit.py", "shop.orders.invoice", "[7]", "--wait")
    assert (invoice.returncode, json.loads(invoice.stdout)) == (0, "invoice-00007")


def test_failed_migration_blocks_the_release_until_it_is_fixed(cluster: LocalCluster, tmp_path: Path) -> None:
    good, before = cluster.variables.read_text(), cluster.pids()

    def migrate(statement: str) -> None:
        python = f"import shop.orders, sqlite3; sqlite3.connect('{tmp_path}/shop.db').execute('{statement}')"
        submit = (
            "import shop.worker; from shop.orders import invoice; print(invoice.delay(7).get(timeout=300))"
        )
        hooks = {
            "before_release": [
                'printf %s "$SHOP_LICENCE" | tee /dev/stderr | sha256sum',
                f'python -c "{python}"',
            ],
            "after_release": [f'python -c "{submit}"'],
        }
        cluster.settings(**{**yaml.safe_load(good), "hooks": hooks})

    migrate("ALTER TABLE orders ADD city")
    refused = cluster.make("cluster-up", code=8).stderr
    assert "was not activated" in refused
    assert "failed with exit code 1:" in refused
    assert "sqlite3.OperationalError: no such table: orders" in refused
    assert cluster.pids() == before
    migrate("CREATE TABLE orders (city)")
    output = cluster.make("cluster-release").stderr
    assert "invoice-00007" in output
    kept = cluster.make("cluster-audit", "JSON=yes").stdout
    assert [hook["code"] for hook in json.loads(kept)[-1]["hooks"]] == [0, 0, 0]
    for text in (refused, output, kept):
        assert DIGEST in text, "the hook has the secret as it is"
        assert "hunter2" not in text
    cluster.variables.write_text(good)


def test_scheduler_runs_the_apps_schedule(cluster: LocalCluster) -> None:
    cluster.log_of_schedule("ping-now-and-then")


def test_memory_error_is_an_ordinary_task_failure(cluster: LocalCluster) -> None:
    before = cluster.pid_of("worker-shop")
    app = client.connect(path=cluster.home / "client.json")
    with pytest.raises(MemoryError):
        app.send_task("shop.orders.catalogue").get(timeout=WAIT_TIMEOUT)
    assert app.send_task("shop.worker.ping").get(timeout=WAIT_TIMEOUT) == "pong"
    assert cluster.pid_of("worker-shop") == before


def test_refuses_a_project_that_cannot_be_built(cluster: LocalCluster, tmp_path: Path) -> None:
    good = (cluster.variables).read_text()
    cluster.settings(**APP, app_source=str(tmp_path))
    refused = cluster.make("cluster-up", code=8)
    (cluster.variables).write_text(good)
    assert "pyproject.toml" in refused.stderr
