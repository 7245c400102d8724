"""A playbook's progress, errors, and cleanup after an interruption."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest
import yaml
from rich.console import Console

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import down
from clusterkit.ops.remote import orphans, playbook, stopping
from clusterkit.ops.remote.outcomes import Failure, Outcome, Step, Task, deduplicate
from clusterkit.ops.remote.playbook_events import Listener
from clusterkit.ops.remote.playbook_process import LAUNCHER
from clusterkit.ops.state import lock
from clusterkit.runtime.errors import InterruptedByUserError
from clusterkit.runtime.release.environment import packed
from tests.support.fakes.statehosts import PREAMBLE
from tests.support.harness import NOT_LINUX, WAIT_TIMEOUT, eventually

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


def test_stop_kills_only_the_runs_tasks_after_the_grace_period(inventory: Inventory, tmp_path: Path) -> None:
    started, proceed, other = (tmp_path / name for name in ("started", "proceed", "other"))
    wait = f"touch {started}; until test -e {proceed}; do sleep 0.1; done"
    cluster = with_playbook(inventory, {"name": "Wait", "raw": wait})
    command: list[str | Path] = [sys.executable, LAUNCHER, playbook._path("sample")]
    (artifacts := tmp_path / "run").mkdir()
    with orphans.watched(artifacts) as variables:
        options: dict[str, Any] = {"env": os.environ | variables, "stdin": subprocess.DEVNULL}
        with subprocess.Popen(command, **options) as running:
            try:
                eventually(started.exists, what="the task runs", needs=[running])
                orphans.stop(other, grace=0)
                assert running.poll() is None
                orphans.stop(artifacts, grace=0.3)
                eventually(lambda: not playbook_processes(cluster), what="the task is killed")
            finally:
                proceed.touch()
    started.unlink()
    assert subprocess.run(command, check=False, **options).returncode == 1
    assert not started.exists(), "a playbook that starts late must not run"


class Watcher:
    """Records the calls made to a progress display."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def __getattr__(self, name: str) -> Any:
        return lambda *words, **more: self.calls.append((name, *words, *more.values()))


def event(kind: str, task: str, action: str = "command", **more: Any) -> dict[str, Any]:
    data = {"kind": kind, "task": task, "action": action, "host": "h4", "uuid": task, "time": 0}
    return {**data, "variables": [], "result": {}, "secrets": [], **more}


def test_shows_a_hint_for_the_task_that_stops_services() -> None:
    watcher: Any = Watcher()
    cluster = loader.load("example", Path(__file__).resolve().parents[4])
    listener = Listener(cluster, Outcome(), watcher)
    facts = {"ansible_facts": {stopping.FACT: ["flower"]}}
    for emitted in (
        event("play", "", name="Stop"),
        event("ok", "Record the services to stop", "ansible.builtin.set_fact", result=facts),
        event("start", "Check something"),
        event("skipped", "Check something"),
        event("skipped", "Stop the other set", "service_control"),
        event("start", "Stop the services", "service_control"),
        event("failed", "Stop the services", "service_control"),
        event("start", "Remove the services", "service_control"),
    ):
        listener.handle(emitted)
    assert [call for call in watcher.calls if call != ("start", "Stop")] == [
        ("finish_step", "h4"),
        ("start_step", "h4", "Check something", ""),
        ("finish_step", "h4"),
        ("finish_step", "h4"),
        ("start_step", "h4", "Stop the services", stopping.hint(cluster, ["flower"])),
        ("finish_step", "h4"),
        ("start_step", "h4", "Remove the services", ""),
    ]


def test_exactly_one_task_registers_each_result() -> None:
    files = (Path(__file__).resolve().parents[4] / "ansible").rglob("*.yml")
    found = Counter(name for file in files for name in re.findall(r"\bregister: (\w+)", file.read_text()))
    assert {task: found[task] for task in Task} == dict.fromkeys(Task, 1)


