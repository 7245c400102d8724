"""Upgrades a cluster that the previous version of clusterkit has deployed (docs/howto/upgrade.md).

The producers keep the previous version's library and files. The test needs the repository's history.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from clusterkit.runtime import __version__
from tests.support.commands import checkout
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, needs_docker

pytestmark = [pytest.mark.long, pytest.mark.alone, pytest.mark.release]
#: The latest release (CONTRIBUTING.md), and its commit.
PREVIOUS_VERSION = "1.0.0rc4"
PREVIOUS_COMMIT = "1274bf5a4"
CLIENTS = ROOT / "tests/support/clients"
PRODUCER = "producers: [{name: web, schedule: true, revoke: true}]\n"
#: Prints the runtime's version, and a checksum of its code, which also tells apart commits of one version.
VERSION = (
    "releases/current/venv/bin/python -c 'import clusterkit.runtime as kit, pathlib, zlib;"
    ' files = pathlib.Path(kit.__file__).parent.rglob("*.py");'
    " print(kit.__version__, sum(zlib.crc32(file.read_bytes()) for file in files))'"
)
#: What `task show` says about the task itself, as opposed to advice and the present time.
SHOWN = "name queue args kwargs result error traceback sent due parent attempts".split()  # noqa: SIM905


@dataclass
class Clone:
    """A clone of the repository, and the name of its cluster."""

    folder: Path
    name: str

    def run(self, line):
        return checkout.succeed(self.folder, line)

    def kit(self, words):
        return self.run(f"./clusterkit {words} --cluster {self.name}")

    def json(self, words):
        return json.loads(self.kit(f"{words} --json"))

    def versions(self):
        """Return the output of `VERSION` in each host's current release."""
        if self.name == "local":
            return {self.run(f".cluster/local/{VERSION}").strip()}
        lab = LabCluster(self.name, self.folder / "deploy/clusters" / self.name)
        return {lab.on(host, f"/opt/clusterkit/{VERSION}").strip() for host in ("h1", "h2", "h3")}


@pytest.fixture(params=["local", "hosts"])
def clone(request, tmp_path):
    """A clone of the previous release, with its local cluster or a lab of three blank hosts."""
    is_local = request.param == "local"
    if not is_local:
        needs_docker()
    # Only the clone that created a lab may remove it, so the leftovers of another run must have another name.
    clone = Clone(tmp_path / "clone", "local" if is_local else f"{LAB}-{os.getpid()}")
    checkout.clone(clone.folder)
    clone.run(f"git tag tested && git checkout --quiet {PREVIOUS_COMMIT}")
    try:
        if is_local:
            checkout.set_port_base(clone.folder, PORT_BASE)
        else:
            clone.run(f"./clusterkit lab up --hosts 3 --lab {clone.name}")
        variables = clone.folder / "deploy/clusters" / clone.name / "group_vars"
        with (variables / ("all/web.yml" if (variables / "all").is_dir() else "all.yml")).open("a") as file:
            file.write(PRODUCER)
        yield clone
    finally:
        destroy = "cluster destroy --yes" if is_local else f"lab destroy --lab {clone.name}"
        clone.run(f"./clusterkit {destroy}")


def stored(clone, ids):
    """Return what the commands show of the tasks ``ids``, the pause and the changed schedule entry."""
    tasks = {name: clone.json(f"task show {task_id}") for name, task_id in ids.items()}
    entries = {entry["name"]: entry for entry in clone.json("schedule list")["entries"]}
    return {
        "history": {name: {key: task[key] for key in SHOWN} for name, task in tasks.items()},
        # A restart of a broker leaves a gap, after which a waiting task's state is only "last seen".
        "states": {name: task["last_seen"] or task["label"] for name, task in tasks.items()},
        "workflows": {name: [step["id"] for step in task["workflow"]] for name, task in tasks.items()},
        "search": [task["id"] for task in clone.json("task search stock")["tasks"]],
        "failed": clone.json("failed list")["failed"],
        "traceback": clone.json(f"failed show {ids['failed']}"),
        "dead": clone.json("failed list --dead")["failed"],
        "letter": clone.json(f"failed show --dead {ids['dead']}")["failed"][0]["body"],
        "pause": [note for note in tasks["waiting"]["notes"] if "was paused by" in note],
        "schedule": {key: entries["remind"][key] for key in ("task", "rule", "last_run", "enabled")},
    }


