"""Follows docs/howto/upgrade.md to upgrade a running cluster from the previous version, and to roll back."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import checkout
import psutil
import pytest
from harness import ENVIRONMENT, PORT_BASE, ROOT, WAIT_TIMEOUT, eventually
from labcluster import MEASUREMENTS

from clusterkit.runtime import ClusterExecutor, DeadLetterError, NotCallableError, client

pytestmark = pytest.mark.long

#: The last commit of version 0.1.0.
BEFORE = "44a4e46b8d2f6efde0109024f333219e08cc8f5d"
#: The last commit before the runtime's modules were renamed.
BEFORE_RENAME = "4f513f64a618ce4df46fe4073f15233e7989e936"
#: The module of the dead-letter notifier's process, which shows on which side of the rename a release is.
OLD_NOTIFIER, NEW_NOTIFIER = "clusterkit.runtime.notices", "clusterkit.runtime.services.deadletter_notifier"
PAGE = ROOT / "docs/howto/upgrade.md"
SECTION = re.compile(r"^## (.+?)\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
#: Countdown in seconds of a task sent before the upgrade, so that it is due during or after the upgrade.
DELAY = 180


@pytest.fixture
def old_commit(request: pytest.FixtureRequest) -> str:
    return str(getattr(request, "param", BEFORE))


@pytest.fixture
def kit(tmp_path: Path, old_commit: str) -> Iterator[Path]:
    """An operator's checkout of the previous version, in which `git pull` fetches the current one."""
    folder = tmp_path / "kit"
    checkout.clone(folder)
    if checkout.run(folder, f"git cat-file -e {old_commit}").returncode:
        url = checkout.run(ROOT, "git remote get-url origin").stdout.strip()
        fetched = checkout.run(folder, f"git fetch --quiet --unshallow '{url}'")
        if fetched.returncode or checkout.run(folder, f"git cat-file -e {old_commit}").returncode:
            pytest.skip(f"a shallow clone without {old_commit[:7]}; cannot fetch it: {fetched.stderr}")
    checkout.succeed(
        folder,
        f"git branch published && git checkout --quiet -b ours {old_commit} && git branch -u published",
    )
    checkout.set_port_base(folder, PORT_BASE + 1000)
    # Share the wheel cache, so that three more environments do not download everything again.
    (folder / ".venv").mkdir()
    (folder / ".venv/cache").symlink_to(ROOT / ".venv/cache")
    yield folder
    checkout.run(folder, "make cluster-destroy YES=1")


@pytest.fixture
def old_client(kit: Path, tmp_path: Path, old_commit: str) -> dict[str, str]:
    """The environment of a client on another machine that keeps running the previous version."""
    checkout.succeed(
        kit, f"git archive --prefix=client/ {old_commit} deploy/clusterkit/runtime | tar -x -C {tmp_path}"
    )
    return {**ENVIRONMENT, "PYTHONPATH": str(tmp_path / "client/deploy")}


def follow(folder: Path, title: str) -> None:
    """Run the shell commands in a section of the upgrade page."""
    sections = dict(SECTION.findall(PAGE.read_text(encoding="utf-8")))
    lines = [line for block in BLOCK.findall(sections[title]) for line in block.splitlines()]
    assert lines
    for line in lines:
        checkout.succeed(folder, line)


def dead_letters(folder: Path) -> set[str]:
    listed = json.loads(checkout.succeed(folder, "make dlq-list JSON=1"))
    key = "letters" if "letters" in listed else "dead_letters"  # renamed in 0.3
    return {dead_letter["id"] for dead_letter in listed[key]}


def running_releases(folder: Path) -> set[str]:
    """Return the ids of the releases that have running processes, apart from the metrics exporter."""
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    pattern = re.compile(rf"{re.escape(str(folder))}/\.cluster/local/releases/(\w+)/venv/")
    return {
        one for command in commands if "runtime.exporter" not in command for one in pattern.findall(command)
    }


