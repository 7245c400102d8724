"""End-to-end tests of the Compose project, through the commands that a user runs."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.build.images import docker
from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.compose import images
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import audit
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.long  # CI runs the same files in test_export.py

LICENCES = Path("/usr/share/common-licenses")


def start_times(compose: Any) -> dict[str, str]:
    names = [service["name"] for service in compose.status()["services"]]
    return {name: compose.container(name)["State"]["StartedAt"] for name in names}


def test_a_second_up_changes_nothing(compose: Any) -> None:
    before = start_times(compose)
    again = compose.up()
    assert again["changes"] == 0
    assert {queue: list(nodes) for queue, nodes in again["probes_ms"].items()} == {
        name: [f"{name}@worker"] for name in ("cpu", "io", "default")
    }
    assert "data is from Debian trixie" in compose.command("up", "--debian", "forky", code=4).stderr
    assert start_times(compose) == before


def test_up_refuses_a_release_that_lacks_a_task(compose: Any) -> None:
    before, record = start_times(compose), compose.home / "releases.json"
    content = record.read_text()
    entries = json.loads(content)
    entries[-1]["tasks"]["tasks.gone"] = "cpu"  # as if the running release had it; saves building an image
    record.write_text(json.dumps(entries))
    try:
        assert "tasks.gone: the task is missing" in compose.command("up", code=8).stderr
    finally:
        record.write_text(content)
    assert start_times(compose) == before


def test_status_shows_containers_nodes_and_queues(compose: Any) -> None:
    status = compose.status()
    assert status["healthy"], status["problems"]
    assert {service["state"] for service in status["services"]} == {"running"}
    pools = {node["name"]: node["pool"] for node in status["nodes"]}
    assert pools == dict.fromkeys(("cpu@worker", "io@worker", "default@worker"), "prefork")
    assert {queue["type"] for queue in status["queues"]} == {"quorum"}
    output = compose.command("status", group="cluster").stdout
    assert "worker-io" in output
    assert "healthy" in output


def test_failed_list_works_on_a_compose_cluster(compose: Any) -> None:
    command = [*MAKE, "failed-list", "DEAD=1", f"CLUSTER={compose.directory}", "JSON=1"]
    done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, check=True)
    assert json.loads(done.stdout)["failed"] == []


def test_metrics_cover_every_worker_node(compose: Any) -> None:
    def up() -> set[str]:
        command = [*MAKE, "cluster-metrics", f"CLUSTER={compose.directory}", "JSON=1"]
        done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, check=True)
        output = json.loads(done.stdout)
        return {
            record["labels"]["node"]
            for record in output
            if record["name"] == "clusterkit_node_up" and record["value"]
        }

    nodes = {f"{name}@worker" for name in ("cpu", "io", "default")}
    eventually(lambda: up() == nodes, what="each reports", every=1)


def test_clients_run_unchanged(compose: Any) -> None:
    assert json.loads(compose.client("submit.py", "tasks.compute.fibonacci", "[30]", "--wait")) == 832040
    files = sorted(str(path) for path in LICENCES.iterdir() if path.is_file() and not path.is_symlink())
    words = sum(json.loads(compose.client("wordcount.py", "--json", *files)).values())
    counted = "cat \"$@\" | tr -cs 'A-Za-z' '\\n' | sed '/^$/d' | wc -l"
    done = subprocess.run(
        ["bash", "-c", counted, "-", *files],
        capture_output=True,
        text=True,
        check=True,
        env={"LC_ALL": "C", "PATH": "/usr/bin:/bin"},
    )
    assert words == int(done.stdout)


def test_delayed_task_runs_after_its_countdown(compose: Any) -> None:
    started = time.monotonic()
    compose.client("submit.py", "tasks.probes.echo", '["later"]', "--countdown", "2", "--wait")
    assert time.monotonic() - started >= 2


def test_python_in_a_container_runs_in_the_folder_of_an_installable_project(compose: Any) -> None:
    code = "print(open('pyproject.toml').read())"
    assert "clusterkit-tasks" in docker("exec", compose.container("worker-io")["Id"], "python", "-c", code)


def test_hook_runs_in_the_worker_image_as_the_worker_user(compose: Any) -> None:
    done = audit.entries(loader.load(str(compose.directory), ROOT), 100)
    ran = [hook for entry in done for hook in entry.hooks]
    assert ran[-1] == {
        "hook": "before_release",
        "command": "id -un; ls pyproject.toml",
        "code": 0,
        "output": "clusterkit-worker\npyproject.toml\n",
    }


def test_cluster_logs_shows_the_log_of_a_container(compose: Any) -> None:
    command = [*MAKE, "cluster-logs", "SERVICE=worker-io", f"CLUSTER={compose.directory}"]
    done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert "worker-io | " in done.stdout, done.stderr


def test_secret_files_are_accessible_only_to_their_owner(compose: Any) -> None:
    assert compose.home.stat().st_mode & 0o077 == 0
    for name in ("vault.yml", "vault-password", "client.json", "operator.json", "compose.env"):
        assert (compose.home / name).stat().st_mode & 0o077 == 0, name


def test_a_worker_node_has_its_secret_file(compose: Any) -> None:
    script = "cat /proc/[0-9]*/environ | tr '\\0' '\\n' | sed -n 's/^KEY=//p' | sort -u | xargs cat"
    assert docker("exec", compose.container("worker-io")["Id"], "sh", "-c", script).strip() == "a key"


def test_up_returns_a_scaled_node_to_one_replica(compose: Any) -> None:
    command = [*images.compose_command(ROOT, lambda _: None), f"--env-file={compose.home}/compose.env"]
    subprocess.run([*command, "up", "--wait", "--scale", "worker-io=2"], check=True)
    assert {"io@worker", "io@worker-2"} <= {node["name"] for node in compose.status()["nodes"]}
    assert len(compose.up()["probes_ms"]["io"]) == 1


def test_task_search_finds_a_task_by_its_argument(compose: Any) -> None:
    def is_found() -> bool:
        compose.client("submit.py", "tasks.probes.echo", '["sought"]', "--wait")
        command = [ROOT / ".venv/bin/clusterkit", "task", "search", "sought", "--cluster", compose.directory]
        return "SUCCEEDED" in subprocess.check_output(command, cwd=ROOT, env=ENVIRONMENT, text=True)

    eventually(is_found, what="the history has the task")


def test_killed_service_is_restarted(compose: Any) -> None:
    def restarts() -> int:
        count: int = compose.container("worker-io")["RestartCount"]
        return count

    before = restarts()
    subprocess.run(
        ["docker", "exec", compose.container("worker-io")["Id"], "sh", "-c", "kill -9 -1"], check=False
    )
    eventually(lambda: restarts() > before, what="the container of worker-io is started again")
    assert (
        json.loads(compose.client("submit.py", "tasks.probes.echo", '["back"]', "--queue", "io", "--wait"))
        == "back"
    )
    eventually(
        lambda: compose.container("worker-io")["State"]["Health"]["Status"] == "healthy",
        what="healthy",
    )


def test_container_stops_when_its_sidecar_exits(compose: Any) -> None:
    service = "import signal; signal.signal(signal.SIGTERM, lambda *_: exit(5)); signal.pause()"
    environment = {
        "CLUSTERKIT_BESIDE": "false; sleep infinity",
        "CLUSTERKIT_COMMAND": f"python3 -c '{service}'",
        "CLUSTERKIT_DIRECTORY": "/opt/clusterkit/worker",
    }
    options = [f"--env={name}={value}" for name, value in environment.items()]
    image = compose.container("scheduler")["Image"]
    process = subprocess.run(["docker", "run", "--rm", *options, image], timeout=WAIT_TIMEOUT, check=False)
    assert process.returncode == 5


def test_variant_changes_the_pool_and_restarts_only_that_node(compose: Any) -> None:
    before = start_times(compose)
    compose.up("--variant", "gevent")
    after = start_times(compose)
    assert {name for name in before if before[name] != after[name]} == {"worker-io"}
    status = compose.status()
    assert status["healthy"], status["problems"]
    io = next(node for node in status["nodes"] if node["name"] == "io@worker")
    assert (io["pool"], io["concurrency"]) == ("gevent", 100)
    compose.up()


@pytest.mark.usefixtures("compose")
def test_reports_an_image_build_that_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(images, "_BUILD_DEADLINE", 0)
    with pytest.raises(DeployError, match="building the image worker timed out after 0 s"):
        images._build([str(tmp_path)], "worker")


def test_cluster_survives_stopping_one_of_three_brokers(compose: Any) -> None:
    compose.up("--brokers", "3")
    status = compose.status()
    assert status["healthy"], status["problems"]
    assert {len(queue["members"]) for queue in status["queues"]} == {3}
    subprocess.run(["docker", "stop", compose.container("broker1")["Id"]], check=True, capture_output=True)
    for queue in ("cpu", "io", "default"):
        output = compose.client("submit.py", "tasks.probes.echo", '["still"]', "--queue", queue, "--wait")
        assert json.loads(output) == "still"
    problems = compose.status(code=7)["problems"]
    assert "service broker1 on broker1: exited" in str(problems)
    assert compose.up("--brokers", "3")["changes"] == 1
    assert "broker2 and broker3" in compose.command("up", code=4).stderr


def test_down_keeps_the_results_of_a_project_with_three_brokers(compose: Any) -> None:
    result = compose.client("submit.py", "tasks.compute.fibonacci", "[20]").strip()
    eventually(lambda: "6765" in compose.client("result.py", result, "--wait"), what="the task's result")
    compose.command("down")
    compose.up("--brokers", "3")
    assert "6765" in compose.client("result.py", result, "--wait")


def test_debian_14_brokers_join_and_restart_with_existing_data(compose: Any) -> None:
    compose.command("down", "--volumes")
    compose.up("--debian", "forky")
    compose.client("submit.py", "tasks.probes.echo", '["later"]', "--countdown", "60")
    compose.up("--brokers", "3")
    status = compose.status()
    assert status["broker_version"].startswith("4.3")
    assert {len(queue["members"]) for queue in status["queues"]} == {3}
    compose.command("down")
    assert compose.up("--brokers", "3")["changes"]
