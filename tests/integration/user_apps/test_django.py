"""A user's Django project on PostgreSQL: its hooks and variables, `run` and `exec`, and its database.

All tests share one deployment, which `clusterkit init` and `clusterkit up` make in the project's repository.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.ops.remote import session
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.monitor import timetable
from tests.support.clusters import storeproject
from tests.support.clusters.storeproject import ProjectCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.commands import checkout, execchecks
from tests.support.harness import BIN, ENVIRONMENT, WAIT_TIMEOUT, eventually
from tests.support.servers.postgres import Postgres

pytestmark = pytest.mark.alone
DIGEST = hashlib.sha256(storeproject.LICENCE.encode()).hexdigest()
SHELL = ("python", "manage.py", "shell", "--verbosity=0", "-c")
SEND = "from orders import tasks; print('execute_from' in tasks.read.delay('manage.py').get(timeout=300))"
WAYS = ["async API", "to_thread"]
#: `CELERY_CLUSTERKIT_DB_CONNECTIONS` in the project's settings.
CONNECTIONS = 4


@pytest.fixture(scope="module")
def cluster(
    database: Postgres, writable: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ProjectCluster]:
    folders = [str(writable / "reports" / "daily")]
    with storeproject.deployed(tmp_path_factory.mktemp("store"), database.url, writable=folders) as deployed:
        yield deployed


def run(app: Celery, task: str, *arguments: Any) -> Any:
    return app.send_task(f"orders.tasks.{task}", arguments).get(timeout=WAIT_TIMEOUT)


@pytest.mark.usefixtures("cluster")
def test_creates_writable_directories(writable: Path) -> None:
    assert (writable / "reports" / "daily").is_dir()


@pytest.mark.gate
def test_the_project_needs_no_edit(cluster: ProjectCluster) -> None:
    changed = checkout.succeed(
        cluster.root, "git diff --name-only && git ls-files --others --exclude-standard"
    )
    assert {name for name in changed.split() if not name.startswith("deploy/")} <= {
        ".gitignore",
        ".dockerignore",
    }


@pytest.mark.gate
def test_hooks_and_exec_see_the_folder_of_an_installable_project(cluster: ProjectCluster) -> None:
    """Only the hook that `init` has written can have migrated the database."""
    done = execchecks.Exec.on(cluster).run("python", "manage.py", "showmigrations", "orders")
    assert "[X] 0001_initial" in done.stdout, done.stderr


def variables(app: Celery) -> list[list[str]]:
    """Return the app's environment variables as each worker node saw them at its import."""
    sent = [app.send_task("orders.tasks.variables", queue=queue) for queue in ("default", "reports")]
    return [result.get(timeout=WAIT_TIMEOUT) for result in sent]


@pytest.mark.gate
def test_environment_variables_are_set_at_import_time(app: Celery) -> None:
    assert variables(app) == [["Århus #1", DIGEST]] * 2


@pytest.mark.gate
def test_secrets_are_stored_only_in_private_service_files(cluster: ProjectCluster) -> None:
    word, packed = storeproject.LICENCE.split()[0], app_environment.load(cluster.model).to_ansible().values()
    forms = [text.encode() for text in (word, *packed)]
    for command in map(" ".join, cluster.command_lines().values()):
        assert not [form for form in forms if form in command.encode()]
    containing = set()
    for path in (path for path in cluster.home.rglob("*") if path.is_file() and not path.is_symlink()):
        with suppress(FileNotFoundError):  # RabbitMQ deletes the files of expired queues
            if any(map(path.read_bytes().__contains__, forms)):
                containing.add(path)
    assert {path.relative_to(cluster.home).parts[0] for path in containing} == {"supervisor"}
    assert not [path for path in containing if path.stat().st_mode & 0o077]
    listed = cluster.clusterkit("secrets", "list", "--json").stdout
    assert word not in json.dumps(cluster.status()) + listed
    secrets = {secret["name"]: secret for secret in json.loads(listed)}
    assert secrets["STORE_KEY"]["services"] == ["worker-main"]
    assert secrets["STORE_LICENCE"]["services"] == ["scheduler", "worker-main", "worker-reports"]
    assert "secrets.yml" in secrets["STORE_LICENCE"]["source"]
    assert secrets["STORE_LICENCE"]["since"]