def test_upgrade_and_rollback_lose_no_task(kit: Path, old_client: dict[str, str], tmp_path: Path) -> None:
    checkout.succeed(kit, "make cluster-up")
    old_releases = running_releases(kit)
    file = tmp_path / "client.json"
    file.write_bytes((kit / ".cluster/local/client.json").read_bytes())
    app = client.connect(path=file, timeout=WAIT_TIMEOUT)
    delayed = app.send_task("tasks.compute.fibonacci", [30], queue="cpu", countdown=DELAY)
    unknown = app.send_task("no.such.task", queue="io").id
    eventually(lambda: dead_letters(kit) == {unknown}, what="the unknown task is a dead letter", every=2)

    steady = [sys.executable, str(ROOT / "tests/support/steady_client.py"), str(file), str(WAIT_TIMEOUT)]
    with subprocess.Popen(
        steady, env=old_client, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        follow(kit, "Prepare")
        follow(kit, "Upgrade")
        follow(kit, "Verify the upgrade")
        assert dead_letters(kit) == {unknown}
        assert delayed.get(timeout=DELAY + WAIT_TIMEOUT) == 832_040
        assert running_releases(kit) != old_releases
        # A setting that the old release does not know, with a value that has to be written.
        settings = kit / "deploy/clusters/local/group_vars/all.yml"
        before = settings.read_text()
        settings.write_text(f"{before}\nlog_format: json\n")
        follow(kit, "Roll back only the release")
        eventually(lambda: running_releases(kit) == old_releases, what="only the old release runs", every=2)
        checkout.succeed(kit, "make cluster-restart SERVICE=metrics")  # `current` has no exporter now
        settings.write_text(before)
        follow(kit, "Downgrade clusterkit")
        assert dead_letters(kit) == {unknown}
        report = json.loads(process.communicate()[0])

    assert report["kit"].startswith(str(tmp_path / "client"))
    assert report["lost"] == []
    MEASUREMENTS.append(f"upgrade from {BEFORE[:7]} and back: {report['confirmed']} tasks confirmed, 0 lost")


def running_notifiers(folder: Path) -> set[str]:
    """Return the modules that the dead-letter notifiers of the checkout's cluster run."""
    commands = (process.info["cmdline"] or [""] for process in psutil.process_iter(["cmdline"]))
    words = {word for command in commands if command[0].startswith(f"{folder}/") for word in command}
    return words & {OLD_NOTIFIER, NEW_NOTIFIER}


def check_release(kit: Path, file: Path, notifier: str) -> str:
    """Check the release that runs `notifier` with a client of this version; return a new dead letter's id."""
    eventually(lambda: running_notifiers(kit) == {notifier}, what=f"only {notifier} runs", every=2)
    eventually(lambda: not checkout.run(kit, "make cluster-status").returncode, what="healthy", every=2)
    app = client.connect(path=file, timeout=WAIT_TIMEOUT)
    with ClusterExecutor(app=app) as executor, pytest.raises(NotCallableError):
        executor.submit(os.getpid).result(timeout=WAIT_TIMEOUT)  # the worker stores the class by module name
    unknown = app.send_task("no.such.task", queue="io")
    with pytest.raises(DeadLetterError):
        unknown.get(timeout=WAIT_TIMEOUT)
    return str(unknown.id)


@pytest.mark.timeout(4800)  # six deployments
@pytest.mark.parametrize("old_commit", [BEFORE_RENAME], ids=[BEFORE_RENAME[:8]], indirect=True)
def test_upgrade_and_rollback_across_the_module_rename_lose_no_task(
    kit: Path, old_client: dict[str, str], tmp_path: Path
) -> None:
    checkout.succeed(kit, "make cluster-up")
    file = tmp_path / "client.json"
    file.write_bytes((kit / ".cluster/local/client.json").read_bytes())
    dead = {check_release(kit, file, OLD_NOTIFIER)}
    app = client.connect(path=file, timeout=WAIT_TIMEOUT)
    delayed = app.send_task("tasks.compute.fibonacci", [30], queue="cpu", countdown=DELAY).id
    steps = [
        ("git pull --autostash && make cluster-up", NEW_NOTIFIER),
        # The new kit starts the services of the old release.
        ("make cluster-rollback && make cluster-restart SERVICE=metrics", OLD_NOTIFIER),
        ("make cluster-release", NEW_NOTIFIER),
        (f"make cluster-down && git checkout --merge {BEFORE_RENAME} && make cluster-up", OLD_NOTIFIER),
        # The old kit starts the services of the new release.
        ("make cluster-rollback && make cluster-restart SERVICE=metrics", NEW_NOTIFIER),
    ]

    steady = [sys.executable, str(ROOT / "tests/support/steady_client.py"), str(file), str(WAIT_TIMEOUT)]
    with subprocess.Popen(
        steady, env=old_client, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        for commands, notifier in steps:
            checkout.succeed(kit, commands)
            dead.add(check_release(kit, file, notifier))
        report = json.loads(process.communicate()[0])

    assert (
        client.connect(path=file, timeout=WAIT_TIMEOUT).AsyncResult(delayed).get(DELAY + WAIT_TIMEOUT)
        == 832_040
    )
    assert dead_letters(kit) == dead
    assert report["kit"].startswith(str(tmp_path / "client"))
    assert report["lost"] == []
    MEASUREMENTS.append(f"upgrade across the rename and back: {report['confirmed']} tasks confirmed, 0 lost")
