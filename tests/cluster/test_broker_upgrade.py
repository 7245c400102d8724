"""Three brokers go from RabbitMQ 4.0 to 4.2 to 4.3, from a signed apt repository, and lose no task.

Each test continues from the previous one. With TEST_LAB, the lab is kept, and `-k` resumes at any test.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterkit.runtime import client
from tests.support.harness import MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import aptrepository
from tests.support.lab.labcluster import KEPT_LAB, LAB, MEASUREMENTS, LabCluster, new_lab

pytestmark = [pytest.mark.long, pytest.mark.timeout(4 * MAKE_TIMEOUT), pytest.mark.alone]
#: The number of tasks with a one-day countdown, which stay in the brokers throughout.
DELAYED = 50
#: Countdowns, in seconds, of the tasks that fall due during each upgrade.
COUNTDOWNS = range(5, 205, 5)


def configure(lab: LabCluster, **settings: Any) -> None:
    lab.variables.write_text(yaml.safe_dump(yaml.safe_load(lab.variables.read_text()) | settings))


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """The example app on three hosts of Debian 13, with `DELAYED` waiting tasks."""
    name = f"{KEPT_LAB or LAB}-series"
    kept = contextlib.nullcontext(LabCluster(name, ROOT / "deploy/clusters" / name))
    with kept if KEPT_LAB else new_lab(name, 3, "trixie") as lab:
        if not lab.variables.exists():
            lab.create_hosts(3, "trixie")
        if not (lab.home / "client.json").exists():
            configure(lab, worker_nodes=[{"name": "all", "pool": "threads", "queues": [*lab.model.queues]}])
            lab.up()
            with client.connect(path=lab.home / "client.json", timeout=WAIT_TIMEOUT) as app:
                for number in range(DELAYED):
                    app.send_task("tasks.probes.echo", [number], queue="cpu", countdown=86_400)
        yield lab


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = ROOT / ".cluster/.apt" if KEPT_LAB else tmp_path_factory.mktemp("apt")
    aptrepository.build(directory)
    return directory


@pytest.fixture
def repository(lab: LabCluster, packages: Path) -> Iterator[None]:
    with aptrepository.served(packages, lab.gateway) as url:
        configure(lab, rabbitmq_packages=aptrepository.source(url, aptrepository.sign(packages)))
        yield


def advice(lab: LabCluster) -> dict[str, str]:
    """Return the fix for each of the doctor's findings. Fail if any finding is more than a note."""
    findings = json.loads(lab.make("cluster-doctor", "JSON=yes").stdout)["findings"]
    MEASUREMENTS.extend(f"doctor: {finding['what']}: {finding['fix']}" for finding in findings)
    return {
        finding["what"]: finding["fix"]
        for finding in findings
        if finding["rule"] not in {"advisories-outdated", "no-receiver"}
    }


def fewest_listening(lab: LabCluster, finished: threading.Event) -> int:
    """Count the brokers that accept connections twice a second until ``finished``, and return the minimum."""
    model, counts = lab.model, list[int]()
    while not finished.wait(0.5):
        counts.append(0)
        for host in model.group("brokers"):
            address = model.listen_address(host), model.ports.amqp
            with contextlib.suppress(OSError), socket.create_connection(address, timeout=5):
                counts[-1] += 1
    return min(counts)


@contextlib.contextmanager
def nothing_is_lost(lab: LabCluster) -> Iterator[None]:
    """Publish tasks during the block. Assert that none is lost, and that the brokers are never all down."""
    file, finished = lab.home / "client.json", threading.Event()
    steady = [
        sys.executable,
        str(ROOT / "tests/support/clients/steady_client.py"),
        str(file),
        str(WAIT_TIMEOUT),
    ]
    with (
        client.connect(path=file, timeout=WAIT_TIMEOUT) as app,
        subprocess.Popen(steady, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process,
        ThreadPoolExecutor(1) as pool,
    ):
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        due = [app.send_task("tasks.probes.echo", [0], queue="cpu", countdown=delay) for delay in COUNTDOWNS]
        listening = pool.submit(fewest_listening, lab, finished)
        try:
            yield
        finally:
            finished.set()
        ledger = json.loads(process.communicate()[0])
        assert ledger["lost"] == []
        for result in due:
            result.get(timeout=max(COUNTDOWNS) + WAIT_TIMEOUT)
    MEASUREMENTS.append(
        f"to RabbitMQ {lab.broker().version()}: {ledger['confirmed']} tasks and {len(due)} delayed, 0 lost;"
        f" at least {listening.result()} brokers listened; slow publishes took {ledger['waits']} s"
    )
    assert listening.result() > 0

    def waiting() -> int:
        return sum(queue.ready for name, queue in lab.broker().queues().items() if "_delayed_" in name)

    eventually(lambda: waiting() == DELAYED, what="only tomorrow's tasks wait", every=2)
    lab.healthy()


def test_doctor_names_the_steps(lab: LabCluster) -> None:
    assert '`rabbitmq_series` to "4.2", then "4.3"' in advice(lab)["RabbitMQ 4.0.5 has known vulnerabilities"]


@pytest.mark.usefixtures("repository")
def test_refuses_a_repository_that_another_key_has_signed(lab: LabCluster, packages: Path) -> None:
    aptrepository.sign(packages)
    assert "signing key in `rabbitmq_packages`" in lab.make("broker-upgrade", code=5).stderr


@pytest.mark.usefixtures("repository")
def test_plan_says_that_it_does_not_check_the_repository(lab: LabCluster) -> None:
    notes = json.loads(lab.make("cluster-plan", "JSON=yes").stdout)["notes"]
    assert any(note.startswith("`rabbitmq_packages` was not checked") for note in notes)


@pytest.mark.usefixtures("repository")
def test_refuses_a_jump(lab: LabCluster) -> None:
    assert '`rabbitmq_series` to "4.2", then "4.3"' in lab.make("broker-upgrade", code=4).stderr


@pytest.mark.usefixtures("repository")
@pytest.mark.parametrize("series", ["4.2", "4.3"])
def test_rolling_upgrade_loses_no_task(lab: LabCluster, series: str) -> None:
    configure(lab, rabbitmq_series=series)
    with nothing_is_lost(lab):
        upgraded = json.loads(lab.make("broker-upgrade", "JSON=yes", timeout=2 * MAKE_TIMEOUT).stdout)
    assert [turn["after"][:3] for turn in upgraded["turns"]] == [series] * 3
    assert lab.broker().version().startswith(series)
    flags = {flag["name"]: flag["state"] for flag in lab.administrator().get("feature-flags")}
    assert flags[f"rabbitmq_{series}.0"] == "enabled"
    assert flags["khepri_db"] == "enabled"


@pytest.mark.usefixtures("repository")
def test_only_a_reboot_remains_after_the_upgrade(lab: LabCluster) -> None:
    # Debian 14's packages have replaced the C library.
    findings = json.loads(lab.make("cluster-doctor", "JSON=yes", code=7).stdout)["findings"]
    assert {finding["rule"] for finding in findings if finding["severity"] != "note"} == {"restart-pending"}
    assert any("broker upgrade" in finding["fix"] for finding in findings)
    assert "nothing to do" in lab.make("broker-upgrade").stdout
