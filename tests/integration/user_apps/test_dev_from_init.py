"""`clusterkit dev` in a terminal, directly after `init`, in a project whose environment has only Celery."""

import contextlib
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pexpect
import pytest
from celery.exceptions import TimeLimitExceeded

from clusterkit.runtime import client
from tests.support.clusters.storeproject import ProjectCluster
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, PORT_BASE, WAIT_TIMEOUT, http_get, kill_all

pytestmark = pytest.mark.alone
APP = """\
import sys, time
from celery import Celery

app = Celery("shop")


@app.task
def prefix():
    return sys.prefix


@app.task
def fail():
    raise KeyError("no such order")


def note(name):
    with open("runs.log", "a") as file:
        file.write(name + "\\n")


@app.task(soft_time_limit=4, time_limit=5)
def stop(name):
    note(name)
    breakpoint()
    time.sleep(0.1)
    return name


@app.task(soft_time_limit=4, time_limit=5)
async def stop_async(name):
    note(name)
    breakpoint()
    return name


@app.task(time_limit=1)
def hang():
    time.sleep(600)
"""
POOLS = {"prefork": "stop", "gevent": "stop", "asyncio": "stop_async"}
ALL_POOLS = POOLS | dict.fromkeys(("eventlet", "threads", "solo"), "stop")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProjectCluster]:
    (tmp_path / "shop.py").write_text(APP)
    (tmp_path / "requirements.txt").write_text("celery\n")
    (tmp_path / "Procfile").write_text("worker: celery -A shop worker\n")
    for command in (
        ["git", "init", "--quiet"],
        [BIN / "uv", "venv", "--quiet", "--python", sys.executable],
        [BIN / "uv", "pip", "install", "--quiet", "--python", ".venv", "celery"],
    ):
        subprocess.run(command, cwd=tmp_path, check=True)
    cluster = ProjectCluster("local", tmp_path / "deploy/clusters/local")
    cluster.clusterkit("init")
    cluster.settings(port_base=PORT_BASE + 1_000)
    try:
        yield cluster
    finally:
        kill_all(cluster.home)
        shutil.rmtree(tmp_path)


@contextlib.contextmanager
def dev(cluster: ProjectCluster) -> Iterator[Any]:
    """Yield the terminal of `clusterkit dev` once it has started its workers, and then press Ctrl-C."""
    variables = forkserver.environment(ENVIRONMENT) | {"NO_COLOR": "1", "TERM": "dumb", "VIRTUAL_ENV": ""}
    variables["CELERY_BROKER_URL"] = "memory://"  # the shell's broker must not replace the cluster's
    arguments = ["-m", "clusterkit", "dev"]
    with pexpect.spawn(
        sys.executable, arguments, cwd=cluster.root, env=variables, encoding="utf-8", timeout=WAIT_TIMEOUT
    ) as terminal:
        terminal.logfile_read = sys.stdout  # pytest shows it for a failure
        terminal.expect(r"\| started ")
        yield terminal
        terminal.sendintr()
        terminal.expect(pexpect.EOF)
        assert terminal.wait() == 0


def send(cluster: ProjectCluster, task: str, *arguments: str, **options: str) -> Any:
    app = client.connect(path=cluster.home / "client.json")
    return app.send_task(f"shop.{task}", arguments, **options)


def use_pools(cluster: ProjectCluster, pools: dict[str, str]) -> None:
    nodes = [{"name": pool, "pool": pool, "queues": [pool], "concurrency": 1} for pool in pools]
    nodes[0]["concurrency"] = 2
    cluster.settings(queues={pool: {} for pool in pools}, default_queue="prefork", worker_nodes=nodes)


