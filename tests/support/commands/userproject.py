"""A project outside the checkout that uses the pytest plugin."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT

GUIDE = ROOT / "docs" / "howto" / "testing.md"
#: The environment of a developer who has the `clusterkit` command on PATH.
USER = {
    **{name: value for name, value in ENVIRONMENT.items() if not name.startswith(("PYTEST_", "PYTHONPATH"))},
    "PATH": f"{ENVIRONMENT['PATH']}:{BIN}",
}
#: The test files that need no server.
WITHOUT_SERVERS = ("test_sent.py", "test_run.py", "test_twice.py", "test_task_queue.py")


def create(folder: Path) -> Path:
    """Create a project with the guide's examples, the tests in `apps/tested` and an inventory."""
    project = folder / "shop"
    shutil.copytree(ROOT / "tests/apps/tested", project)
    files = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    assert len(files) == GUIDE.read_text().count("```python")
    files |= {
        "pytest.ini": "[pytest]\naddopts = --tb=short\nfilterwarnings = error::pytest.PytestWarning\n",
        "requirements.txt": "celery\n",
        "deploy/clusters/local/hosts.yml": (ROOT / "deploy/clusters/local/hosts.yml").read_text(),
        "deploy/clusters/local/group_vars/all.yml": "celery_app: shop\nservice_backend: supervisor\n",
    }
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    return project


def run(project: Path, *arguments: str, python: str = sys.executable, code: int = 0, **variables: str) -> str:
    """Run pytest in ``project``, assert its exit code, and return its output."""
    done = subprocess.run(
        [python, "-m", "pytest", *arguments],
        cwd=project,
        env=USER | variables,
        capture_output=True,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
