"""Runs an app on stock Celery with Valkey and on a live cluster, and collects what each shows."""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import signal
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import redis
from celery.backends import base
from keptsettings import VARIANTS

from clusterkit.ops.config import cluster_files
from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY
from tests.support.harness import APP_MODULES, BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually, http_get
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import wait_until
from tests.support.stock import stockcelery

#: Variant -> the queues of its worker.
QUEUES = {"usual": "default,io", "rare": "cpu"}
#: "ASPECT ID FIELD" -> a value as JSON. An id is a task's, a group's, a case's or a worker's.
Facts = dict[str, str]
_TIMES = ("sent", "received", "started", "rejected", "succeeded", "failed", "retried", "revoked")
#: What differs between any two runs, and its replacement.
_VARYING = {
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "UUID",
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?": "TIME",
    r"gen\d+@": "PID@",
    r"Job: \d+": "Job: N",
}
_LOG_LINE = re.compile(
    r"\[(?P<id>[\w.-]+)\] (?P<verb>received|succeeded|raised|retry)"
    r"|(?P<own>\w+) by \[(?P<by>.+)\]|(?P<soft>Soft) Shutdown"
)


class Side:
    """The app's processes on stock Celery. They have the versions of the cluster's release."""

    def __init__(self, live: LiveCluster, folder: Path, app: str = "differentialapp") -> None:
        self.live, self.folder, self.app = live, folder, f"{app}:app"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.port, self.flower_port = free_ports(2)
        self.login: tuple[str, str] | None = None
        (folder / "modules").mkdir(parents=True)
        (folder / "runs").touch()
        for module in (f"{app}.py", "keptsettings.py"):
            (folder / "modules" / module).symlink_to(APP_MODULES / module)

    def start_servers(self) -> None:
        """Start the broker and the result store."""
        options = ["--port", str(self.port), "--bind", "127.0.0.1", "--save", ""]
        self.spawn("valkey", [testservers.programs().valkey, *options])
        with self.store() as store:
            wait_until("Valkey serves", store.ping)

    def start_flower(self) -> None:
        """Start Flower, and wait until it receives events."""
        flower = ["flower", "--address=127.0.0.1", f"--port={self.flower_port}"]
        with self.store() as store:
            # Flower deadlocks with the small `broker_pool_limit` of the variant "usual".
            self.spawn(
                "flower",
                [BIN / "celery", "--app", self.app, *flower],
                "old",
                FLOWER_UNAUTHENTICATED_API="true",
            )
            self._await("Flower listens", store.pubsub_numpat)

    def store(self) -> contextlib.AbstractContextManager[Any]:
        return redis.Redis("127.0.0.1", self.port)

    def variables(self, role: str) -> dict[str, str]:
        """Return the variables that connect a process of ``role`` to this side."""
        return {}

    def environment(self, variant: str, **more: str) -> dict[str, str]:
        own = {"RUNS": str(self.folder / "runs"), "PYTHONPATH": str(self.folder / "modules")}
        return ENVIRONMENT | own | {"VARIANT": variant, "OWN_REDIS": f"redis://127.0.0.1:{self.port}"} | more

    def spawn(self, name: str, command: list[Any], variant: str = "usual", **variables: str) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                env=self.environment(variant, **variables),
                cwd=self.folder,
                start_new_session=True,
                stdout=log,
                stderr=log,
            )

    def celery(self, name: str, role: str, options: str, variant: str = "usual") -> None:
        variables = self.variables(role)
        command = [
            self.live.release_bin / "celery",
            "--app",
            ENTRY if variables else self.app,
            *options.split(),
        ]
        self.spawn(name, command, variant, **variables)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def records(self) -> list[list[Any]]:
        return [json.loads(line) for line in (self.folder / "runs").read_text().split("\n")[:-1]]

    def progress(self, what: str) -> set[str]:
        """Return the variants or tasks that have reported ``what``."""
        return {record[1] for record in self.records() if (record[0], record[2]) == ("progress", what)}

    def run(self) -> Facts:
        """Run the workload of `differentialapp` with workers and a scheduler, and return the facts."""
        try:
            for variant in VARIANTS:
                command = [self.live.release_bin / "python", "-m", "differentialapp", str(WAIT_TIMEOUT)]
                self.spawn(f"{variant} producer", command, variant, **self.variables("producer"))
            self._await("the workload is sent", lambda: len(self.progress("sent")) == len(VARIANTS))
            for variant, queues in QUEUES.items():
                options = f"worker --hostname {queues.partition(',')[0]}.z@localhost --queues {queues}"
                options += " --concurrency 1 --task-events --without-gossip --without-mingle --loglevel INFO"
                self.celery(f"{variant} worker", "worker", options, variant)
            self.celery("beat", "scheduler", "beat")
            for variant in VARIANTS:
                name = f"{variant} producer"
                assert self.processes[name].wait(2 * WAIT_TIMEOUT) == 0, self.log(name)
            # A worker's events arrive in order, but those of dead letters come from another process.
            last = {
                f"{variant}.undeliverable.{name}" for variant in QUEUES for name in ("expired", "unknown")
            }
            last |= {f"{variant}.last.1" for variant in VARIANTS}
            self._await("Flower has all events", lambda: last <= self._finished_in_flower())
            for variant in QUEUES:
                self.processes[f"{variant} worker"].send_signal(signal.SIGQUIT)
            for variant in QUEUES:
                self.processes[f"{variant} worker"].wait(WAIT_TIMEOUT)
            return self._facts()
        finally:
            self.close()

    def close(self) -> None:
        for name, process in self.processes.items():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(f"--- {self.folder.name}: {name}\n{self.log(name)[-1_500:]}")  # noqa: T201 - shown for a failure
        self.processes.clear()

    def _await(self, what: str, condition: Callable[[], Any]) -> None:
        def is_over() -> Any:
            assert [name for name, process in self.processes.items() if process.poll()] == []
            return condition()

        eventually(is_over, what=what, every=0.3)

    def _flower(self) -> dict[str, dict[str, Any]]:
        reply = http_get(f"http://127.0.0.1:{self.flower_port}/api/tasks", self.login)
        tasks: dict[str, dict[str, Any]] = reply.raise_for_status().json()
        return tasks

    def _finished_in_flower(self) -> set[str]:
        return {
            name
            for name, task in self._flower().items()
            if task["state"] in {"SUCCESS", "FAILURE", "REVOKED"}
        }

    def _facts(self) -> Facts:
        facts = {}
        for aspect, name, field, value in (
            *self._of_app(),
            *self._of_store(),
            *self._of_flower(),
            *self._of_logs(),
        ):
            for path, leaf in _leaves(field, value):
                text = "N" if path.endswith((".pid", ".expiration")) else _steady(json.dumps(leaf))
                facts[_steady(f"{aspect} {name} {path}")] = text
        return facts

    def _of_app(self) -> Iterator[tuple[str, str, str, Any]]:
        found: dict[tuple[str, str, str], list[Any]] = defaultdict(list)
        for aspect, name, field, value in self.records():
            found[aspect, name, field].append(value)
        cases: dict[str, list[str]] = defaultdict(list)
        for (aspect, name, field), values in found.items():
            if aspect == "signals":
                yield aspect, name, field, values
            elif aspect != "progress":
                yield aspect, name, "", dict(enumerate(values))
            if aspect == "request":
                yield "runs", name, "count", len(values)
                cases[".".join(name.split(".")[:2])].append(name)
        yield from (("runs", case, "ids", sorted(names)) for case, names in cases.items())
        order = [name.partition("-")[0][-1] for name in cases["usual.priorities"]]
        places = {
            system: statistics.mean(at for at, other in enumerate(order) if other == system)
            for system in order
        }
        yield "order", "usual.priorities", "sooner", min(places, key=places.__getitem__)
        yield "order", "usual.priorities", "strict", order == sorted(order)

    def _of_store(self) -> Iterator[tuple[str, str, str, Any]]:
        requests = [record[3] for record in self.records() if record[0] == "request" and record[3]["chord"]]
        groups = {request["group"]: request["chord"].replace(".body", ".header") for request in requests}
        with self.store() as store:
            for key in store.scan_iter("celery-task*-meta-*", 1_000):
                first, dot, rest = key.decode().partition("-meta-")[2].partition(".")
                name = groups.get(first, first) + dot + rest
                yield "expiry", name, "hours", math.ceil(store.ttl(key) / 3_600)
                if key.startswith(b"celery-task-meta-"):
                    stored = store.get(key)
                    meta = json.loads(plain := base.decompress_payload(stored))  # only in Celery 5.7
                    meta["traceback"] = bool(meta["traceback"])
                    yield "result", name, "", meta | {"compressed": plain != stored}

    def _of_flower(self) -> Iterator[tuple[str, str, str, Any]]:
        for name, task in self._flower().items():
            # The run is shorter than a quarter of an hour.
            halves = [round((task[field] - time.time()) / 1_800) for field in _TIMES if task[field]]
            yield "times", name, "hours_off", max(halves, key=abs, default=0) / 2
            task.update(dict.fromkeys(("timestamp", "clock")), children=sorted(task["children"]))
            task.update({field: bool(task[field]) for field in (*_TIMES, "runtime", "traceback")})
            yield "flower", name, "", task

    def _of_logs(self) -> Iterator[tuple[str, str, str, Any]]:
        for variant in QUEUES:
            for line in self.log(f"{variant} worker").splitlines():
                if found := _LOG_LINE.search(line):
                    name = found["id"] or found["by"] or f"{variant}.worker"
                    field = found["verb"] or found["own"] or found["soft"]
                    yield "log", name, field, re.sub(r"\d+(\.\d+)?(e-\d+)?", "N", _steady(line))


