"""Measure the editing loop: `make bench BENCH=dev [AGAINST=checkout]`.

Each time ends with the first result of the edited task. The servers run already.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Final

import celery.exceptions
from celery import Celery

from clusterkit.runtime import client
from tests.benchmarks.everyday.systems import KIT, OTHER
from tests.benchmarks.processes import MeasureError, running
from tests.benchmarks.scene import ROOT
from tests.support.harness import eventually, kill_all
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports

NAME: Final = "dev"
PLAIN: Final = "`celery worker`"
_TASK: Final = (
    "from celery import shared_task\n\n@shared_task(name='edition')\ndef edition():\n    return {}\n"
)
_DJANGO: Final = {
    "requirements.txt": "celery[redis]\ndjango\npackaging\n",
    "shop/__init__.py": "from .celery import app\n",
    "shop/settings.py": "INSTALLED_APPS = ['django.contrib.auth', 'django.contrib.contenttypes', 'shop']\n",
    "shop/celery.py": (ROOT / "tests/apps/store/store/celery.py")
    .read_text()
    .partition("@task_postrun")[0]
    .replace("store", "shop"),
}
#: Project -> its app, the folder of its package, and the module that is edited.
_PROJECTS: Final = {
    "The example app": ("tasks.app:app", "tasks", "tasks/tasks/text.py"),
    "A Django project": ("shop", ".", "shop/tasks.py"),
}
_ENVIRONMENT: Final = {
    name: os.environ[name] for name in os.environ if re.match("PATH|HOME|UV_|PIP_|SSL_", name)
}
#: "Project: step" -> system -> the seconds of each round.
Results = dict[str, dict[str, list[float]]]


class _Project:
    """A copy of one of `_PROJECTS` with its own environment, for the command of ``checkout``."""

    def __init__(self, title: str, root: Path, checkout: Path, port_base: int) -> None:
        self.app, self.source, edited = _PROJECTS[title]
        self.root, self._edited, self._edition = root, root / edited, 0
        self._log, self._has_run = root.with_suffix(".log"), False
        self.command = str(checkout / ".venv/bin/clusterkit")
        uv = str(ROOT / ".venv/bin/uv")
        if self.source == "tasks":
            shutil.copytree(checkout / "tasks", root / "tasks")
            shutil.copytree(checkout / "deploy/clusters/local", root / "deploy/clusters/local")
            packages = ["-r", "tasks/pyproject.toml", "redis", "packaging"]
        else:
            for name, text in (_DJANGO | {edited: ""}).items():
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                (root / name).write_text(text)
            packages = ["-r", "requirements.txt"]
        self._text = self._edited.read_text()
        self.save()
        self.run("git", "init")
        self.run(uv, "venv", "--python", sys.executable)
        self.run(uv, "pip", "install", "--compile-bytecode", *packages)
        if self.source == "tasks":
            (root / ".gitignore").write_text(".cluster\n.venv\n__pycache__\n")
        else:
            self.run(self.command, "init")
        settings = root / "deploy/clusters/local/group_vars/all.yml"
        settings.write_text(re.sub(r"(?m)^port_base:.*", f"port_base: {port_base}", settings.read_text()))

    def run(self, *command: str) -> None:
        done = subprocess.run(command, cwd=self.root, env=_ENVIRONMENT, capture_output=True, check=False)
        if done.returncode:
            raise MeasureError(f"{' '.join(command)} failed:\n{done.stderr.decode()}")

    def save(self) -> int:
        """Change what the task `edition` returns, and return that."""
        self._edition += 1
        self._edited.write_text(self._text + _TASK.format(self._edition))
        return self._edition

    @contextlib.contextmanager
    def started(self, *command: str, **variables: str) -> Iterator[None]:
        with contextlib.chdir(self.root), running([command], [_ENVIRONMENT | variables], self._log):
            try:
                yield
            except celery.exceptions.TimeoutError:
                raise MeasureError(f"{command[0]} ran no task:\n{self._log.read_text()[-3_000:]}") from None

    def dev(self) -> dict[str, float]:
        """Return the seconds from `dev` to the first result, and from a save to a result of the new code."""
        file, wanted, began = self.root / ".cluster/local/client.json", self.save(), time.monotonic()
        with self.started(self.command, "dev"):
            eventually(file.exists, what="the cluster exists")
            with client.connect(path=file) as app:

                def seconds_until(edition: int, began: float) -> float:
                    while app.send_task("edition").get(timeout=120) != edition:
                        time.sleep(0.02)
                    return time.monotonic() - began

                if not self._has_run:  # the first run also starts the servers
                    eventually(lambda: "| started " in self._log.read_text(), what="the workers start")
                start, self._has_run = seconds_until(wanted, began), True
                time.sleep(5)  # the other nodes start
                return {"start": start, "save": seconds_until(self.save(), time.monotonic())}

    def plain(self, url: str) -> dict[str, float]:
        """Return the seconds from the start of a worker on the Valkey at ``url`` to its first result."""
        worker = str(self.root / ".venv/bin/celery"), "--app", self.app, "worker", "--queues=celery"
        path = f"{self.source}:{ROOT / 'deploy'}"  # the example app imports the library
        variables = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url, "PYTHONPATH": path}
        with Celery(broker=url, backend=url, set_as_current=False) as app:
            result, began = app.send_task("edition"), time.monotonic()
            with self.started(*worker, "--without-mingle", **variables):
                result.get(timeout=30)
                return {"start": time.monotonic() - began}


def measure(against: Path | None, port_base: int, log: Callable[[str], None], *, repeats: int) -> Results:
    """Start each system ``repeats`` times on each project, in turn. Raise `MeasureError` if one fails."""
    results: Results = defaultdict(lambda: defaultdict(list))
    checkouts, (port,) = {KIT: ROOT} | ({OTHER: against} if against else {}), free_ports(1)
    valkey = [testservers.programs().valkey, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    for title in _PROJECTS:
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
            stack.enter_context(running([valkey], [_ENVIRONMENT], folder / "valkey.log"))
            steps: dict[str, Callable[[], dict[str, float]]] = {}
            for number, (name, checkout) in enumerate(checkouts.items()):
                log(f"{title}: preparing {name}")
                project = _Project(title, folder / str(number), checkout, port_base + 1_000 * number)
                stack.callback(kill_all, project.root / ".cluster/local")
                steps[name] = project.dev
                steps.setdefault(PLAIN, lambda project=project: project.plain(f"redis://127.0.0.1:{port}/0"))
            for turn in range(repeats + 1):  # the first round compiles the modules
                for name, step in [*steps.items()][:: -1 if turn % 2 else 1]:
                    log(f"{title}: {name}: {(times := step())}")
                    for kind, seconds in times.items() if turn else ():
                        results[f"{title}: {kind}"][name].append(seconds)
    return results


def markdown(results: Results) -> str:
    """Return a table of the medians."""
    names = [name for name in (KIT, PLAIN, OTHER) if any(name in row for row in results.values())]
    lines = [f"| Step | {' | '.join(names)} |", "| --- |" + " ---: |" * len(names)]
    for step, row in results.items():
        cells = (f"{median(row[name]):.2f} s" if name in row else "" for name in names)
        lines.append(f"| {step} | {' | '.join(cells)} |")
    return "\n".join(lines)