@pytest.mark.gate
def test_changed_variable_restarts_only_the_nodes_that_use_it(cluster: ProjectCluster, app: Celery) -> None:
    before, (main, reports) = cluster.pids(), storeproject.SETTINGS["worker_nodes"]
    cluster.settings(worker_nodes=[main, reports | {"environment": {"STORE_CITY": "Rome"}}])
    assert "STORE_CITY changed; restarting: worker-reports" in cluster.clusterkit("up").stderr
    cluster.running_slot("worker-reports")  # waits until the old node has exited
    assert variables(app) == [["Århus #1", DIGEST], ["Rome", DIGEST]]
    assert {name for name, pid in cluster.pids().items() if before[name] != pid} == {"worker-reports"}


def test_changed_secret_file_restarts_only_the_node_that_has_it(cluster: ProjectCluster) -> None:
    def paths() -> dict[str, Path]:
        found = {name: psutil.Process(pid).environ().get("STORE_KEY") for name, pid in cluster.pids().items()}
        return {name: Path(path) for name, path in found.items() if path}

    before, old = cluster.pids(), paths()
    assert {name: path.read_text() for name, path in old.items()} == {"worker-main": "first key\n"}
    cluster.set_secrets(STORE_KEY="second key\n")
    assert "STORE_KEY changed; restarting: worker-main" in cluster.clusterkit("up").stderr
    eventually(lambda: not old["worker-main"].exists(), what="the old file is deleted", cluster=cluster)
    assert paths()["worker-main"].read_text() == "second key\n"
    assert {name for name, pid in cluster.pids().items() if before[name] != pid} == {"worker-main"}


@pytest.mark.gate
def test_retry_uses_the_queue_of_the_original_call(app: Celery) -> None:
    assert (
        app.send_task("orders.tasks.collect", queue="reports").get(timeout=WAIT_TIMEOUT).startswith("reports")
    )


def run_command(cluster: ProjectCluster, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [BIN / "clusterkit", "run", *words],
        cwd=cluster.root,
        env=ENVIRONMENT | {"VIRTUAL_ENV": "", "CONDA_PREFIX": ""} | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )


@pytest.mark.gate
def test_run_sends_a_task_from_the_working_copy_whatever_broker_the_app_names(
    cluster: ProjectCluster,
) -> None:
    source = Path(cluster.model.app.location)
    code = "import os; os.environ['CELERY_BROKER_URL'] = 'memory://'; import store"
    code += f"; print(store.__file__, store.celery_app.conf.broker_write_url.split(':')[1]); {SEND}"
    done = run_command(cluster, "--", "python", "-m", "django", *SHELL[2:], code, SECRET_KEY="of the shell")
    assert done.stdout == f"{source}/store/__init__.py //{cluster.name}.producer-web\nTrue\n", done.stderr
    assert f"with the packages in {cluster.release_bin.parent}\n" in done.stderr
    assert "your shell overrides the inventory's SECRET_KEY\n" in done.stderr


def test_run_prefers_an_active_environment_with_celery(cluster: ProjectCluster, tmp_path: Path) -> None:
    (tmp_path / "lib/python3.13/site-packages/celery").mkdir(parents=True)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to("/bin/sh")
    done = run_command(cluster, "python", "-c", 'echo "$0"; exit 3', "it's $HOME", VIRTUAL_ENV=str(tmp_path))
    assert (done.returncode, done.stdout) == (3, "it's $HOME\n"), done.stderr


def test_run_connects_a_program_that_uses_the_library(cluster: ProjectCluster) -> None:
    code = f"import store; from clusterkit.runtime import configure; configure(store.celery_app); {SEND}"
    done = run_command(cluster, "--producer", "client", "--", "python", "-m", "django", *SHELL[2:], code)
    assert done.stdout == "True\n", done.stderr