def settle(clone, ids):
    """Wait until the history has the end of the last of the tasks ``ids``, and the revoke."""

    def is_recorded():
        attempts = clone.json(f"task show {list(ids.values())[-1]}")["attempts"]
        has_ended = [attempt["state"] for attempt in attempts] == ["SUCCESS"]
        return has_ended and clone.json(f"task show {ids['revoked']}")["state"] == "REVOKED"

    eventually(is_recorded, what="the history is current", every=2)


def without_additions(found, before):
    """Return ``found`` without the fields that ``before`` lacks, which a newer command may add."""
    if isinstance(found, dict) and isinstance(before, dict):
        return {key: without_additions(value, before[key]) for key, value in found.items() if key in before}
    if isinstance(found, list) and isinstance(before, list) and len(found) == len(before):
        return list(map(without_additions, found, before, strict=True))
    return found


def test_upgrade_rollback_and_release_lose_no_task(clone, tmp_path):
    def producer(environment, action, ids=None):
        command = [
            sys.executable,
            CLIENTS / "stored_work.py",
            file,
            str(WAIT_TIMEOUT),
            action,
            json.dumps(ids),
        ]
        return json.loads(subprocess.check_output(command, env=environment))

    def assert_whole(*, is_previous):
        (runtime,) = clone.versions()
        assert runtime.split()[0] == (PREVIOUS_VERSION if is_previous else __version__)
        assert (runtime == previous_runtime) == is_previous
        assert without_additions(stored(clone, ids), before) == before
        assert producer(old, "read", ids) == producer(ENVIRONMENT, "read", ids) == results
        audit = clone.json("cluster audit --lines 500")
        assert without_additions(audit[: len(logged)], logged) == logged
        logged[:] = audit
        # The next phase must also keep what this version has recorded.
        ids[f"probe {len(ids)}"] = clone.kit("submit tasks.probes.echo '[1]' --no-wait").strip()
        settle(clone, ids)
        before.update(stored(clone, ids))
        results.update(producer(old, "read", ids))

    clone.kit("cluster up")
    (previous_runtime,) = clone.versions()
    library = shutil.copytree(clone.folder / "deploy/clusterkit", tmp_path / "old/clusterkit")
    old = ENVIRONMENT | {"PYTHONPATH": str(library.parent)}
    file = shutil.copy(clone.folder / ".cluster" / clone.name / "producers/web.json", tmp_path)
    clone.kit("queue pause io --reason upgrade")
    ids = producer(old, "send")
    settle(clone, ids)
    before, results = stored(clone, ids), producer(old, "read", ids)
    logged = clone.json("cluster audit --lines 500")
    assert [failure["id"] for failure in before["failed"] + before["dead"]] == [ids["failed"], ids["dead"]]
    assert (before["search"], len(before["pause"])) == ([ids["failed"]], 1)
    assert {results[name][0] for name in ("waiting", "tomorrow", "chain", "chord")} == {"PENDING"}

    steady = [sys.executable, CLIENTS / "steady_client.py", file, str(MAKE_TIMEOUT)]
    with subprocess.Popen(steady, env=old, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        try:
            assert load.stdout.readline() == "ready\n"
            clone.run("git checkout --quiet --merge tested")
            clone.kit("cluster preflight")
            for step in ("up", "rollback", "release"):
                clone.kit(f"cluster {step}")
                assert_whole(is_previous=step == "rollback")
            clone.kit("queue resume io")
            ledger = json.loads(load.communicate()[0])
        finally:
            load.kill()

    assert Path(ledger["kit"]).is_relative_to(library)
    assert ledger["lost"] == []
    ended = producer(old, "wait", {name: ids[name] for name in ("waiting", "chain", "chord", "revoked")})
    assert [ended[name][1] for name in ("waiting", "chain", "chord")] == ["waiting", "chain", [1, 2]]
    assert ended["revoked"][0] == "REVOKED"
    clone.kit("cluster status --probe")
    clone.kit(f"queue dump celery.delayed {tmp_path / 'delayed'}")
    assert (tmp_path / "delayed").read_text().count(f'"id": "{ids["tomorrow"]}"') == 1
    MEASUREMENTS.append(
        f"upgrade from {PREVIOUS_VERSION}, rollback and release ({clone.name}): {ledger['confirmed']} tasks"
        f" confirmed, 0 lost; calls waited {ledger['waits']} s; {len(ids)} tasks and {len(logged)} audit"
        " entries read back"
    )
