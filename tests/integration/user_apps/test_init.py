"""Installs clusterkit into an empty environment, and deploys unmodified apps with `clusterkit init`."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import celery
import pytest

from clusterkit.ops.build.tools import run
from tests.support.commands import checkout
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, ROOT, WAIT_TIMEOUT

pytestmark = pytest.mark.alone


@pytest.fixture(scope="module")
def tool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The command after `pip install .` in a new environment. uv adds the dependencies, from its cache."""
    folder = tmp_path_factory.mktemp("tool")
    python, pins = str(folder / "env/bin/python"), str(ROOT / "requirements/control.txt")
    run(["uv", "venv", "--python", sys.executable, "env"], "creating an environment", folder)
    run(["uv", "pip", "install", "--python", python, "-c", pins, "-r", "pyproject.toml"], "installing", ROOT)
    run(["pip", "--python", python, "install", "--no-compile", "."], "installing clusterkit", ROOT)
    return folder / "env/bin/clusterkit"


@dataclass(frozen=True)
class Project:
    """A folder in which a user runs the installed command."""

    tool: Path
    folder: Path

    def run(self, *arguments: str, code: int = 0) -> str:
        """Return the command's output, or its error output if it is expected to fail with ``code``."""
        unset = {"PYTHONPATH", "VIRTUAL_ENV", "PYTHONDONTWRITEBYTECODE"}
        environment = {name: value for name, value in ENVIRONMENT.items() if name not in unset}
        done = subprocess.run(
            [self.tool, *arguments],
            cwd=self.folder,
            env=environment | {"PATH": "/usr/local/bin:/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code and arguments[0] != "check" else done.stdout

    def submit(self, task: str, *args: object) -> object:
        return json.loads(self.run("submit", task, json.dumps(args), "--timeout", str(WAIT_TIMEOUT)))

    @contextlib.contextmanager
    def deployed(self) -> Iterator[None]:
        """Commit the project and run its local cluster, on this test process's ports."""
        checkout.set_port_base(self.folder, PORT_BASE + 1000)
        commit = "git -c user.name=t -c user.email=t@example.org commit -m first"
        checkout.succeed(self.folder, f"git init && git add . && {commit}")
        try:
            self.run("cluster", "up")
            yield
            assert checkout.succeed(self.folder, "git status --porcelain") == ""
        finally:
            self.run("cluster", "destroy", "--yes")


def test_deploys_celerys_django_example(tool: Path, tmp_path: Path) -> None:
    name = f"celery-{celery.__version__}"
    fetch = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--no-deps",
        "--no-build-isolation",
        "--no-binary=celery",
    ]
    run([*fetch, name.replace("-", "==")], "downloading Celery's source", tmp_path)
    with tarfile.open(tmp_path / f"{name}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        members = [member for member in archive if "/examples/django/" in member.name]
        archive.extractall(tmp_path, members)  # noqa: S202 - Celery's sdist; unfiltered before 3.11.4
    project = Project(tool, tmp_path / name / "examples/django")

    assert "clusterkit init" in project.run("cluster", "up", code=13)
    printed = project.run("init")
    assert "proj.celery:app" in printed
    assert " clusterkit run -- python manage.py runserver" in printed
    assert " clusterkit check\n" in printed

    report = project.run("check", "--static", code=8)
    assert len(report.split()) <= 250, report
    for line in ("error data-in-release: ", "DATABASES['default']: db.sqlite3", "differences.md"):
        assert line in report
    shared = project.folder / "deploy/clusters/shared.yml"
    shared.write_text(f"{shared.read_text()}accepted_findings: [data-in-release]\nresult_backend: cluster\n")
    findings = json.loads(project.run("check", "--static", "--cluster", "production", "--json"))[
        "findings"
    ]  # no such hosts
    assert [finding["id"] for finding in findings if finding["accepted"]] == ["data-in-release"]
    assert not list(project.folder.glob("deploy/clusters/*/vault*"))

    (project.folder / "proj/clock.py").write_text(
        "from celery.beat import Scheduler\nclass Clock(Scheduler): ..."
    )
    with (project.folder / "proj/settings.py").open("a") as settings:
        settings.write("CELERY_BEAT_SCHEDULER = 'proj.clock:Clock'\n")
        settings.write("CELERY_BROKER_TRANSPORT_OPTIONS = {'priority_steps': [0, 5]}\n")
    with project.deployed():
        project.run("cluster", "up")  # keeps what the first deployment has taken from the app
        client = json.loads((project.folder / ".cluster/local/client.json").read_text())
        assert (client["app_scheduler"], client["priority_order"]) == ("app", "redis")
        assert Project(tool, project.folder / "demoapp").submit("demoapp.tasks.add", 2, 3) == 5


@pytest.fixture
def supplier(tmp_path: Path) -> Iterator[str]:
    """The URL of a web server that has the price of tea."""
    folder = tmp_path / "supplier"
    folder.mkdir()
    (folder / "tea").write_text("2.5")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.long
def test_deploys_a_fastapi_project(tool: Path, supplier: str, tmp_path: Path) -> None:
    project = Project(tool, shutil.copytree(ROOT / "tests/apps/api", tmp_path / "api"))
    assert json.loads(project.run("init", "--json"))["app"] == "prices.tasks:app"
    shared = project.folder / "deploy/clusters/shared.yml"
    shared.write_text(f"{shared.read_text()}environment: {{SUPPLIER: '{supplier}', SUPPLIER_KEY: key}}\n")
    with project.deployed():
        assert project.submit("prices.tasks.price", "tea") == 2.5

        checkout.succeed(tmp_path, "git clone api clone")
        refusal = Project(tool, tmp_path / "clone").run("cluster", "up", code=4)
        assert f"taken by the cluster in {project.folder}/.cluster/local" in refusal

        password = tmp_path / "password"
        password.write_text("of a test")
        password.chmod(0o600)
        project.run("cluster", "backup", "../saved", "--password-file", str(password))
        shutil.rmtree(project.folder / "deploy/clusters/local")
        shared.unlink()
        project.run("cluster", "restore", "../saved", "--password-file", str(password))
        assert project.submit("prices.tasks.price", "tea") == 2.5
