"""Compares a task's process with the process of the same task on a plain `celery worker`."""

from __future__ import annotations

import fnmatch
import json
import re
import shlex

from tests.support.harness import ROOT
from tests.support.lab.labcluster import MEASUREMENTS

TASK = "tasks.probes.process"
#: A prefork worker that runs the probe once, and exits. It needs no server, and does not import clusterkit.
_APP = """
import json, os, pathlib, signal, celery, celery.signals, tasks.process

app = celery.Celery(broker="memory://")

@app.task
def probe():
    pathlib.Path("facts").write_text(json.dumps(tasks.process.describe()))
    os.kill(os.getppid(), signal.SIGTERM)

celery.signals.worker_ready.connect(lambda **_: probe.delay(), weak=False)
"""


def script(environment: str) -> str:
    """Return a shell script that prints the facts on a plain worker in the virtual ``environment``."""
    return (
        f'set -e; . {environment}/bin/activate; cd "$(mktemp -d)"; printf %s {shlex.quote(_APP)} >plain.py;'
        " celery --app plain worker --concurrency 1 </dev/null >log 2>&1 || cat log; cat facts"
    )


def assert_differences_are_listed(manager: str, facts: dict[str, str], printed: str) -> None:
    """Assert that differences.md lists, for ``manager``, the ``facts`` that differ in ``printed``."""
    plain = json.loads(printed)
    differences = {
        name: f"{facts.get(name)} instead of {plain.get(name)}"
        for name in sorted({*facts, *plain})
        if facts.get(name) != plain.get(name)
    }
    MEASUREMENTS.append(f"{manager}: of {len(plain)} properties, these differ: {', '.join(differences)}")
    page = (ROOT / "docs/reference/differences.md").read_text().partition("## A task's process")[2]
    for names, managers in re.findall(r"^\| (`.+?) \| (.+?) \|", page, re.MULTILINE):
        if managers == "all" or manager in managers:
            for pattern in re.findall(r"`(.+?)`", names):
                for name in fnmatch.filter(differences, pattern):
                    del differences[name]
    assert not differences, json.dumps(differences, indent=2)
