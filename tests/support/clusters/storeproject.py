"""A user's repository with the Django project `tests/apps/store`, deployed with `init` and `up`."""

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, override

import yaml

from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import Cluster
from tests.support.commands import forkserver
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, ROOT, LocalCluster, kill_all

#: A secret with characters that are special to the shell, supervisord, systemd and Jinja.
LICENCE: Final = "hunter2-of-the-store '\"#;%(here)s $HOME $$ `id` {{ x }}\n é\\"
_IN_FILE: Final = {"file": "secrets.yml"}
#: The keys that the user adds to the inventory that `init` has written.
SETTINGS: Final[dict[str, Any]] = {
    "environment": {"DJANGO_SETTINGS_MODULE": "store.settings", "STORE_CITY": "Århus #1"},
    "secrets": dict.fromkeys(("DATABASE_URL", "SECRET_KEY", "STORE_LICENCE"), _IN_FILE),
    "result_backend": "cluster",  # instead of the app's `django-db`
    "system_packages": ["libpq5"],
    "producers": [{"name": "web", "inspect": True}],
    "queues": {"default": {}, "reports": {}},
    "worker_nodes": [
        {
            "name": "main",
            "queues": ["default"],
            "concurrency": 2,
            "task_events": False,
            "secrets": {"STORE_KEY": _IN_FILE | {"as_file": True}},
        },
        {"name": "reports", "pool": "threads", "queues": ["reports"], "concurrency": 2},
    ],
}
#: An installable project, whose wheel lacks `manage.py`.
_PYPROJECT: Final = """\
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[project]
name = "store"
version = "1"
dependencies = {dependencies}
[tool.uv.build-backend]
module-root = ""
module-name = ["store", "orders"]
"""


class ProjectCluster(LocalCluster):
    """The cluster `local` of a repository other than this checkout. Run its commands with `clusterkit`."""

    @property
    def root(self) -> Path:
        return self.directory.parents[2]

    @property
    @override
    def model(self) -> Cluster:
        return load(self.name, self.root)

    @property
    @override
    def home(self) -> Path:
        return self.root / ".cluster" / self.name

    @override
    def settings(self, **changes: Any) -> None:
        """Set these keys in the inventory, and keep the others."""
        self.variables.write_text(yaml.safe_dump(yaml.safe_load(self.variables.read_text()) | changes))

    def set_secrets(self, **values: str) -> None:
        (file := self.directory / "secrets.yml").touch(0o600)
        file.write_text(yaml.safe_dump((yaml.safe_load(file.read_text()) or {}) | values))

    def clusterkit(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the repository. It must succeed."""
        # With `-m`, only the playbooks are forked. A forked command would take this checkout for its project.
        done = subprocess.run(
            [sys.executable, "-m", "clusterkit", *arguments],
            cwd=self.root,
            env=forkserver.environment(ENVIRONMENT),
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{done.stdout}\n{done.stderr}\n{self.logs()}"
        return done


def create(root: Path) -> ProjectCluster:
    """Write a repository with a Compose file and the project in `backend/`, and run `init` in it."""
    source = shutil.copytree(
        ROOT / "tests/apps/store", root / "backend", ignore=shutil.ignore_patterns("__pycache__")
    )
    requirements = (source / "requirements.txt").rename(source / "pyproject.toml")
    requirements.write_text(_PYPROJECT.format(dependencies=requirements.read_text().split()))
    (source / "Dockerfile").write_text(f"FROM python:3.{sys.version_info.minor}-slim\n")
    (root / "compose.yaml").write_text("services: {jobs: {build: backend, command: celery -A store worker}}")
    subprocess.run("git init --quiet && git add .", shell=True, cwd=root, check=True)  # noqa: S602
    cluster = ProjectCluster("local", root / "deploy/clusters/local")
    cluster.clusterkit("init")
    return cluster


@contextlib.contextmanager
def deployed(root: Path, database_url: str, **keys: Any) -> Iterator[ProjectCluster]:
    """Create the repository in ``root``, and run its cluster with `SETTINGS` and ``keys``."""
    cluster = create(root)
    cluster.settings(**SETTINGS, port_base=PORT_BASE + 1_000, **keys)
    cluster.set_secrets(
        DATABASE_URL=database_url, SECRET_KEY="of a test", STORE_LICENCE=LICENCE, STORE_KEY="first key\n"
    )
    for folder in (ROOT / ".cluster/wheels", root / ".cluster"):
        folder.mkdir(parents=True, exist_ok=True)
    (root / ".cluster/wheels").symlink_to(ROOT / ".cluster/wheels")  # saves building the runtime's wheel
    try:
        cluster.clusterkit("up")
        yield cluster
    finally:
        kill_all(cluster.home)
        shutil.rmtree(root)
