"""Deploys another project's app from its folder, using `celery_app` and `app_source`."""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from clusterkit.runtime import client
from clusterkit.runtime.release.environment import packed
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.redeploys()
SHOP = ROOT / "tests" / "apps" / "shop"
#: A secret with characters that are special to the shell, supervisord, systemd and Jinja.
LICENCE = "hunter2 '\"#;%(here)s $HOME $$ `id` {{ x }}\n é\\"
DIGEST = hashlib.sha256(LICENCE.encode()).hexdigest()
KEY_FILE = {"SHOP_KEY": {"variable": "OUR_KEY", "as_file": True}}
APP: dict[str, Any] = {
    "celery_app": "shop.worker",
    "environment": {"SHOP_CITY": "Århus #1"},
    "secrets": {"SHOP_LICENCE": {"variable": "OUR_LICENCE"}},
    "queues": {"default": {}, "invoices": {"delivery_limit": 3}},
    "worker_nodes": [
        {"name": "shop", "pool": "prefork", "queues": ["default"], "concurrency": 2, "secrets": KEY_FILE},
        {"name": "invoices", "pool": "threads", "queues": ["invoices"], "concurrency": 2},
    ],
}
MOVED = {
    "worker_nodes": [APP["worker_nodes"][0], {**APP["worker_nodes"][1], "environment": {"SHOP_CITY": "Rome"}}]
}


def wheel_of(project: Path, target: Path) -> Path:
    subprocess.run([BIN / "uv", "build", "-q", "--wheel", "--out-dir", target, project], check=True)
    return next(target.glob("*.whl"))


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("shop")
    shutil.copytree(SHOP / "shop", folder / "shop")
    (folder / "requirements.txt").write_text("humanize\nsentry-sdk\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "OUR_LICENCE", LICENCE)
        patch.setitem(ENVIRONMENT, "OUR_KEY", "first key\n")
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


def variables(cluster: LocalCluster) -> list[list[str]]:
    """Return the app's environment variables as a task on each worker node sees them."""
    app = client.connect(path=cluster.home / "client.json")
    sent = [app.send_task("shop.orders.variables", queue=queue) for queue in APP["queues"]]
    return [result.get(timeout=WAIT_TIMEOUT) for result in sent]


@pytest.mark.gate
def test_environment_variables_are_set_at_import_time(cluster: LocalCluster) -> None:
    assert variables(cluster) == [["Århus #1", DIGEST]] * 2


@pytest.mark.gate
def test_secrets_are_stored_only_in_private_service_files(cluster: LocalCluster) -> None:
    secret, hidden = (
        LICENCE.split(maxsplit=1)[0].encode(),
        packed({"SHOP_CITY": "Århus #1", "SHOP_LICENCE": LICENCE}).encode(),
    )
    for command in map(" ".join, cluster.command_lines().values()):
        assert not {value for value in (secret, hidden) if value in command.encode()}
    files = [path for path in cluster.home.rglob("*") if path.is_file() and not path.is_symlink()]
    containing = set()
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # RabbitMQ deletes the files of expired queues
            if any(value in path.read_bytes() for value in (secret, hidden)):
                containing.add(path)
    assert {path.relative_to(cluster.home).parts[0] for path in containing} == {"supervisor"}
    assert not [path for path in containing if path.stat().st_mode & 0o077]
    assert "hunter2" not in json.dumps(cluster.status())
    listed = cluster.make("secrets-list", "JSON=yes").stdout
    key, entry = json.loads(listed)
    assert (key["name"], key["services"]) == ("SHOP_KEY", ["worker-shop"])
    assert (entry["name"], entry["source"]) == ("SHOP_LICENCE", "variable OUR_LICENCE")
    assert entry["services"] == ["scheduler", "worker-shop", "worker-invoices"]
    assert entry["since"]


@pytest.mark.gate
def test_changed_variable_restarts_only_the_nodes_that_use_it(cluster: LocalCluster) -> None:
    before = cluster.pids()
    cluster.settings(**{**yaml.safe_load(cluster.variables.read_text()), **MOVED})
    output = cluster.make("cluster-up").stderr
    cluster.deployed = cluster.variables.read_text()
    assert "the app's variables: SHOP_CITY changed; restarting: worker-invoices" in output
    assert variables(cluster) == [["Århus #1", DIGEST], ["Rome", DIGEST]]
    after = cluster.pids()
    assert {name for name in before if before[name] != after[name]} == {"worker-invoices"}


def test_changed_secret_file_restarts_only_the_node_that_has_it(cluster: LocalCluster) -> None:
    def paths() -> dict[str, Path]:
        found = {name: psutil.Process(pid).environ().get("SHOP_KEY") for name, pid in cluster.pids().items()}
        return {name: Path(path) for name, path in found.items() if path}

    before, old = cluster.pids(), paths()
    assert {name: path.read_text() for name, path in old.items()} == {"worker-shop": "first key\n"}
    ENVIRONMENT["OUR_KEY"] = "second key\n"  # until the fixture `cluster` removes it
    assert "SHOP_KEY changed; restarting: worker-shop" in cluster.make("cluster-up").stderr
    eventually(lambda: not old["worker-shop"].exists(), what="the old file is deleted", cluster=cluster)
    assert paths()["worker-shop"].read_text() == "second key\n"
    assert {name for name, pid in cluster.pids().items() if before[name] != pid} == {"worker-shop"}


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


@pytest.mark.gate
def test_retry_uses_the_queue_of_the_original_call(cluster: LocalCluster) -> None:
    app = client.connect(path=cluster.home / "client.json")
    collected = app.send_task("shop.orders.collect", queue="invoices")
    assert collected.get(timeout=WAIT_TIMEOUT).startswith("invoices")


def test_scheduler_runs_the_apps_schedule(cluster: LocalCluster) -> None:
    cluster.log_of_schedule("ping-now-and-then")


def test_memory_error_is_an_ordinary_task_failure(cluster: LocalCluster) -> None:
    before = cluster.pid_of("worker-shop")
    app = client.connect(path=cluster.home / "client.json")
    with pytest.raises(MemoryError):
        app.send_task("shop.orders.catalogue").get(timeout=WAIT_TIMEOUT)
    assert app.send_task("shop.worker.ping").get(timeout=WAIT_TIMEOUT) == "pong"
    assert cluster.pid_of("worker-shop") == before


@pytest.mark.gate
def test_refuses_a_release_that_needs_an_undeclared_environment_variable(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, "SHOP_PARTNER", "only here")
    source = Path(shutil.copytree(SHOP, tmp_path / "source"))
    (source / "shop" / "orders.py").write_text('import os\n\nos.environ["SHOP_PARTNER"]\n')
    eventually(lambda: not cluster.running("STOPPING"), what="the nodes of earlier releases have exited")
    before = cluster.running()
    settings = {**APP, "app_source": str(wheel_of(source, tmp_path / "dist"))}
    good = (cluster.variables).read_text()
    cluster.settings(**settings)
    refused = cluster.make("cluster-up", code=8)
    (cluster.variables).write_text(good)
    assert "KeyError: 'SHOP_PARTNER'" in refused.stderr
    assert cluster.running() == before


def test_refuses_a_project_that_cannot_be_built(cluster: LocalCluster, tmp_path: Path) -> None:
    good = (cluster.variables).read_text()
    cluster.settings(**APP, app_source=str(tmp_path))
    refused = cluster.make("cluster-up", code=8)
    (cluster.variables).write_text(good)
    assert "pyproject.toml" in refused.stderr