class Kit(Side):
    """The app's processes on the cluster ``live``. Nothing listens at the app's own Redis URL."""

    def start_servers(self) -> None:
        """Write the cluster files. The servers already run."""
        model = self.live.model
        for role in ("worker", "scheduler"):
            cluster_files.write(self.live.file(role), self.folder / f"{role}.json")
        (self.folder / "producer.json").write_text(cluster_files.path_of(model, "web").read_text())

    def start_flower(self) -> None:
        """Wait until the cluster's Flower receives events."""
        model = self.live.model
        self.flower_port, self.login = model.ports.flower, ("admin", secrets.of(model).flower["admin"])
        bindings = f"bindings/{self.live.name}"
        eventually(
            lambda: any(
                binding["source"] == "clusterkit.sent" for binding in self.live.shared.api.query(bindings)
            ),
            what="Flower listens",
        )

    def store(self) -> contextlib.AbstractContextManager[Any]:
        return session.store(self.live.model)

    def variables(self, role: str) -> dict[str, str]:
        return {"CLUSTERKIT_CONFIG": str(self.folder / f"{role}.json"), "CLUSTERKIT_APP": self.app}

    def manifest(self, variant: str) -> Any:
        """Return the manifest of a variant, from which `clusterkit check` makes its report."""
        command = [
            str(self.live.release_bin / "python"),
            "-m",
            "clusterkit.runtime.release.manifest",
            self.app,
        ]
        environment = self.environment(variant, **self.variables("worker"))
        return json.loads(
            subprocess.check_output(command, env=environment, cwd=self.folder, timeout=WAIT_TIMEOUT)
        )


class ExportedKit(Kit):
    """`Kit` with a producer that has only the variables of `celery.env`."""

    def variables(self, role: str) -> dict[str, str]:
        if role != "producer":
            return super().variables(role)
        file = ClusterFile.load(self.folder / "producer.json")
        exported = stockcelery.export(Producer(name="web"), file, self.folder / "export")
        return exported | {"PYTHONPATH": f"{exported['PYTHONPATH']}:{self.folder / 'modules'}"}


def _leaves(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested dicts with their paths. None is the same as a missing key."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _leaves(f"{path}.{key}" if path else str(key), inner)
    elif value is not None:
        yield path, value


def _steady(text: str) -> str:
    for pattern, replacement in _VARYING.items():
        text = re.sub(pattern, replacement, text)
    return text


def documented() -> list[str]:
    """Return the differences that hold for every app, each as "SUBJECT: TEXT"."""
    lines = (ROOT / "docs/reference/differences.md").read_text().splitlines()
    return [line.strip("| ").replace(" | ", ": ") for line in lines if line.startswith("|")]