def test_a_result_is_found_by_its_variable_whatever_the_title(inventory: Inventory) -> None:
    def task(text: str, **keywords: Any) -> dict[str, Any]:
        return {"name": "The same title", "debug": {"msg": text}, **keywords}

    hook, logs, script = Task.RUN_HOOK, Task.READ_LOGS, Task.RUN_SCRIPT
    cluster = with_playbook(
        inventory,
        task("in the play", register=hook.value),
        {"include_role": {"name": "sample"}},
        task("skipped", register=script.value, when=False),
        task("not registered"),
    )
    role = cluster.root / "ansible" / "playbooks" / "roles" / "sample" / "tasks"
    role.mkdir(parents=True)
    (role / "main.yml").write_text(yaml.safe_dump([{"block": [task("in a role", register=logs.value)]}]))
    outcome = playbook.run(cluster, "sample", {})
    found = [[result["msg"] for result in outcome.of(module).values()] for module in (hook, logs, script)]
    assert found == [["in the play"], ["in a role"], []]


@pytest.fixture(autouse=True)
def own_playbooks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (callbacks := tmp_path / "ansible" / "plugins" / "callback").mkdir(parents=True)
    shutil.copy(resources.KIT / "ansible" / "plugins" / "callback" / "events.py", callbacks)
    monkeypatch.setattr(resources, "KIT", tmp_path)


def with_playbook(inventory: Inventory, *tasks: dict[str, Any]) -> Cluster:
    """Return a cluster whose playbook `sample` runs ``tasks`` on this machine."""
    cluster = inventory.load()
    folder = cluster.root / "ansible" / "playbooks"
    folder.mkdir(parents=True)
    play = {"name": "Check", "hosts": "localhost", "connection": "local", "gather_facts": False}
    (folder / "sample.yml").write_text(yaml.safe_dump([{**play, "tasks": tasks}]))
    (folder / "identity.yml").write_text(json.dumps([play]))  # runs first under the lock
    (folder.parent / "ansible.cfg").touch()
    return cluster


def test_keeps_artifacts_of_recent_and_running_playbooks(inventory: Inventory) -> None:
    cluster = with_playbook(inventory)
    runs = cluster.state_dir / "ansible" / "artifacts"
    for number, name in enumerate(["under way", *map(str, range(1, 13))]):
        (runs / name / "job_events").mkdir(parents=True)
        if number:
            (runs / name / "rc").touch()
            os.utime(runs / name / "rc", (number, number))
        os.utime(runs / name, (number, number))
    playbook.run(cluster, "sample", {})
    there = {path.name for path in runs.iterdir()}
    assert there >= {"under way", *map(str, range(4, 13))}
    assert len(there) == 11, "nine earlier runs, the new one, and the one in progress"


