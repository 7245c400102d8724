"""Public apps from PyPI run unchanged, with the inventories in docs/known-apps.md."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from secrets import token_hex
from typing import Any

import httpx
import pytest

from tests.support.clusters.knownapps import KnownApp
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers import resultstore
from tests.support.servers.ports import free_ports
from tests.support.servers.postgres import postgres

pytestmark = [pytest.mark.long, pytest.mark.alone]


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


@pytest.mark.release
def test_airflow_scheduler_runs_a_dag_on_two_queues(database: str, writable: Path) -> None:
    airflow = KnownApp("airflow", writable / "airflow")
    # By default, a task gives Airflow's API 5 s to answer, which is too little on a busy machine.
    timeout = f'AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT: "{WAIT_TIMEOUT}"'
    inventory = airflow.cluster.variables
    inventory.write_text(inventory.read_text().replace("\nenvironment:\n", f"\nenvironment:\n  {timeout}\n"))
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


ALLIANCE_AUTH_PRODUCER = """
import json
from datetime import timedelta
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from allianceauth.authentication.tasks import check_character_ownership as task
from allianceauth.crontab.models import CronOffset

rows = PeriodicTask.objects.exclude(name="celery.backend_cleanup")
minutes = {row.name: row.crontab.minute for row in rows}
due = rows.get(name="esi_cleanup_token")
due.last_run_at = timezone.now() - timedelta(hours=2)
due.save()
sent = [task.apply_async(["nobody"], priority=priority).id for priority in [7] * 40 + [3] * 20]
print(json.dumps([minutes, str(round(60 * CronOffset.get_solo().minute) % 60), sent]))
"""


def test_alliance_auth_keeps_its_schedule_and_runs_urgent_tasks_first(
    cache: str, writable: Path, tmp_path: Path
) -> None:
    (folder := writable / "allianceauth").mkdir()
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--no-deps",
        "-t",
        str(tmp_path),
        "allianceauth==5.5.0",
    ]
    subprocess.run(install, check=True)
    start = [f"{tmp_path}/bin/allianceauth", "start", "myauth"]
    subprocess.run(start, cwd=folder, env={"PYTHONPATH": str(tmp_path)}, check=True)
    auth = KnownApp("allianceauth", folder, program="django-admin")
    inventory = auth.cluster.variables  # with one thread, the log shows the order
    inventory.write_text(inventory.read_text().replace("concurrency: 5", "concurrency: 1"))
    with auth.deployed(SECRET_KEY=token_hex(), CACHE_URL=cache):
        auth.cluster.make("queue-pause", "QUEUE=celery", "REASON=test")
        printed = auth.run("shell", "--command", ALLIANCE_AUTH_PRODUCER)
        minutes, offset, sent = json.loads(printed.splitlines()[-1])
        shifted = (
            "esi_cleanup_token",
            "run_model_update",
            "check_all_character_ownership",
            "admin_status_tasks",
        )
        plain = ("esi_cleanup_callbackredirect", "analytics_daily_stats")
        assert minutes == dict.fromkeys(shifted, offset) | dict.fromkeys(plain, "0")
        auth.cluster.make("queue-resume", "QUEUE=celery")

        task = "allianceauth.authentication.tasks.check_character_ownership"
        auth.wait(lambda: len(auth.successes(task)) == len(sent), "all tasks succeed")
        places = [auth.successes(task).index(task_id) for task_id in sent[40:]]
        sys.stdout.write(f"places of the urgent tasks: {places}\n")
        assert max(places) < 40  # RabbitMQ 4.2 delivers one normal message after every two urgent ones
        auth.successes("esi.tasks.cleanup_token_subset")
        auth.cluster.healthy()


INVENIO_PRODUCER = """
import uuid
from invenio_app.celery import celery
from invenio_rdm_records.proxies import current_rdm_records_service

with celery.flask_app.app_context():
    current_rdm_records_service.indexer.bulk_index([uuid.uuid4()])
    print(current_rdm_records_service.indexer.mq_queue.name)
"""
#: An overdue job. The jobs scheduler reads its table only every three minutes, so a hook adds the job.
INVENIO_JOB = """
INSERT INTO jobs_job (id, created, updated, active, title, task, default_queue, schedule)
VALUES (gen_random_uuid(), now(), now(), true, 'embargoes', 'update_expired_embargos', 'low',
        '{"type": "interval", "days": 1}');
