"""`clusterkit run` and `clusterkit exec` on a Django project, whose settings need the inventory's secrets."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from clusterkit.ops.state import audit, lock
from tests.support.clusters import storeproject
from tests.support.commands import execchecks
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster
from tests.support.servers.postgres import Postgres

pytestmark = [pytest.mark.gate, pytest.mark.redeploys(storeproject.SETTINGS)]
SHELL = ("python", "manage.py", "shell", "--verbosity=0", "-c")
SEND = "from orders import tasks; print('execute_from' in tasks.read.delay('manage.py').get(timeout=300))"


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, database: Postgres, writable: Path) -> LocalCluster:
    return storeproject.deploy(shared, database, writable)


def run(cluster: LocalCluster, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [BIN / "clusterkit", "run", "--cluster", cluster.directory, *words],
        cwd=ROOT,
        env=ENVIRONMENT | {"VIRTUAL_ENV": "", "CONDA_PREFIX": ""} | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )


def test_run_sends_a_task_from_the_working_copy_whatever_broker_the_app_names(cluster: LocalCluster) -> None:
    source = Path(cluster.model.app.location)
    code = "import os; os.environ['CELERY_BROKER_URL'] = 'redis://old.invalid'; import store"
    code += f"; print(store.__file__, store.celery_app.conf.broker_write_url.split(':')[1]); {SEND}"
    done = run(cluster, "--", "python", "-m", "django", *SHELL[2:], code, SECRET_KEY="of the shell")
    assert done.stdout == f"{source}/store/__init__.py //{cluster.name}.producer-web\nTrue\n", done.stderr
    assert f"with the packages in {cluster.release_bin.parent}\n" in done.stderr
    assert "your shell overrides the inventory's SECRET_KEY\n" in done.stderr


def test_run_prefers_an_active_environment_with_celery(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "lib/python3.13/site-packages/celery").mkdir(parents=True)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to("/bin/sh")
    done = run(cluster, "python", "-c", 'echo "$0"; exit 3', "it's $HOME", VIRTUAL_ENV=str(tmp_path))
    assert (done.returncode, done.stdout) == (3, "it's $HOME\n"), done.stderr


def test_run_connects_a_program_that_uses_the_library(cluster: LocalCluster) -> None:
    code = f"import store; from clusterkit.runtime import configure; configure(store.celery_app); {SEND}"
    done = run(cluster, "--producer", "client", "--", "python", "-m", "django", *SHELL[2:], code)
    assert done.stdout == "True\n", done.stderr


@pytest.mark.parametrize(("program", "code"), [("no-such-program", 127), ("/etc/passwd", 126)])
def test_run_exits_as_a_shell_does_if_it_cannot_start(cluster: LocalCluster, program: str, code: int) -> None:
    assert run(cluster, "--", program).returncode == code


def test_run_names_the_key_that_allows_a_ping(cluster: LocalCluster) -> None:
    done = run(
        cluster, "--producer", "client", "python", "-c", "import celery; celery.Celery().control.ping()"
    )
    assert "`inspect: true`" in done.stderr.splitlines()[-1]


def test_run_refuses_a_producer_that_is_not_deployed(cluster: LocalCluster) -> None:
    with execchecks.edited(cluster.variables, "name: web", "name: shop"):
        done = run(cluster, "--producer", "shop", "echo", "started")
    assert (done.returncode, done.stdout) == (13, "")
    assert "with the producer shop: clusterkit up" in done.stderr


def test_exec_uses_the_deployed_secrets_while_another_command_holds_the_lock(cluster: LocalCluster) -> None:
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


def test_exec_passes_on_arguments_streams_and_the_exit_code(cluster: LocalCluster) -> None:
    execchecks.Exec.on(cluster).check_streams()
    assert [(entry.outcome, entry.code) for entry in audit.entries(cluster.model, 1)] == [("failed", 3)]


def test_exec_passes_on_signals(cluster: LocalCluster) -> None:
    execchecks.Exec.on(cluster).check_signals()


def test_a_killed_exec_hangs_up_and_stays_in_the_audit_log(cluster: LocalCluster) -> None:
    execchecks.Exec.on(cluster).check_killed()
    (entry,) = audit.entries(cluster.model, 1)
    assert (entry.outcome, entry.hosts, "sleep 6000" in entry.command) == ("started", ["localhost"], True)


def test_exec_passes_on_the_terminal(cluster: LocalCluster) -> None:
    execchecks.Exec.on(cluster).check_terminal()


def test_exec_names_the_nodes_and_a_missing_program(cluster: LocalCluster) -> None:
    error = execchecks.Exec.on(cluster, "--node", "mian").run("true").stderr
    assert "runs no worker node named 'mian'" in error
    assert "from: main@localhost" in error
    assert execchecks.Exec.on(cluster).run("no-such-program").returncode == 127