@pytest.mark.parametrize(("program", "code"), [("no-such-program", 127), ("/etc/passwd", 126)])
def test_run_exits_as_a_shell_does_if_it_cannot_start(
    cluster: ProjectCluster, program: str, code: int
) -> None:
    assert run_command(cluster, "--", program).returncode == code


def test_run_names_the_key_that_allows_a_ping(cluster: ProjectCluster) -> None:
    done = run_command(
        cluster, "--producer", "client", "python", "-c", "import celery; celery.Celery().control.ping()"
    )
    assert "`inspect: true`" in done.stderr.splitlines()[-1]


def test_run_refuses_a_producer_that_is_not_deployed(cluster: ProjectCluster) -> None:
    with execchecks.edited(cluster.variables, "name: web", "name: shop"):
        done = run_command(cluster, "--producer", "shop", "echo", "started")
    assert (done.returncode, done.stdout) == (13, "")
    assert "with the producer shop: clusterkit up" in done.stderr


@pytest.mark.gate
def test_exec_uses_the_deployed_secrets_while_another_command_holds_the_lock(cluster: ProjectCluster) -> None:
    code = f"import os; print(os.environ['SECRET_KEY'], os.getenv('SHELL_ONLY')); {SEND}"
    with (
        execchecks.edited(cluster.directory / "secrets.yml", "of a test", "new"),
        lock.cluster_lock(cluster.model),
    ):
        done = execchecks.Exec.on(cluster, SHELL_ONLY="1").run(*SHELL, code)
    assert done.stdout == "of a test None\nTrue\n", done.stderr
    entry = audit.last(cluster.model, "exec")
    assert entry
    assert (entry.hosts, "manage.py shell" in entry.command) == (["localhost"], True)


@pytest.mark.gate
def test_exec_passes_on_arguments_streams_and_the_exit_code(cluster: ProjectCluster) -> None:
    execchecks.Exec.on(cluster).check_streams()
    assert [(entry.outcome, entry.code) for entry in audit.entries(cluster.model, 1)] == [("failed", 3)]


@pytest.mark.gate
def test_exec_passes_on_signals(cluster: ProjectCluster) -> None:
    execchecks.Exec.on(cluster).check_signals()


def test_a_killed_exec_hangs_up_and_stays_in_the_audit_log(cluster: ProjectCluster) -> None:
    execchecks.Exec.on(cluster).check_killed()
    (entry,) = audit.entries(cluster.model, 1)
    assert (entry.outcome, entry.hosts, "sleep 6000" in entry.command) == ("started", ["localhost"], True)


@pytest.mark.gate
def test_exec_passes_on_the_terminal(cluster: ProjectCluster) -> None:
    execchecks.Exec.on(cluster).check_terminal()


def test_exec_names_the_nodes_and_a_missing_program(cluster: ProjectCluster) -> None:
    error = execchecks.Exec.on(cluster, "--node", "mian").run("true").stderr
    assert "runs no worker node named 'mian'" in error
    assert "from: main@localhost" in error
    assert execchecks.Exec.on(cluster).run("no-such-program").returncode == 127


@pytest.mark.gate
def test_task_is_sent_on_commit_and_results_are_copied_to_the_database(app: Celery) -> None:
    run(app, "place", "tea")
    with pytest.raises(ValueError, match="nothing"):
        run(app, "place", "nothing")
    eventually(lambda: run(app, "shipped") == ["tea"], what="the order is shipped")

    def listed() -> list[list[str]]:
        return sorted(record for record in run(app, "results") if record[0] in {"place", "ship"})

    eventually(lambda: len(listed()) >= 3, what="the results are copied")  # `ship` commits before it returns
    assert listed() == [["place", "FAILURE"], ["place", "SUCCESS"], ["ship", "SUCCESS"]]


