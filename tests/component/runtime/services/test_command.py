"""`clusterkit-worker` without a cluster: what it starts, what it refuses, its checks and its probes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.runtime import contract
from clusterkit.runtime.contract import node_file
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.util import capacity
from tests.support.harness import ROOT, eventually

CLUSTER = load("local", ROOT).model_copy(update={"celery_app": "shop:app"})
FILE = ClusterFile(
    "unit", "worker", "amqps://b//", "rediss://:s@r:2/0", ("default", "io"), "default", "shop:app"
)
SCRIPT = "from clusterkit.runtime.services.command import main\nmain()\n"
#: Stands in for Celery's command, and prints what it was started with.
CELERY = """\
import json, os, pathlib, signal, sys
config = pathlib.Path(os.environ["CLUSTERKIT_CONFIG"])
ca = (config.parent / json.loads(config.read_text())["ca_file"]).read_text()
blocked = list(signal.pthread_sigmask(signal.SIG_BLOCK, ()))
command = " ".join(sys.argv[1:])
print(json.dumps({"command": command, "variables": dict(os.environ), "ca": ca, "blocked": blocked}))
"""
APP = """\
from celery import Celery
print("the app may print")
app = Celery("shop")
@app.task(name="pay")
def pay(): ...
"""


class Export:
    """An export in ``folder``, beside the two commands and the app."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.file = folder, replace(FILE, ca_file="ca.pem")
        self.use()
        for name, text in {"clusterkit-worker": SCRIPT, "celery": CELERY, "shop.py": APP}.items():
            (folder / name).write_text(text)

    def use(self, **keys: Any) -> None:
        """Export a worker node with these inventory keys."""
        self.node = worker.node_file(CLUSTER, WorkerNode(name="away", queues=("default",), **keys))

    def files(self) -> dict[str, str]:
        return {
            "cluster.json": json.dumps(self.file.to_json()),
            "node.json": self.node.text(),
            "ca.pem": "CA",
        }

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        for name, text in self.files().items():
            (self.folder / name).write_text(text)
        return subprocess.Popen(
            [sys.executable, self.folder / "clusterkit-worker", *arguments],
            env={"CLUSTERKIT_CONFIG": str(self.folder)} | variables,
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, code: int = 0, **variables: str) -> tuple[str, str]:
        """Return the command's output and errors; fail unless it exits with ``code``."""
        process = self.start(*arguments, **variables)
        output, errors = process.communicate()
        assert process.returncode == code, errors
        return output, errors

    def started(self, *arguments: str, **variables: str) -> Any:
        return json.loads(self.run(*arguments, code=0, **variables)[0])


@pytest.fixture
def export(tmp_path: Path) -> Export:
    return Export(tmp_path)


def test_replicas_on_one_host_get_the_nodes_options_and_different_names(export: Export) -> None:
    export.use(pool="threads", time_limit=77)
    export.node.environment.update(A="inventory", B="inventory")
    first, second = export.started(A="own"), export.started("run", "--concurrency", "3")
    assert (
        " worker --pool threads --queues default --prefetch-multiplier 1 --time-limit 77 " in first["command"]
    )
    assert first["command"].endswith(f"--concurrency {5 * capacity.cores_of(Path('/'))}")
    assert second["command"].endswith("--concurrency 3")
    assert (
        len({reply["command"].partition("--hostname away@")[2].split()[0] for reply in (first, second)}) == 2
    )
    assert (first["variables"]["A"], first["variables"]["B"], first["blocked"]) == ("own", "inventory", [])


def test_the_export_can_be_one_variable_that_tasks_do_not_see(export: Export) -> None:
    started = export.started(CLUSTERKIT_CONFIG="", CLUSTERKIT_EXPORT=node_file.packed(export.files()))
    assert started["ca"] == "CA"
    assert "CLUSTERKIT_EXPORT" not in started["variables"]


@pytest.mark.parametrize(
    ("changes", "arguments", "variables", "message"),
    [
        ({"version": "0.1"}, (), {}, f"contract version 0.1, but the installed wheel has {contract.VERSION}"),
        ({"secrets": ["TOKEN", "KEY"]}, (), {"KEY": ""}, "secrets are not set: TOKEN\n"),
        ({"requires": {"json.absent.part": "traces"}}, (), {}, "pip install 'WHEEL[traces]'"),
        ({}, ("run", "--pool=solo"), {}, "--pool=solo would override the inventory"),
        ({}, (), {"CLUSTERKIT_STOP_TIMEOUT": "30s"}, "$CLUSTERKIT_STOP_TIMEOUT is '30s'"),
        ({}, (), {"CLUSTERKIT_CONFIG": ""}, "exactly one of"),
        ({}, (), {"CLUSTERKIT_CONFIG": "/absent"}, "cannot read /absent"),
        ({}, (), {"CLUSTERKIT_CONFIG": "", "CLUSTERKIT_EXPORT": "cut+"}, "cannot read $CLUSTERKIT_EXPORT"),
        ({}, ("start",), {}, "usage: "),
    ],
)
def test_refuses_to_start_with_a_clear_error(
    export: Export,
    changes: dict[str, Any],
    arguments: tuple[str, ...],
    variables: dict[str, str],
    message: str,
) -> None:
    export.node = replace(export.node, **changes)
    _, errors = export.run(*arguments, code=2, **variables)
    assert message in errors
    assert "Traceback" not in errors