def test_local_modules_cache_bytecode_despite_the_environment(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    task = {"name": "Query", "command": f"{sys.executable} -c 'import sys; print(sys.dont_write_bytecode)'"}
    cluster = with_playbook(inventory, task)
    assert [step.result["stdout"] for step in playbook.run(cluster, "sample", {}).steps] == ["False"]


SECRET = "hunter2-of-this-test"
#: Runs the playbook `sample` as a command does: under the lock, with a secret among its variables.
COMMAND = """
import os, pathlib, sys
from clusterkit.ops.common import resources
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import playbook
from clusterkit.ops.state import lock
cluster = loader.load(sys.argv[1], pathlib.Path(sys.argv[2]))
resources.KIT = cluster.root
with lock.cluster_lock(cluster):
    playbook.run(cluster, "sample", {"password": os.environ["PASSWORD"]})
"""


def files_with_secret(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]


def playbook_processes(cluster: Cluster) -> list[psutil.Process]:
    path = str(cluster.root / "ansible" / "playbooks" / "sample.yml")
    return [
        process for process in psutil.process_iter(["cmdline"]) if path in (process.info["cmdline"] or ())
    ]


def test_a_preloaded_playbook_runs_only_on_request(inventory: Inventory, tmp_path: Path) -> None:
    cluster = with_playbook(inventory, {"name": "Count", "raw": f"echo ran >>{tmp_path}/runs"})
    artifacts = cluster.state_dir / "ansible" / "artifacts"
    with playbook.preloading():
        playbook.preload(cluster, "sample")
        preloaded = list(artifacts.iterdir())
        assert len(playbook.run(cluster, "sample", {}).steps) == 1
        playbook.preload(cluster, "sample")
        eventually(lambda: playbook_processes(cluster), what="the unused playbook starts")
    assert not playbook_processes(cluster)
    assert list(artifacts.iterdir()) == preloaded
    assert (tmp_path / "runs").read_text() == "ran\n"


def test_killed_command_leaves_no_secret_and_no_playbook_without_the_lock(
    inventory: Inventory, tmp_path: Path
) -> None:
    started, proceed, after = (tmp_path / name for name in ("started", "proceed", "after"))
    cluster = with_playbook(
        inventory,
        {"name": "Use the secret", "command": "true {{ password }}"},
        {"name": "Wait", "shell": f"touch {started}; until test -e {proceed}; do sleep 0.1; done"},
        {"name": "Continue", "command": f"touch {after}"},
    )
    command = [sys.executable, "-c", PREAMBLE + COMMAND, str(cluster.directory), str(cluster.root)]
    with subprocess.Popen(
        command, env={**os.environ, **NOT_LINUX, "PASSWORD": SECRET}, start_new_session=True
    ) as running:
        try:
            eventually(lambda: started.exists() or running.poll() is not None, what="the second task runs")
            os.killpg(running.pid, signal.SIGKILL)
            running.wait(WAIT_TIMEOUT)
            locked = bool(lock.holder(cluster))
            eventually(
                lambda: len(playbook_processes(cluster)) <= 1 or not lock.holder(cluster),
                what="only the running task is left",
            )
        finally:
            proceed.touch()
    with lock.cluster_lock(cluster):  # the next command waits instead of being refused
        assert (locked, playbook_processes(cluster), files_with_secret(cluster.root)) == (True, [], [])
    assert not after.exists()


def test_second_command_is_refused_without_proc(inventory: Inventory) -> None:
    cluster = with_playbook(inventory)
    command = [sys.executable, "-c", PREAMBLE + COMMAND, str(cluster.directory), str(cluster.root)]
    with (
        lock.cluster_lock(cluster),
        subprocess.Popen(command, env=os.environ | NOT_LINUX, stderr=subprocess.PIPE, text=True) as second,
    ):
        errors = second.communicate()[1]
    assert "LockedError" in errors
    assert "killed command" not in errors


def test_finished_run_leaves_no_secret_on_disk(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PASSWORD", SECRET)
    cluster = with_playbook(
        inventory,
        {"name": "Gather the environment", "setup": {"gather_subset": ["!all", "!min", "env"]}},
        {"name": "Keep the secret", "set_fact": {"kept": "{{ password }}"}},
    )
    outcome = playbook.run(cluster, "sample", {"password": SECRET})
    assert outcome.steps[-1].result["ansible_facts"] == {"kept": SECRET}
    assert files_with_secret(cluster.root) == []


def with_secret(inventory: Inventory, *tasks: dict[str, Any]) -> Cluster:
    """Like `with_playbook`, but first pass a module the variable `password` in an option with `no_log`."""
    user = {"name": "nobody", "password": "{{ password }}"}
    return with_playbook(inventory, {"name": "Use the secret", "user": user, "check_mode": True}, *tasks)


# ansible-core 2.22 masks a secret in the text, numbers and keys of all later results.
@pytest.mark.parametrize("secret", [SECRET, "1", "e"])
def test_a_secret_damages_no_later_result(inventory: Inventory, secret: str) -> None:
    data = {"release": "e1f", "pid": 1201, "files": [secret]}
    keep = {"name": "Keep", "set_fact": {"kept": "{{ data }}"}, "register": Task.READ_LOGS.value}
    cluster = with_secret(inventory, keep, {"name": "Start", "fail": {"msg": "scheduler does not stay up"}})
    outcome = playbook.run(cluster, "sample", {"password": secret, "data": data}, partial=True)
    assert outcome.of(Task.READ_LOGS)["localhost"]["ansible_facts"] == {"kept": data}
    assert playbook.app_start_error(outcome, [])


def test_a_modules_secret_is_in_no_error_and_no_file(inventory: Inventory) -> None:
    # The module quotes the invalid URL.
    leak = {"url": "{{ password }}", "url_password": "{{ password }}"}
    cluster = with_playbook(inventory, {"name": "Quote the secret", "uri": leak})
    with pytest.raises(playbook.PlaybookError, match="unknown url type") as raised:
        playbook.run(cluster, "sample", {"password": SECRET})
    assert SECRET not in str(raised.value)
    assert files_with_secret(cluster.root) == []


def test_a_run_that_reports_nothing_is_an_error(inventory: Inventory) -> None:
    cluster = with_playbook(inventory, {"name": "Succeed", "raw": "true"})
    (cluster.root / "ansible" / "plugins" / "callback" / "events.py").unlink()
    with pytest.raises(playbook.PlaybookError, match="did not run"):
        playbook.run(cluster, "sample", {})


def test_an_error_in_the_progress_display_stops_the_playbook(inventory: Inventory) -> None:
    cluster = with_playbook(inventory, {"name": "Succeed", "raw": "true"})
    broken: Any = Watcher()
    broken.start = lambda _: 1 / 0
    with pytest.raises(ZeroDivisionError):
        playbook.run(cluster, "sample", {}, broken)
    assert not playbook_processes(cluster)


def test_playbook_is_interrupted_by_a_signal(inventory: Inventory) -> None:
    cluster = with_playbook(inventory, {"name": "Interrupt", "raw": f"kill -TERM {os.getpid()}; sleep 6"})
    with pytest.raises(InterruptedByUserError):
        playbook.run(cluster, "sample", {})


def test_variables_are_never_evaluated_as_templates(inventory: Inventory) -> None:
    texts = ["{{ 1 + 1 }}", "{% if %}", "a {# b #}", "#jinja2:variable_start_string:'<'\n<1}}"]
    task = {"name": "Keep", "set_fact": None, "args": "{{ own }}", "vars": {"own": "{{ data.localhost }}"}}
    outcome = playbook.run(with_playbook(inventory, task), "sample", {"data": {"localhost": {"kept": texts}}})
    assert outcome.steps[-1].result["ansible_facts"] == {"kept": texts}


def test_large_result_is_not_dropped(inventory: Inventory) -> None:
    cluster = with_playbook(inventory, {"name": "Print", "raw": "printf %0800000d 0"})
    assert [len(step.result.get("stdout", "")) for step in playbook.run(cluster, "sample", {}).steps] == [
        800_000
    ]


def failure(host: str, task: str, message: str) -> Failure:
    return Failure(task, host, {"msg": message})


def test_a_failed_loop_reports_the_error_of_its_item() -> None:
    items = [{"msg": "OK", "failed": False}, {"msg": "Connection refused", "failed": True}]
    looped = Failure("Wait", "h1", {"msg": "One or more items failed", "results": items})
    assert str(looped) == "h1: Wait: Connection refused"


def test_a_failed_loop_reports_a_full_disk() -> None:
    items = [{"failed": True, "module_stderr": "OSError: [Errno 28] No space left on device"}]
    looped = Failure("Copy", "h1", {"msg": "One or more items failed", "results": items})
    assert looped.disk_full
    assert looped.message.startswith("the disk is full")


def test_merges_repeated_failures() -> None:
    failures = [
        failure("h1", "Start", "it exited on h1 at 10:20"),
        failure("h2", "Start", "it exited on h2 at 10:21"),
        failure("h1", "Report the failure", "it exited on h1 at 10:20\nlog"),
        failure("h2", "Report the failure", "it exited on h2 at 10:21\nlog"),
        failure("h3", "Report the failure", "another reason"),
    ]
    assert list(map(str, deduplicate(failures))) == [
        "h1, h2: Report the failure: it exited on h1 at 10:20\nlog",
        "h3: Report the failure: another reason",
    ]


def test_errors_redact_the_apps_secrets(inventory: Inventory) -> None:
    inventory.settings(x="secrets: {DATABASE_URL: {variable: X}}\nenvironment: {LOG: json}")
    cluster = inventory.load()
    given = packed({"DATABASE_URL": "postgres://me:hunter22@db", "LOG": "json"})
    secrets = playbook.app_secrets(
        cluster, {"cluster_app_environments": {"scheduler": given, "worker-cpu": ""}}
    )
    result = {"msg": "json: hunter22 is wrong", "import_failed": True}
    outcome = Outcome(failures=[Failure("Import the app", "h1", result)])
    assert "h1: Import the app: json: ***<DATABASE_URL> is wrong" in str(
        playbook._error(cluster, outcome, None, "send", secrets)
    )


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (
            (
                "try:\n  try: {}['handled']\n  except KeyError: import no_driver\n"
                "except ImportError as error: raise RuntimeError('no database\\nat all') from error"
            ),
            [
                "ModuleNotFoundError: No module named 'no_driver' (broken.py:4)",
                "which caused RuntimeError: no database (broken.py:5)",
            ],
        ),
        ("x = = 1", ["SyntaxError: invalid syntax (broken.py:2)"]),
    ],
    ids=["chain", "syntax"],
)
def test_an_import_error_shows_its_last_cause_first(
    inventory: Inventory, tmp_path: Path, code: str, expected: list[str]
) -> None:
    (folder := tmp_path / "site-packages").mkdir()
    (folder / "broken.py").write_text(f"print('loading')\n{code}")
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "broken:app"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    failure = Failure("Import the app", "h1", {"stderr": done.stderr, "import_failed": True})
    error = str(playbook._error(inventory.load(), Outcome(failures=[failure]), None, "send", []))
    assert error.splitlines()[1 : len(expected) + 2] == [*expected, "h1: Import the app: failed"]
    assert set(re.findall(r'File "(.*)"', error)) == {"broken.py"}, "only the app's frames are shown"


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("app = 1", "name the module and the Celery instance"),
        ("1 / 0", "fix the app, celery_app or app_source"),
        ("import no_driver", "add the package that has no_driver"),
    ],
    ids=["refused", "crashed", "missing"],
)
def test_a_failed_import_check_has_one_next_step(
    inventory: Inventory, tmp_path: Path, code: str, expected: str
) -> None:
    (tmp_path / "broken.py").write_text(code)
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "broken:app"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    failure = Failure("Import the app", "h1", {"stderr": done.stderr, "import_failed": True})
    error = playbook._error(inventory.load(), Outcome(failures=[failure]), None, "send", [])
    assert isinstance(error, ReleaseError)
    assert error.next_step.startswith(expected)
    assert "next:" not in str(error)