def test_tasks_succeed_after_a_database_restart(app: Celery, database: Postgres) -> None:
    def work() -> None:
        """Run enough tasks at once that every pool process uses its database connection."""
        for sent in [app.send_task("orders.tasks.shipped") for _ in range(20)]:
            assert "tea" in sent.get(timeout=WAIT_TIMEOUT)
        for sent in [app.send_task("orders.tasks.acount", [how]) for how in WAYS * 5]:
            assert sent.get(timeout=WAIT_TIMEOUT)

    if not run(app, "shipped"):  # the test above belongs to another tier
        run(app, "place", "tea")
        eventually(lambda: run(app, "shipped"), what="the order is shipped")
    work()
    database.stop()
    database.start()
    work()


@pytest.mark.gate
def test_a_chord_in_the_database_finishes_although_a_header_task_ran_twice(
    cluster: ProjectCluster, app: Celery, database: Postgres, tmp_path: Path
) -> None:
    node, runs = cluster.running_slot("worker-main"), tmp_path / "runs"
    with cluster.without(node), closing(Workers(cluster, "default", tmp_path, "chordapp")) as workers:
        workers.file = replace(workers.file, app_backend=True)
        variables = {"CLUSTERKIT_APP": "chordapp:app", "DATABASE_URL": database.url}
        workers.wait_until_ready(workers.launch(ENTRY, "--concurrency", "2", **variables))
        app.send_task("start", queue="default")
        eventually(lambda: "body=3" in runs.read_text(), what="the body runs")
        eventually(lambda: "slow=2" in runs.read_text(), what="its sender ends")
        expected = {"opening": 2, "twice=1": 2, "slow=2": 1, "closing": 2, "body": 1}
        assert {name: runs.read_text().count(name) for name in expected} == expected
        sessions = {tuple(line.split()) for line in (tmp_path / "sessions").read_text().splitlines()}
        assert len(dict(sessions)) == len(sessions), "two processes have shared a database connection"
    cluster.healthy()


def test_database_schedule_recovers_from_a_last_run_in_the_future(
    cluster: ProjectCluster, app: Celery
) -> None:
    with cluster.without("scheduler"):
        run(app, "repeat_from_tomorrow", "cocoa")
    cluster.log_of_schedule("repeat cocoa")
    run(app, "stop_repeating", "cocoa")


def test_database_schedule_is_listed_and_runs_on_request(cluster: ProjectCluster, app: Celery) -> None:
    run(app, "repeat", "juice", 3_600)
    with session.store(cluster.model) as store:

        def ran() -> dict[str, Any] | None:
            entries = {entry["name"]: entry for entry in timetable.read(store)["entries"]}
            return (
                entries["repeat juice"]
                if entries.get("repeat juice", {}).get("outcome") == "SUCCESS"
                else None
            )

        before = eventually(ran, what="the overdue entry has run", cluster=cluster, every=0.5)
        task_id = timetable.run(store, "repeat juice", WAIT_TIMEOUT)
        after = eventually(ran, what="it has run again", cluster=cluster, every=0.5)
        rules = {entry["name"]: entry["rule"] for entry in timetable.read(store)["entries"]}
    run(app, "stop_repeating", "juice")
    assert (rules["repeat juice"], rules["celery.backend_cleanup"]) == ("every hour", "at 04:00 every day")
    assert before["last_id"] != after["last_id"] == task_id
    assert before["next_run"] == after["next_run"] != ""