def test_a_hung_main_process_is_not_alive(export: Export) -> None:
    (export.folder / "celery").write_text(
        "import signal\nfrom clusterkit.runtime.util.probes import status\n"
        "signal.signal(signal.SIGUSR1, lambda *_: status.report(timeout=0.01))\n"
        "status.report('ready', timeout=3600)\nwhile True: signal.pause()\n"
    )

    def probe(kind: str, config: Path = export.folder) -> str:
        command = [sys.executable, str(export.folder / "clusterkit-worker"), kind]
        done = subprocess.run(
            command, env={"CLUSTERKIT_CONFIG": str(config)}, capture_output=True, check=False
        )
        return done.stderr.decode()

    with export.start() as process:
        try:
            eventually(lambda: not probe("ready"), what="the node is ready")
            assert not probe("alive")
            assert "no clusterkit-worker runs here" in probe("alive", export.folder / "another")
            os.kill(process.pid, signal.SIGUSR1)
            eventually(lambda: "has been unresponsive" in probe("alive"), what="the node is not alive")
        finally:
            process.kill()


def test_a_probe_imports_no_library() -> None:
    code = "import sys; old = {*sys.modules}; import clusterkit.runtime.services.command"
    code += "; print(*{*sys.modules} - old)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"celery", "kombu", "redis", "json", "socket", "typing"} & {*loaded}


def test_check_calls_app_setup_and_shows_overridden_settings(export: Export) -> None:
    (export.folder / "early.py").write_text("import os\ndef set_up(): os.environ['LIMIT'] = '7200'\n")
    (export.folder / "shop.py").write_text(
        f"{APP}import os\napp.conf.update(task_time_limit=int(os.environ['LIMIT']), task_acks_late=False)\n"
    )
    cluster = CLUSTER.model_copy(update={"app_setup": "early:set_up"})
    export.node = worker.node_file(cluster, WorkerNode(name="away", queues=("default",)))
    output, errors = export.run("check", "--json")
    assert "pay" in json.loads(output)["tasks"]
    assert "task_time_limit = 7200; clusterkit: None on node away" in errors
    assert "task_acks_late = False; clusterkit: True" in errors


def test_a_node_logs_the_overridden_settings_when_it_loads_the_app(export: Export) -> None:
    (export.folder / "shop.py").write_text(f"{APP}app.conf.update(task_time_limit=7200)\n")
    load = [sys.executable, "-c", "import clusterkit.runtime.services.entry"]
    variables = export.started()["variables"]
    done = subprocess.run(load, env=variables, cwd=export.folder, capture_output=True, text=True, check=True)
    overridden = [line.strip() for line in done.stderr.splitlines() if "; clusterkit: " in line]
    assert [line.partition(" (")[0] for line in overridden] == [
        "task_time_limit = 7200; clusterkit: None on node away"
    ]


def test_check_reports_every_reason_for_which_a_release_would_be_refused(export: Export) -> None:
    (export.folder / "shop.py").write_text(
        f"{APP}@app.task(name='mail', queue='absent')\ndef mail(): ...\n"
        "@app.task(name='fetch')\nasync def fetch(): ...\n"
    )
    (export.folder / "old.json").write_text(json.dumps({"tasks": {"ship": "default"}}))
    export.use(pool="gevent")
    export.file = replace(export.file, tasks={"pay": None, "refund": None, "other.node": "io"})
    export.node.settings["max_memory_per_child"] = "1M"
    _, errors = export.run("check", "--previous", "old.json", code=1)
    for line in (
        "mail: queue absent",
        "fetch: queue default",
        "refund: the task is missing",
        "ship: ",
        "limit is 1M",
    ):
        assert line in errors
    assert "other.node" not in errors


def test_check_refuses_changed_parameters_unless_they_are_accepted(export: Export) -> None:
    old = {"parameters": {"pay": "(order)"}, "wrapped": [], "schedule": {}}
    (export.folder / "old.json").write_text(json.dumps({"tasks": {"pay": None}, "signatures": old}))
    change = "pay(order) becomes (): has no parameter order"
    errors = export.run("check", "--previous", "old.json", code=1)[1]
    assert change in errors
    assert "safe way: " in errors
    assert change in export.run("check", "--previous", "old.json", "--allow-missing")[1]


def test_check_refuses_a_serializer_that_the_inventory_lacks(export: Export) -> None:
    (export.folder / "shop.py").write_text(f"{APP}app.conf.task_serializer = 'pickle'\n")
    assert "error serializer-not-enabled" in export.run("check", code=1)[1]


def test_check_honours_the_inventorys_accepted_findings(export: Export) -> None:
    limits = "app.conf.task_annotations = {'pay': {'soft_time_limit': 4, 'time_limit': 2}}\n"
    (export.folder / "shop.py").write_text(APP + limits)
    assert "pay: soft_time_limit is 4, time_limit is 2" in export.run("check", code=1)[1]
    cluster = CLUSTER.model_copy(update={"accepted_findings": ("soft-limit-above-hard",)})
    export.node = worker.node_file(cluster, WorkerNode(name="away", queues=("default",)))
    output, errors = export.run("check", "--json")
    assert [finding["id"] for finding in json.loads(output)["findings"] if finding["accepted"]] == [
        "soft-limit-above-hard"
    ]
    assert "1 accepted" in errors
