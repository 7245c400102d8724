"""Public apps from PyPI run unchanged, with the inventories in docs/known-apps.md."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from secrets import token_hex
from typing import Any

import httpx
import pytest
import resultstore
from harness import WAIT_TIMEOUT
from knownapps import KnownApp
from ports import free_ports
from postgres import postgres

pytestmark = pytest.mark.long


@pytest.fixture
def database() -> Iterator[str]:
    """The URL of an empty PostgreSQL database."""
    with postgres() as server:
        yield server.url.replace("postgres:", "postgresql:", 1)


@pytest.fixture
def cache(tmp_path: Path) -> Iterator[str]:
    """The URL of a Valkey server that is no part of the cluster."""
    (port,) = free_ports(1)
    command = [resultstore.program(), "--bind", "127.0.0.1", "--port", str(port)]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as server:
        yield f"redis://127.0.0.1:{port}/1"
        server.kill()


def select(database: str, query: str) -> list[str]:
    """Return the values of a query for one column."""
    return subprocess.check_output(["psql", "-AtXc", query, database], text=True).splitlines()


def test_airflow_scheduler_runs_a_dag_on_two_queues(database: str, writable: Path) -> None:
    airflow = KnownApp("airflow", writable / "airflow")
    with airflow.deployed(AIRFLOW__DATABASE__SQL_ALCHEMY_CONN=database):
        airflow.run("dags", "reserialize")
        airflow.serve("api-server")
        log = airflow.start("scheduler", "--skip-serve-logs")

        finished = "SELECT state FROM dag_run WHERE end_date IS NOT NULL"
        assert airflow.wait(lambda: select(database, finished), "the DAG run finishes") == ["success"]
        assert select(database, "SELECT value FROM xcom WHERE task_id = 'total'") == ["123"]
        sent = select(database, "SELECT external_executor_id FROM task_instance ORDER BY start_date")
        ran = [airflow.successes("execute_workload", node) for node in ("default", "reports")]
        assert ran == [[task_id] for task_id in sent]
        airflow.wait(
            lambda: log.read_text().count("executor event with state success") == 2,
            "Airflow's scheduler reads both results",
        )
        airflow.cluster.healthy()


def test_superset_runs_an_asynchronous_query_and_a_scheduled_task(database: str, writable: Path) -> None:
    superset = KnownApp("superset", writable / "superset")
    with (
        superset.deployed(SUPERSET_SECRET_KEY=token_hex(), SUPERSET__SQLALCHEMY_DATABASE_URI=database),
        httpx.Client(base_url=f"{superset.url}/api/v1", timeout=WAIT_TIMEOUT) as web,
    ):

        def api(path: str, **body: Any) -> Any:
            response = web.post(path, json=body) if body else web.get(path)
            assert response.is_success, response.text
            return response.json()

        login = {"username": "admin", "password": token_hex()}
        user = {**login, "firstname": "A", "lastname": "B", "email": "admin@example.com"}
        superset.run("fab", "create-admin", *(f"--{name}={value}" for name, value in user.items()))
        superset.serve("run")
        token = api("security/login", provider="db", **login)["access_token"]
        web.headers["Authorization"] = f"Bearer {token}"
        web.headers["X-CSRFToken"] = api("security/csrf_token/")["result"]
        source = api("database/", database_name="sales", sqlalchemy_uri=database, allow_run_async=True)

        api("sqllab/execute/", database_id=source["id"], sql="SELECT 100 + 23 AS total", runAsync=True)
        superset.successes("sql_lab.get_sql_results")
        (key,) = select(database, "SELECT results_key FROM query")
        assert api(f"sqllab/results/?q=(key:'{key}')")["data"] == [{"total": 123}]

        superset.successes("reports.scheduler")
        superset.cluster.healthy()


WEBLATE_PRODUCER = f"""
import json, sys
from weblate.utils.tasks import ping, settings_backup

backup = settings_backup.delay()
backup.get({WAIT_TIMEOUT})
data = ping.delay().get({WAIT_TIMEOUT})["data_dir"]
print(json.dumps(dict(data=data, queue=backup.queue, imports_kit="clusterkit" in sys.modules)))
"""


def test_weblate_runs_routed_and_scheduled_tasks(database: str, cache: str, writable: Path) -> None:
    weblate = KnownApp("weblate", writable / "weblate")
    with weblate.deployed(SECRET_KEY=token_hex(), DATABASE_URL=database, CACHE_URL=cache):
        seen = json.loads(weblate.run("shell", "--command", WEBLATE_PRODUCER).splitlines()[-1])
        assert seen == {"data": f"{weblate.folder}/weblate", "queue": "backup", "imports_kit": False}
        assert "weblate.example.com" in (weblate.folder / "weblate/backups/settings.py").read_text()
        queues = [line.partition(":")[0] for line in weblate.run("celery_queues").splitlines()]
        assert queues == ["backup", "celery", "memory", "notify", "translate"]

        weblate.successes("weblate.utils.tasks.heartbeat")
        assert "heartbeat" in select(database, "SELECT name FROM django_celery_beat_periodictask")
        weblate.cluster.healthy()