def test_a_retry_replaces_only_the_steps_of_the_retried_hosts() -> None:
    kept, old, new = (Step(f"Task {n}", "ping", host, {}) for n, host in enumerate("abb"))
    outcome = Outcome(steps=[old, kept]).retried(["b"], Outcome(steps=[new]))
    assert outcome.steps == [kept, new]


def test_does_not_advise_a_second_run_if_the_error_names_a_remedy(inventory: Inventory) -> None:
    cluster = inventory.load()

    def next_step(*, has_remedy: bool) -> str:
        result = {"msg": cluster.command("broker remove", "h2"), "has_remedy": has_remedy}
        outcome = Outcome(failures=[Failure("Check the node", "h2", result)])
        error = playbook._error(cluster, outcome, None, "converge", [])
        assert isinstance(error, playbook.PlaybookError)
        return error.next_step

    assert "again" not in next_step(has_remedy=True)
    assert "again" in next_step(has_remedy=False)


def test_down_and_destroy_print_no_ansible_task(inventory: Inventory) -> None:
    cluster = with_playbook(inventory, {"name": "Stop a service", "raw": "true"})
    output = io.StringIO()
    down._run(cluster, "sample", Console(file=output))
    steps = [line for line in output.getvalue().splitlines() if "waiting" not in line]
    assert len(steps) == 2  # the title and the phase
    assert "Stop a service" not in "".join(steps)