@pytest.mark.gate
def test_standby_scheduler_takes_over_the_database_schedule(
    cluster: ProjectCluster, app: Celery, tmp_path: Path
) -> None:
    supervisorctl = str(cluster.home / "bin" / "supervisorctl")
    first = psutil.Process(cluster.pid_of("scheduler"))
    log = tmp_path / "log"
    with log.open("w") as output:
        second = subprocess.Popen(
            first.cmdline(), env=first.environ(), cwd=first.cwd(), stdout=output, stderr=subprocess.STDOUT
        )
    try:
        eventually(lambda: "beat: Starting" in log.read_text(), what="the second scheduler waits")
        run(app, "repeat", "coffee", 3_600)
        cluster.log_of_schedule("repeat coffee")
        subprocess.run([supervisorctl, "stop", "scheduler"], check=True)
        run(app, "repeat", "milk", 3_600)
        eventually(lambda: "due task repeat milk" in log.read_text(), what="the second one takes over")
        assert "repeat coffee" not in log.read_text(), "it has run"
    finally:
        second.terminate()
        second.wait(WAIT_TIMEOUT)
        subprocess.run([supervisorctl, "start", "scheduler"], check=True)


@pytest.fixture(scope="module")
def asyncio_node(
    cluster: ProjectCluster, database: Postgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Workers]:
    """A worker with the asyncio pool, in place of the cluster's node. Its sessions are named `asyncio`."""
    with (
        cluster.without(cluster.running_slot("worker-main")),
        closing(Workers(cluster, "default", tmp_path_factory.mktemp("django"))) as workers,
    ):
        name = workers.launch(
            ENTRY,
            *("--pool", "custom", "--concurrency", "20"),
            CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime.worker.execute.asyncio_pool:TaskPool",
            CLUSTERKIT_APP="store",
            DJANGO_SETTINGS_MODULE="store.settings",
            DATABASE_URL=database.url,
            SECRET_KEY="of a test",
            STORE_CITY="",
            STORE_LICENCE="",
            PGAPPNAME="asyncio",
        )
        workers.wait_until_ready(name)
        yield workers
    cluster.healthy()


@pytest.fixture
def admin(database: Postgres) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database.url, autocommit=True) as connection:
        yield connection


def sessions(admin: psycopg.Connection[Any], column: str = "wait_event") -> list[Any]:
    query = f"SELECT {column} FROM pg_stat_activity WHERE application_name = 'asyncio'"
    return [value for (value,) in admin.execute(query)]


@pytest.mark.gate
@pytest.mark.usefixtures("asyncio_node")
@pytest.mark.parametrize("how", WAYS)
def test_async_tasks_survive_the_loss_of_a_database_session(
    app: Celery, admin: psycopg.Connection[Any], how: str
) -> None:
    for _ in range(3):
        assert run(app, "acount", how) >= 0
        sessions(admin, "pg_terminate_backend(pid)")
    run(app, "acount", how)
    eventually(lambda: not sessions(admin), what="the task's connection is closed")


def test_async_tasks_query_in_parallel_up_to_the_limit_of_connections(
    app: Celery, admin: psycopg.Connection[Any], asyncio_node: Workers, tmp_path: Path
) -> None:
    def wait_for_lock(number: int) -> Any:
        sent = app.send_task("orders.tasks.wait_for_lock", [1, str(tmp_path / str(number))])
        eventually((tmp_path / str(number)).exists, what="the task has started")
        return sent

    admin.execute("SELECT pg_advisory_lock(1)")
    sent = [wait_for_lock(number) for number in range(CONNECTIONS - 1)]
    assert run(app, "acount", "async API") >= 0, "slow queries do not delay another task"

    sent.append(wait_for_lock(len(sent)))
    eventually(lambda: sessions(admin) == ["advisory"] * CONNECTIONS, what="each task has its own session")
    sent.append(wait_for_lock(len(sent)))
    with pytest.raises(SoftTimeLimitExceeded):
        app.send_task("orders.tasks.acount", ["async API"], soft_time_limit=1).get(timeout=WAIT_TIMEOUT)
    line = f"[{sent[-1].id}] waits for a database connection"
    eventually(lambda: line in asyncio_node.log(*asyncio_node.nodes), what="the wait is logged")
    assert sessions(admin).count("advisory") == CONNECTIONS

    admin.execute("SELECT pg_advisory_unlock(1)")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [1] * len(sent)
    eventually(lambda: not sessions(admin), what="all connections are closed")