INSERT INTO jobs_run (id, created, updated, job_id, status, queue)
SELECT gen_random_uuid(), now() - interval '2 days', now(), id, 'S', 'low' FROM jobs_job;
"""


def test_inveniordm_uses_its_indexer_queue_and_both_schedulers(
    database: str, cache: str, writable: Path
) -> None:
    invenio = KnownApp("inveniordm", writable / "inveniordm", program="python")
    (job := invenio.folder / "job.sql").write_text(INVENIO_JOB)
    inventory, hooks = (
        invenio.cluster.variables,
        f"invenio db create, psql -v ON_ERROR_STOP=1 -Xf {job} {database}",
    )
    inventory.write_text(inventory.read_text().replace("invenio db create", hooks))
    with invenio.deployed(
        INVENIO_SECRET_KEY=f"key-{token_hex()}",
        INVENIO_SQLALCHEMY_DATABASE_URI=database.replace("postgresql:", "postgresql+psycopg2:", 1),
        INVENIO_CACHE_REDIS_URL=cache,
    ):
        queue = invenio.run("-c", INVENIO_PRODUCER).splitlines()[-1]
        invenio.successes("invenio_indexer.tasks.process_bulk_queue")
        assert invenio.cluster.waiting(queue) == 0
        invenio.successes("invenio_records_resources.tasks.manage_indexer_queues")

        started = "SELECT task_id FROM jobs_run WHERE task_id IS NOT NULL"
        (run,) = invenio.wait(lambda: select(database, started), "the job starts")
        invenio.wait(
            lambda: f"execute_run[{run}]" in invenio.cluster.logs(10_000), "a worker receives the run"
        )
        invenio.cluster.healthy()


#: Django settings for `migrate --run-syncdb`, which then creates the tables directly from the models.
WITHOUT_MIGRATIONS = """
class NoMigrations(dict):
    def __contains__(self, label):
        return True

    def __missing__(self, label):
        return None

MIGRATION_MODULES = NoMigrations()
"""
NAUTOBOT_TOKEN = """
from nautobot.users.models import Token, User

Token.objects.create(user=User.objects.create_superuser("admin"), key="{key}")
"""


@pytest.mark.release
def test_nautobot_finishes_jobs_sent_through_its_api(database: str, cache: str, writable: Path) -> None:
    nautobot = KnownApp("nautobot", writable / "nautobot", program="nautobot-server")
    # Nautobot's 390 migrations would take longer than the rest of the test.
    config, inventory = nautobot.folder / "nautobot/nautobot_config.py", nautobot.cluster.variables
    config.write_text(config.read_text() + WITHOUT_MIGRATIONS)
    inventory.write_text(inventory.read_text().replace("migrate --noinput", "migrate --noinput --run-syncdb"))
    key = token_hex(20)
    headers = {"Authorization": f"Token {key}", "Connection": "close"}  # uWSGI closes it without saying so
    with (
        nautobot.deployed(NAUTOBOT_SECRET_KEY=token_hex(), DATABASE_URL=database, CACHE_URL=cache),
        httpx.Client(base_url=f"{nautobot.url}/api", headers=headers, timeout=WAIT_TIMEOUT) as web,
    ):

        def api(path: str, **body: Any) -> Any:
            response = web.post(path, json=body) if body else web.get(path)
            assert response.is_success, response.text
            return response.json()

        def export(**options: Any) -> Any:
            """Send the job. The API refuses it with 503 if no worker answered `inspect` within 1 s."""
            response = web.post("extras/jobs/Export Object List/run/", json={"data": data, **options})
            assert response.status_code in {201, 503}, response.text
            return response.is_success and response.json()

        def check_result(query: str) -> None:
            def finished() -> list[Any]:
                return [
                    result for result in api(f"extras/job-results/?{query}")["results"] if result["date_done"]
                ]

            result = nautobot.wait(finished, f"the job with {query} finishes")[0]
            assert result["status"]["value"] == "SUCCESS", result["traceback"]
            assert (result["user"]["id"], result["job_model"]["id"]) == (user["id"], job["id"])
            (file,) = api(f"extras/file-proxies/?job_result_id={result['id']}")["results"]
            assert "Acme" in web.get(f"extras/file-proxies/{file['id']}/download/").text
            nautobot.wait(
                lambda: result["id"] in nautobot.successes("nautobot.extras.jobs.run_job"),
                "a worker logs the job",
            )

        nautobot.run("shell", "--command", NAUTOBOT_TOKEN.format(key=key))
        nautobot.serve("start", "--master", f"--http-socket=127.0.0.1:{nautobot.port}")
        api("dcim/manufacturers/", name="Acme")
        (user,) = api("users/users/?username=admin")["results"]
        (job,) = api("extras/jobs/?name=Export Object List")["results"]
        (model,) = api("extras/content-types/?app_label=dcim&model=manufacturer")["results"]
        data = {"content_type": model["id"]}

        every_minute = {"name": "export", "interval": "custom", "crontab": "* * * * *"}
        scheduled = nautobot.wait(lambda: export(schedule=every_minute), "the API schedules the job")
        sent = nautobot.wait(export, "the API sends the job")
        check_result(f"id={sent['job_result']['id']}")
        check_result(f"scheduled_job={scheduled['scheduled_job']['id']}")
        nautobot.cluster.healthy()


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
