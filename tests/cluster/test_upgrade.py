"""Upgrades a lab that the previous version of clusterkit has deployed, as docs/howto/upgrade.md describes.

The producers keep the previous version's library and client file. The test needs the repository's history.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime import __version__
from tests.support.commands import checkout
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, needs_docker

pytestmark = [pytest.mark.long, pytest.mark.alone, pytest.mark.release]
#: The latest release (CONTRIBUTING.md), and the last commit that has its version.
PREVIOUS_VERSION = "1.0.0rc2"
PREVIOUS_COMMIT = "ff3ad10d"
#: Only the clone that created a lab may remove it, so the leftovers of another run must have another name.
NAME = f"{LAB}-{os.getpid()}"
#: Paused from before the upgrade until after it, so that its tasks must be run by the new version.
HELD = "io"
CONNECT = f"""
import json, os, sys
from pathlib import Path
from celery import chord
from clusterkit.runtime import client
app = client.connect(path=Path(sys.argv[1]), timeout={WAIT_TIMEOUT})
def call(task, *arguments, queue="default", **options):
    return app.signature(f"tasks.probes.{{task}}", arguments, queue=queue, **options)
def answer(value):
    print(json.dumps(value), flush=True)
    os._exit(0)
"""
SEND = f"""{CONNECT}
sent = {{
    "finished": call("echo", "finished").delay(),
    "failed": call("fail").delay(),
    "running": call("sleep", 240, queue="cpu").delay(),
    "waiting": call("echo", "waiting", queue="{HELD}").delay(),
    "delayed": call("echo", "delayed", countdown=180).delay(),
    "tomorrow": call("echo", countdown=86_400).delay(),
    "chain": (call("echo", "chain", queue="{HELD}") | call("echo")).delay(),
    "chord": chord([call("echo", 1), call("echo", 2, queue="{HELD}")], call("echo"), app=app)(),
}}
sent["failed"].get(timeout={WAIT_TIMEOUT}, propagate=False)
answer({{name: result.id for name, result in sent.items()}})
"""
READ = f"{CONNECT}\nanswer([app.AsyncResult(id_).get(timeout={WAIT_TIMEOUT}) for id_ in sys.argv[2:]])"
STATE = f"{CONNECT}\nanswer(app.AsyncResult(sys.argv[2]).state)"
VERSION = (
    "/opt/clusterkit/releases/current/venv/bin/python -c"
    " 'from clusterkit.runtime import __version__; print(__version__)'"
)
RESULTS = {
    "finished": "finished",
    "running": 240,
    "waiting": "waiting",
    "delayed": "delayed",
    "chain": "chain",
    "chord": [1, 2],
}


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Path]:
    """A clone of the previous release, with a lab of three blank hosts."""
    needs_docker()
    folder = tmp_path / "clone"
    checkout.clone(folder)
    checkout.succeed(folder, "git tag tested")
    try:
        checkout.succeed(folder, f"git checkout --quiet {PREVIOUS_COMMIT}")
        checkout.succeed(folder, f"./clusterkit lab up --hosts 3 --lab {NAME}")
        yield folder
    finally:
        checkout.succeed(folder, f"git checkout --quiet tested && ./clusterkit lab destroy --lab {NAME}")


def test_upgrade_rollback_and_release_lose_no_task(clone: Path, tmp_path: Path) -> None:
    def kit(words: str) -> str:
        return checkout.succeed(clone, f"./clusterkit {words} --cluster {NAME}")

    def old_producer(script: str, *arguments: str) -> Any:
        command = [sys.executable, "-c", script, str(file), *arguments]
        return json.loads(subprocess.run(command, env=old, stdout=subprocess.PIPE, check=True).stdout)

    def versions() -> set[str]:
        lab = LabCluster(NAME, clone / "deploy" / "clusters" / NAME)
        return {lab.on(host, VERSION).strip() for host in ("h1", "h2", "h3")}

    kit("cluster up")
    library = shutil.copytree(clone / "deploy" / "clusterkit", tmp_path / "old" / "clusterkit")
    old = ENVIRONMENT | {"PYTHONPATH": str(library.parent)}
    file = shutil.copy(clone / ".cluster" / NAME / "client.json", tmp_path)
    kit(f"queue pause {HELD} --reason upgrade")
    sent = old_producer(SEND)

    steady = [
        sys.executable,
        str(ROOT / "tests/support/clients/steady_client.py"),
        str(file),
        str(MAKE_TIMEOUT),
    ]
    with subprocess.Popen(steady, env=old, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        try:
            assert load.stdout
            assert load.stdout.readline() == "ready\n"
            checkout.succeed(clone, "git checkout --quiet tested")
            kit("cluster preflight")
            kit("cluster up")
            assert versions() == {__version__}
            kit("cluster rollback")
            assert versions() == {PREVIOUS_VERSION}
            kit("cluster release")
            assert versions() == {__version__}
            assert old_producer(STATE, sent["waiting"]) == "PENDING"
            kit(f"queue resume {HELD}")
            ledger = json.loads(load.communicate()[0])
        finally:
            load.kill()

    assert Path(ledger["kit"]).is_relative_to(library)
    assert ledger["lost"] == []
    assert old_producer(READ, *(sent[name] for name in RESULTS)) == list(RESULTS.values())
    kit("cluster status --probe")
    assert [failure["id"] for failure in json.loads(kit("failed list --json"))["failed"]] == [sent["failed"]]
    assert json.loads(kit("failed list --dead --json"))["failed"] == []
    kit(f"queue dump celery.delayed {tmp_path / 'delayed'}")
    assert sent["tomorrow"] in (tmp_path / "delayed").read_text()
    MEASUREMENTS.append(
        f"upgrade from {PREVIOUS_VERSION}, rollback and release: {ledger['confirmed']} tasks confirmed,"
        f" 0 lost; calls waited {ledger['waits']} s"
    )