def debug_each_pool(cluster: ProjectCluster, terminal: Any, pools: dict[str, str], seconds: float) -> None:
    """Stop a task on each pool at once. Those that wait for the terminal are held as long as the first."""
    results = [send(cluster, task, pool, queue=pool) for pool, task in pools.items()]
    terminal.expect_exact("(Pdb) ")
    other = send(cluster, "prefix")
    other.get(timeout=WAIT_TIMEOUT)
    time.sleep(seconds)
    for number in range(len(pools)):
        if number:
            terminal.expect_exact("(Pdb) ")
        for command, answer in (("name += '!'", ""), ("p name", "!'"), ("n", "-> ")):
            terminal.sendline(command)
            terminal.expect_exact("(Pdb) ")
            assert answer in terminal.before
            assert " | " not in terminal.before, "no log line interrupts the debugger"
        terminal.sendline("c")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [f"{pool}!" for pool in pools]
    assert sorted((cluster.root / "runs.log").read_text().split()) == sorted(pools)


def files_in(folder: Path) -> set[Path]:
    return {path for path in folder.rglob("*") if "__pycache__" not in path.parts}


@pytest.mark.gate
def test_dev_runs_and_debugs_tasks_in_the_projects_environment_without_a_release(
    cluster: ProjectCluster,
) -> None:
    use_pools(cluster, POOLS)
    environment = cluster.root / ".venv"
    installed = files_in(environment)
    with dev(cluster) as terminal:
        flower = f"http://127.0.0.1:{cluster.model.ports.flower}/"
        assert flower in terminal.before
        assert http_get(f"{flower}healthcheck", None).is_success

        result = send(cluster, "prefix")
        assert result.get(timeout=WAIT_TIMEOUT) == str(environment)
        terminal.expect(rf"\d\d shop\.prefix\[{result.id[:8]}\] succeeded in [\d.]+ s: ")
        assert result.id[:8] not in terminal.before, "a task has only one line"
        send(cluster, "fail")
        terminal.expect_exact("KeyError: 'no such order'")
        assert terminal.before.count('File "') == 1
        assert 'shop.py", line 14, in fail' in terminal.before

        debug_each_pool(cluster, terminal, POOLS, 6)
        for pool in ("prefork", "gevent"):  # the breakpoints have lifted no later task's limit
            with pytest.raises(TimeLimitExceeded):
                send(cluster, "hang", queue=pool).get(timeout=WAIT_TIMEOUT)
    assert "the servers keep running" in terminal.before
    assert files_in(environment) == installed
    assert not (cluster.home / "releases").exists()
    assert not (cluster.home / "builds").exists()


@pytest.mark.long
def test_a_task_survives_three_minutes_at_a_breakpoint_on_every_pool(cluster: ProjectCluster) -> None:
    use_pools(cluster, ALL_POOLS)
    with dev(cluster) as terminal:
        debug_each_pool(cluster, terminal, ALL_POOLS, 180)


@pytest.mark.long
def test_dev_follows_the_apps_queues_and_shares_its_servers_with_up(cluster: ProjectCluster) -> None:
    def starts_servers() -> bool:
        with dev(cluster) as terminal:
            started = "cluster local: servers" in terminal.before
            assert send(cluster, "prefix").get(timeout=WAIT_TIMEOUT) == str(cluster.root / ".venv")
        return started

    with dev(cluster) as terminal:
        (cluster.root / "shop.py").write_text(APP + "app.conf.task_routes = {'shop.prefix': 'mail'}\n")
        terminal.expect_exact("queues: celery, mail")
        terminal.expect(r"\| started ")
        assert send(cluster, "prefix", queue="mail").get(timeout=WAIT_TIMEOUT)
        cluster.clusterkit("status")

        stopped = send(cluster, "stop", "interrupted")
        terminal.expect_exact("(Pdb) ")
    assert stopped.get(timeout=WAIT_TIMEOUT) == "interrupted", "Ctrl-C at the prompt continues the task"
    assert not starts_servers()

    cluster.clusterkit("up")
    assert not starts_servers()
    assert "/releases/" in send(cluster, "prefix").get(timeout=WAIT_TIMEOUT)
    cluster.clusterkit("cluster", "down")
    assert starts_servers()
