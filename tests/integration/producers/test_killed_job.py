"""A job has the results of a plain loop, although its script runs twice, or it or the store is killed."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path

import pytest

from clusterkit.ops.config import cluster_files
from clusterkit.ops.remote import session
from clusterkit.runtime import bulk, client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.core.store import named_jobs
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import APP_MODULES, BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import resultstore

pytestmark = pytest.mark.live_services()
BROKEN = (APP_MODULES / "jobsapp.py").read_text()
FIXED = BROKEN.replace("IS_FIXED = False", "IS_FIXED = True")


def kill_and_resume(
    cluster: LocalCluster, runs: Path, count: int, window: int, release: Callable[[], object]
) -> None:
    chance = random.Random(os.environ.get("TEST_SEED", "0"))  # noqa: S311

    def run(*death: object) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [
                BIN / "python",
                ROOT / "tests/support/clients/killed_job.py",
                *map(str, (count, window, *death)),
            ],
            env=ENVIRONMENT
            | {"CLUSTERKIT_CONFIG": str(cluster.model.state_dir / "client.json"), "PATIENCE": "1"},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT + count / 100,
            check=False,
        )
        assert done.returncode == (-signal.SIGALRM if death else 0), done.stderr
        return done

    def counted(*, fixed: bool) -> Counter[int]:
        lines = map(str.split, runs.read_text().splitlines())
        return Counter(int(number) for number, release in lines if release == str(fixed))

    cluster.take(FAILED, 0)  # those of earlier tests
    outstanding: set[int] = set()
    for item in sorted(chance.sample(range(count * 3 // 4), 3)):
        assert not run("sending", item, chance.uniform(1e-5, 2e-3)).stdout
        with session.store(cluster.model) as store:
            unconfirmed = named_jobs.unconfirmed(store, named_jobs.read(store, "prices"))
        outstanding.update(islice(chain.from_iterable(unconfirmed), window))
    for item in sorted(chance.sample(range(1, count // 2), 2)):
        assert run("collecting", item, chance.uniform(1e-5, 2e-3)).stdout == "sent\n"

    expected = [{"number": number, "price": number * 3} for number in range(count)]
    bad = range(7, count, 100)
    assert json.loads(run().stdout.splitlines()[-1]) == [
        f"ValueError('no price for {number}')" if number in bad else result
        for number, result in enumerate(expected)
    ]
    eventually(
        lambda: cluster.waiting(FAILED) == sum(map(counted(fixed=False).__getitem__, bad)),
        what="each failure is kept",
    )
    release()
    cluster.make("failed-retry", "ALL=1")
    assert json.loads(run().stdout.splitlines()[-1]) == expected

    before = counted(fixed=False)
    twice = {number for number, times in before.items() if times > 1}
    assert before.keys() == set(range(count))
    assert twice <= outstanding
    assert counted(fixed=True) == Counter(bad)
    MEASUREMENTS.append(
        f"a job of {count:,} items, killed five times: {len(twice):,} ran twice"
        f" ({before.total() - count:,} extra runs), of at most {len(outstanding):,} unconfirmed"
    )


@pytest.mark.gate
def test_a_killed_job_resumes(live: LiveCluster, tmp_path: Path) -> None:
    live.start()
    with closing(Workers(live, "default", tmp_path, "jobsapp")) as workers:

        def launch() -> str:
            options = "--concurrency", "1", "--loglevel", "CRITICAL"
            return workers.launch(ENTRY, *options, CLUSTERKIT_APP="jobsapp:app")

        def release() -> None:
            workers.stop(old)
            workers.join(old)
            (tmp_path / "modules/jobsapp.py").write_text(FIXED)
            launch()

        old = launch()
        live.write_files({"jobs.price": "default"})
        kill_and_resume(live, tmp_path / "runs", 300, 10, release)


class Copies:
    """Copies of the job's script, which log in with the producer's ``file``."""

    def __init__(self, file: Path, count: int, window: int, **environment: str) -> None:
        self._command = [
            BIN / "python",
            ROOT / "tests/support/clients/killed_job.py",
            str(count),
            str(window),
        ]
        self._environment = ENVIRONMENT | {"CLUSTERKIT_CONFIG": str(file), "JOB": "copies", **environment}
        self._count = count
        self._processes: list[subprocess.Popen[str]] = []

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        command = [*self._command, *arguments]
        self._processes.append(
            subprocess.Popen(
                command, env=self._environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        )
        return self._processes[-1]

    def finish(self, process: subprocess.Popen[str]) -> None:
        output = process.communicate(timeout=2 * WAIT_TIMEOUT)[0]
        expected = [{"number": number, "price": number * 3} for number in range(self._count)]
        assert json.loads(output.splitlines()[-1]) == expected

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()


def repeats(live: LiveCluster, workers: Workers, count: int) -> list[int]:
    """Return the items that have run again, once the queue is empty."""
    eventually(lambda: not live.waiting("default"), what="all copies of the messages are taken")
    for node in list(workers.nodes):
        workers.stop(node)
        workers.join(node)
    runs = Counter(int(line.split()[0]) for line in (workers.folder / "runs").read_text().splitlines())
    assert runs.keys() == set(range(count))
    return sorted((runs - Counter(range(count))).elements())


@pytest.mark.gate
@pytest.mark.parametrize("stalls", [False, True], ids=["together", "one stalls"])
def test_two_copies_of_a_script_run_each_item_once(
    live: LiveCluster, tmp_path: Path, *, stalls: bool
) -> None:
    count, window = 300 if stalls else 1_000, 10
    live.start()
    live.write_files({"jobs.price": "default"})
    environment = {"JOB": "stalled", "PATIENCE": "1"} if stalls else {}
    with (
        closing(Workers(live, "default", tmp_path, "jobsapp")) as workers,
        closing(Copies(live.model.state_dir / "client.json", count, window, **environment)) as copies,
    ):
        (tmp_path / "modules/jobsapp.py").write_text(FIXED)
        workers.launch(ENTRY, "--concurrency", "1", "--loglevel", "CRITICAL", CLUSTERKIT_APP="jobsapp:app")
        if stalls:  # each stops in the middle of its turn, and the first goes on while the second is stopped
            scripts = []
            for item in ("100", "200"):
                scripts.append(copies.start("sending", item, "stop"))
                assert os.WIFSTOPPED(os.waitpid(scripts[-1].pid, os.WUNTRACED)[1])
            for script in scripts:
                script.send_signal(signal.SIGCONT)
                copies.finish(script)
        else:
            for script in [copies.start(), copies.start()]:
                copies.finish(script)
        in_doubt = {*range(100 - window, 100), *range(200 - window, 200)} if stalls else set()
        assert set(repeats(live, workers, count)) <= in_doubt


@pytest.mark.long
@pytest.mark.parametrize(("phase", "fault"), [("sending", signal.SIGKILL), ("collecting", signal.SIGSTOP)])
def test_a_job_outlasts_a_failover_of_the_result_store(
    live: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, phase: str, fault: signal.Signals
) -> None:
    count = 2_000
    monkeypatch.setattr(bulk, "PROGRESS_INTERVAL", 0)
    live.start()
    with (
        resultstore.running(tmp_path, replicated=True) as store,
        closing(Workers(live, "default", tmp_path, "jobsapp")) as workers,
        closing(Copies(tmp_path / "producer.json", count, 50, JOB="prices")) as copies,
    ):
        second: list[subprocess.Popen[str]] = []
        struck: list[str] = []

        def with_store(file: ClusterFile, role: str) -> ClusterFile:
            own = store.file(role)
            return replace(file, result_url=own.result_url, result_master=own.result_master)

        def reach(current: str, item: int) -> None:
            if (current, item) == ("sending", 99) and not second:
                second.append(copies.start())
                assert "another process is sending" in second[0].stdout.readline()
            if (current, item) == (phase, 100) and not struck:
                struck.append(master)
                store.processes[master].send_signal(fault)

        def submit() -> bulk.Submission:
            return bulk.submit_many(
                app.signature("jobs.price", kwargs={"factor": 3}, queue="default"),
                range(count),
                job="prices",
                window=50,
                on_progress=lambda _, sent: reach("sending", sent),
            )

        master, workers.file = store.master(), with_store(workers.file, "worker")
        (tmp_path / "modules/jobsapp.py").write_text(FIXED)
        cluster_files.write(with_store(live.file("producer"), "producer"), tmp_path / "producer.json")
        app = client.connect(path=tmp_path / "producer.json", timeout=WAIT_TIMEOUT)
        job = submit()
        workers.launch(ENTRY, "--concurrency", "1", "--loglevel", "WARNING", CLUSTERKIT_APP="jobsapp:app")
        prices = []
        for index, outcome in job.as_completed(2 * WAIT_TIMEOUT):
            prices.append((index, outcome.get()["price"]))
            reach("collecting", len(prices))
        assert store.master() != master
        assert sorted(prices) == [(number, number * 3) for number in range(count)]
        copies.finish(second[0])
        again = submit()
        assert (again.resumed, again.id(0)) == (count, job.id(0))
        assert len((tmp_path / "runs").read_text().splitlines()) == count
