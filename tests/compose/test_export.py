"""An app with a web service and PostgreSQL includes an exported project, and only Compose runs it."""

from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from clusterkit.ops.build import images
from clusterkit.ops.compose.images import compose_command
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.stock import plainprocess

NAME = "notes-test"
PORT_BASE = 29_050
NODES = {"default@worker", "default@worker-2"}
#: It has no `queues`, so the export must find them in the app.
SETTINGS = {
    "celery_app": "notes:app",
    "service_backend": "compose",
    "port_base": PORT_BASE,
    "worker_nodes": [{"name": "default", "concurrency": "auto"}],
    "compose_networks": ["front", "back"],
    "writable": ["/srv/uploads"],
    "secrets": {"KEY": {"command": "echo a key", "as_file": True}},
}
PROBE = "\nfrom tasks.process import describe\nprocess = app.task(describe)\n"


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    done = subprocess.run(
        command,
        cwd=cwd,
        env={**ENVIRONMENT, **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, f"{command}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


@functools.cache
def has_buildx() -> bool:
    return not subprocess.run(["docker", "buildx", "version"], capture_output=True, check=False).returncode


@dataclass(frozen=True)
class Notes:
    """The app's folder, and the inventory of its cluster."""

    folder: Path
    inventory: Path

    def clusterkit(self, *arguments: str | Path, **variables: str) -> str:
        return run(
            ROOT / ".venv/bin/clusterkit", *arguments, "--cluster", self.inventory, cwd=ROOT, **variables
        )

    def export(self) -> None:
        variables = self.inventory.with_name(".env")
        variables.write_text("DATABASE_HOST=db\n")
        values = {**SETTINGS, "app_source": str(self.folder), "env_file": str(variables)}
        (self.inventory / "group_vars/all.yml").write_text(yaml.safe_dump(values))
        self.clusterkit("compose", "export", self.folder / "cluster", DOCKER_HOST="unix:///no/engine")

    def compose(self, *arguments: str) -> str:
        # The builder of `docker build`, to share the layers of the other tests.
        variables = {"DOCKER_BUILDKIT": str(int(has_buildx())), "WEB_PORT": str(PORT_BASE)}
        return run(*compose_command(ROOT, lambda _: None), *arguments, cwd=self.folder, **variables)

    def container(self, service: str) -> dict[str, Any]:
        return dict(json.loads(images.docker("inspect", *self.compose("ps", "--quiet", service).split()))[0])

    def post(self, text: str) -> None:
        url = f"http://127.0.0.1:{PORT_BASE}"
        httpx.post(url, content=text, timeout=WAIT_TIMEOUT, trust_env=False).raise_for_status()

    def rows(self) -> set[str]:
        return set(self.compose("exec", "db", "psql", "-Atc", "SELECT text FROM notes").splitlines())

    def flower(self, path: str) -> Any:
        user, password = (self.folder / "cluster/secrets/flower-login").read_text().split()[0].split(":")
        url = f"http://127.0.0.1:{PORT_BASE + 555}/api/{path}"
        return httpx.get(url, auth=(user, password), timeout=WAIT_TIMEOUT, trust_env=False).json()


@pytest.fixture(scope="module")
def notes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Notes]:
    """The running app with two workers, in another folder than the export was written to."""
    if not os.environ.get("CI") and (problem := images.engine_problem()):
        pytest.skip(f"no Docker engine: {problem}")
    images.ensure_base("trixie", lambda _: None)
    state = ROOT / ".cluster" / NAME
    shutil.rmtree(state, ignore_errors=True)
    top = tmp_path_factory.mktemp("export")
    inventory = shutil.copytree(ROOT / "deploy/clusters/compose", top / "clusters" / NAME)
    written = shutil.copytree(ROOT / "tests/apps/notes", top / "written")
    (written / "tasks").mkdir()
    shutil.copy(ROOT / "tasks/tasks/process.py", written / "tasks")
    with (written / "notes.py").open("a") as module:
        module.write(PROBE)
    Notes(written, inventory).export()
    app = Notes(written.rename(top / NAME), inventory)
    written.mkdir()  # the inventory's `app_source` must exist
    app.compose("down", "--volumes")  # after an interrupted run
    try:
        app.compose("build", "scheduler")  # the classic builder would build the shared layers three times
        app.compose("up", "--build", "--wait", "--scale", "worker-default=2")
        yield app
    finally:
        print(app.compose("logs", "--tail=40"))  # noqa: T201 - pytest shows it after a failure
        app.compose("down", "--volumes", "--timeout=0")
        shutil.rmtree(state)


def test_the_task_of_a_request_reads_its_upload_and_writes_a_row(notes: Notes) -> None:
    notes.post("first")
    eventually(lambda: "first" in notes.rows(), what="the row", every=1)


def test_scaled_workers_appear_in_flower_and_the_status_and_answer_a_ping(notes: Notes) -> None:
    eventually(
        lambda: notes.flower("workers?refresh=1").keys() == NODES, what="both workers in Flower", every=1
    )
    ping = ("inspect", "ping", "--json", f"--timeout={WAIT_TIMEOUT}", f"--destination={','.join(NODES)}")
    assert json.loads(notes.compose("exec", "worker-default", "celery", "-A", "notes", *ping)).keys() == NODES
    status = json.loads(notes.clusterkit("cluster", "status", "--json"))
    assert {node["name"] for node in status["nodes"]} == NODES
    assert "worker-default-2" in notes.clusterkit("cluster", "logs", "--service", "worker-default")


def test_a_tasks_process_differs_from_a_plain_workers_only_as_listed(notes: Notes) -> None:
    call = f"import json, notes; print(json.dumps(notes.process.delay().get({WAIT_TIMEOUT})))"
    facts = json.loads(notes.compose("exec", "web", "python3", "-c", call))
    del facts["variable KEY"], facts["variable DATABASE_HOST"]  # from the inventory
    script = plainprocess.script("/opt/clusterkit/releases/current/venv")
    plain = run(
        "docker", "run", "--rm", "--entrypoint=sh", notes.container("worker-default")["Image"], "-c", script
    )
    plainprocess.assert_differences_are_listed("Compose", facts, plain)


def test_a_command_in_a_workers_container_has_the_app_and_its_secrets(notes: Notes) -> None:
    code = "import os; print(open(os.environ['KEY']).read(), os.path.exists('notes.py'))"
    output = notes.compose("run", "--rm", "--no-deps", "worker-default", "python", "-c", code)
    assert output.split() == ["a", "key", "True"]


def test_containers_are_confined_and_reachable_on_loopback_only(notes: Notes) -> None:
    for service in ("broker1", "store", "worker-default", "scheduler", "flower"):
        container = notes.container(service)
        host = container["HostConfig"]
        assert host["ReadonlyRootfs"], service
        assert host["CapDrop"] == ["ALL"], service
        assert container["Config"]["User"].startswith("clusterkit-"), service
        published = [
            binding for many in container["NetworkSettings"]["Ports"].values() for binding in many or ()
        ]
        assert {binding["HostIp"] for binding in published} <= {"127.0.0.1"}, service


def test_a_new_clone_loads_the_project_but_starts_no_service_of_the_cluster(
    notes: Notes, tmp_path: Path
) -> None:
    run("git", "init", "--quiet", cwd=notes.folder)
    run("git", "add", ".", cwd=notes.folder)
    run("git", "checkout-index", "--all", f"--prefix={tmp_path}/", cwd=notes.folder)
    clone = Notes(tmp_path, notes.inventory)
    assert {"db", "web", "broker1"} < set(clone.compose("config", "--services").split())
    with pytest.raises(AssertionError, match="bind source path does not exist"):
        clone.compose(f"--project-name={NAME}", "run", "--rm", "--no-deps", "store")
    assert not (tmp_path / "cluster/secrets").exists()  # Docker would create it as root


def test_queued_tasks_of_an_exported_project_survive_down_and_up(notes: Notes) -> None:
    notes.compose("stop", "worker-default")
    texts = {f"queued {number}" for number in range(5)}
    for text in texts:
        notes.post(text)
    assert not texts & notes.rows()
    notes.compose("down")
    notes.compose("up", "--detach", "worker-default")
    eventually(lambda: texts <= notes.rows(), what="the rows of the queued tasks", every=1)


@pytest.mark.long
def test_a_second_export_updates_code_and_queues_and_keeps_passwords_and_tasks(notes: Notes) -> None:
    notes.compose("up", "--wait", "--scale", "worker-default=0")
    notes.post("before")
    login = notes.folder / "cluster/secrets/flower-login"
    passwords = login.read_text()
    module = notes.folder / "notes.py"
    code = module.read_text().replace("read_text()", "read_text().upper()")
    module.write_text(code.replace("@app.task\n", "@app.task(queue='added')\n"))
    notes.export()
    assert login.read_text() == passwords
    notes.compose("up", "--build", "--wait")
    notes.post("after")
    eventually(lambda: {"BEFORE", "AFTER"} <= notes.rows(), what="the rows of the new code")
