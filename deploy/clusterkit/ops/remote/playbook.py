"""Run clusterkit's playbooks through ansible-runner, with live progress and readable errors."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import sys
import threading
import uuid
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterable, Iterator

import yaml
lazy import ansible_runner

from clusterkit.ops.common import host_keys, resources, ssh_errors
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.remote import orphans, stopping
from clusterkit.ops.remote.timings import TaskRun
from clusterkit.ops.state import identity, lock
from clusterkit.ops.state.credentials import existing
from clusterkit.ops.state.credentials.app_environment import secret_names
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import InterruptedByUserError
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.monitor.catalogue.hosts import FREE_SPACE
from clusterkit.runtime.release.environment import text_of, unpacked
lazy from clusterkit.ops.build import import_failure
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Manifest

#: Python script that runs ansible-playbook.
_LAUNCHER = resources.KIT / "ansible" / "bin" / "ansible-playbook"
_LOADER = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader  # ten times as fast
#: Number of runs whose output is kept for debugging.
_RUNS_KEPT = 10
#: Seconds until the main thread handles a signal that the kernel has delivered to another thread.
_SIGNAL_INTERVAL = 0.2
#: Control-flow actions, which the progress display leaves out.
_CONTROL_ACTIONS = {"include_role", "include_tasks", "set_fact", "assert"}
#: Environment variable with the directory where hosts cache Ansible's modules (callback `kept_modules`).
_KEPT_MODULES = "CLUSTERKIT_KEPT_MODULES"
#: Marks the result of a host whose SSH key was refused.
_HOST_KEY_REFUSED = "host_key_refused"
#: What makes Ansible evaluate a string as a template.
_TEMPLATE = re.compile(r"\{[{%#]|^#jinja2:")
#: Lines of a failed task's output that are shown.
_TAIL = 40
#: What Python raises on a full disk. `tempfile` reports the second when it cannot write to any candidate.
_DISK_FULL = re.compile(r"No space left on device|No usable temporary directory")
#: How the service modules report that a service of the app has exited.
_APP_EXIT = re.compile(r"(worker-.+|scheduler) (exited during start-up|does not stay up)")

#: Role -> the hosts on which a run applies it.
type Plays = dict[str, list[str]]


class Task(StrEnum):
    """The Ansible tasks whose results clusterkit reads, by the variable in their `register` keyword."""

    QUERY_UNITS = "status_units"
    FIND_PROBLEMS = "preflight_result"
    INSTALL_PACKAGES = "packages_installed"
    INSTALL_RELEASE = "release_result"
    RECORD_RESTART = "rabbitmq_restart_record"
    LIST_FILES = "footprint_files"
    LIST_RELEASES = "release_listing"
    MEASURE_RESOURCES = "measured_resources"
    QUERY_PACKAGE = "packages_offer"
    QUERY_NODE = "rabbitmq_description"
    READ_CA = "identity_ca"
    READ_LOGS = "service_read_logs"
    RUN_HOOK = "worker_hook_result"
    RUN_RETIREMENT = "retired_script"
    RUN_SCRIPT = "fault_result"
    RUN_WORKERS = "__worker_applied"
    SETTLE_QUEUES = "rabbitmq_settled_queues"


class PlaybookError(DeployError):
    """An Ansible playbook failed.

    ``plays`` is the number of plays that had started. A play with `serial` counts once per batch of hosts.
    ``lost`` has the hosts to which SSH could not connect.
    """

    def __init__(self, message: str, plays: int, *, next_step: str = "", lost: Iterable[str] = ()) -> None:
        super().__init__(message, next_step=next_step)
        self.plays = plays
        self.lost = sorted(set(lost))


class AppStartError(PlaybookError):
    """A worker node or the scheduler did not start. The message has its log."""

    exit_code = ReleaseError.exit_code


class PlaybookInterruptedError(InterruptedByUserError):
    """The user pressed Ctrl-C during a playbook, after ``plays`` plays had started (see `PlaybookError`)."""

    def __init__(self, playbook: str, plays: int) -> None:
        super().__init__(
            f"interrupted in the middle of the playbook {playbook}",
            next_step="run the command again to resume",
        )
        self.plays = plays


class UnreachableError(PreflightError):
    """The preflight checks could not connect to ``hosts``. Nothing was changed."""

    def __init__(self, failures: list[Failure]) -> None:
        self.hosts = sorted({failure.host for failure in failures})
        super().__init__(
            f"nothing was changed; cannot connect to {', '.join(self.hosts)}:",
            [f"{failure.host}: {failure.message}" for failure in failures],
            next_step="restore SSH access and run the command again",
        )


@dataclass(frozen=True)
class Step:
    """The result of one Ansible task on one host. ``module`` is the Ansible module that the task ran."""

    task: str
    module: str
    host: str
    result: dict[str, Any]


@dataclass
class Outcome:
    """The results of a playbook run by registered variable and host, with its failures and task timings."""

    results: dict[str, dict[str, dict[str, Any]]] = field(default_factory=dict)
    failures: list[Failure] = field(default_factory=list)
    ran: list[TaskRun] = field(default_factory=list)
    plays: int = 0
    """Number of plays that started before the first failure; each `serial` batch counts as one."""
    steps: list[Step] = field(default_factory=list)
    """Every successful task in order. ``results`` has only the last value of each variable."""

    def changed_hosts(self) -> tuple[str, ...]:
        """Return the hosts on which a task reported a change."""
        return tuple(sorted({step.host for step in self.steps if step.result.get("changed")}))

    def manifest(self) -> Manifest:
        """Return the app's manifest (its tasks, queues and settings), as the install task reported it."""
        result = next(iter(self.of(Task.INSTALL_RELEASE).values()))
        manifest: Manifest = result["manifest"]
        return manifest

    def manifests(self) -> dict[str, Manifest]:
        """Return the manifest of each host that has imported the app. In check mode, a host may have none."""
        results = self.of(Task.INSTALL_RELEASE)
        return {host: result["manifest"] for host, result in results.items() if "manifest" in result}

    def of(self, task: Task) -> dict[str, dict[str, Any]]:
        """Return host -> result of ``task``, leaving out hosts that skipped it."""
        return self.results.get(task, {})

    def add(self, later: Outcome) -> None:
        """Append the results of ``later``, a successful run of another playbook."""
        self.results |= later.results
        self.ran += later.ran
        self.steps += later.steps

    def retried(self, hosts: list[str], again: Outcome) -> Outcome:
        """Return a copy of this outcome, with the results of ``hosts`` replaced by those of a retry.

        ``again`` is the outcome of the retry.
        """
        results = {
            task: {host: result for host, result in self.results.get(task, {}).items() if host not in hosts}
            | again.results.get(task, {})
            for task in self.results | again.results
        }
        return Outcome(
            results,
            [failure for failure in self.failures if failure.host not in hosts] + again.failures,
            [ran for ran in self.ran if ran.host not in hosts] + again.ran,
            steps=[step for step in self.steps if step.host not in hosts] + again.steps,
        )


@dataclass(frozen=True)
class Failure:
    """A task that failed on a host, or a host that could not be reached."""

    task: str
    host: str
    result: dict[str, Any]
    secrets: tuple[str, ...] = ()
    """The secrets that Ansible has found in ``result``. `message` hides them."""

    def __str__(self) -> str:
        return f"{self.host}: {self.task}: {self.message}"

    @property
    def _cause(self) -> dict[str, Any]:
        """The result of a loop's first failed item. The task's own says only "One or more items failed"."""
        items = self.result.get("results") or ()
        return next((item for item in items if isinstance(item, dict) and item.get("failed")), self.result)

    @property
    def disk_full(self) -> bool:
        """Whether Ansible could not unpack its module because the host's disk is full."""
        return any(_DISK_FULL.search(str(self._cause.get(key))) for key in ("module_stderr", "module_stdout"))

    @property
    def message(self) -> str:
        """The failure message, followed by the last lines of the task's output."""
        if self.disk_full:
            return f"the disk is full, so Ansible cannot run there\n    {FREE_SPACE}"
        lines = [masked(str(self._cause.get("msg") or "failed"), self.secrets)]
        for stream in ("stderr", "stdout", "module_stderr", "module_stdout"):
            output = masked(str(self._cause.get(stream) or ""), self.secrets)
            lines += [f"    {line}" for line in end_of(output, _TAIL)]
        return "\n".join(lines)


def deduplicate(failures: list[Failure]) -> list[Failure]:
    """Return ``failures`` without repetitions.

    A failure is dropped if a later failure on the same host repeats its message, as `rescue` blocks do.
    Failures on several hosts that differ only in host names and numbers, such as times, are merged.
    """
    unique: dict[tuple[str, str], Failure] = {}
    for number, failure in enumerate(failures):
        later = (other for other in failures[number + 1 :] if other.host == failure.host)
        if any(other.message.startswith(failure.message) for other in later):
            continue
        key = (failure.task, re.sub(r"[0-9]+", "", failure.message.replace(failure.host, "")))
        known = unique.get(key)
        unique[key] = replace(known, host=f"{known.host}, {failure.host}") if known else failure
    return list(unique.values())


def phases(cluster: Cluster, playbook: str) -> list[str]:
    """Return the names of a playbook's plays, including imported ones, for use as progress phases."""
    names: list[str] = []
    for play in yaml.load(_path(playbook).read_text(encoding="utf-8"), _LOADER):  # noqa: S506 - both are safe
        imported = play.get("ansible.builtin.import_playbook")
        names += phases(cluster, imported.removesuffix(".yml")) if imported else [play["name"]]
    return names


def run(
    cluster: Cluster,
    playbook: str,
    variables: dict[str, Any],
    progress: Progress | None = None,
    *,
    partial: bool = False,
) -> Outcome:
    """Run ``playbook`` (a file name without `.yml`) on the cluster's hosts with ``variables``.

    With ``partial``, failed and unreachable hosts are returned in the outcome's ``failures``, not raised.

    Raises:
        InterruptedByUserError: the user pressed Ctrl-C.
        PreflightError: a preflight check failed, or a host was deployed from a different git checkout.
        ReleaseError: the release's app cannot be imported.
        PlaybookError: any other Ansible task failed. The message includes that task's output.
    """
    if not partial:
        _check_hosts(cluster, playbook, variables)
    return _run(cluster, playbook, variables, progress, partial=partial)


def check(
    cluster: Cluster, playbook: str, variables: dict[str, Any], progress: Progress | None = None
) -> Outcome:
    """Run ``playbook`` in Ansible's check mode, which changes nothing. Raise the same errors as `run`."""
    return _run(cluster, playbook, variables, progress, check_mode=True)


def limited(variables: dict[str, Any], plays: Plays) -> dict[str, Any]:
    """Return ``variables`` for a run that applies only the roles in ``plays``, each on its listed hosts."""
    plays = {"queues": plays.get("rabbitmq", []), **plays}
    roles = variables["cluster_roles"]
    hosts = {name: ",".join(plays.get(name, ())) or "!all" for name in ("footprint", "queues", *roles)}
    # Ansible is slow to load variables. The plays `queues` and `packages` read the data of another role.
    borrowers = {"rabbitmq": "queues", "prometheus": "packages"}
    data = {role: roles[role] for role in roles if plays.get(role) or plays.get(borrowers.get(role, role))}
    return {**variables, "cluster_plays": hosts, "cluster_roles": data}


def _literal(value: Any) -> Any:
    """Return ``value`` with every string that looks like a template marked, so that it stays literal."""
    if isinstance(value, dict):
        return {key: _literal(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_literal(item) for item in value]
    return {"__ansible_unsafe": value} if isinstance(value, str) and _TEMPLATE.search(value) else value


def _check_hosts(cluster: Cluster, playbook: str, variables: dict[str, Any]) -> None:
    shared.check(cluster)
    # Every command that changes hosts holds the lock. The preflight includes this check.
    if lock.is_held() and playbook != "preflight" and identity.needs_host_check(cluster):
        run(cluster, "identity", variables, partial=True)


def _run(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    playbook: str,
    variables: dict[str, Any],
    progress: Progress | None,
    *,
    partial: bool = False,
    check_mode: bool = False,
) -> Outcome:
    if progress:
        progress.doing(f"starting the playbook {playbook}")
    outcome, arguments = Outcome(), _arguments(cluster, playbook, check_mode=check_mode)
    process = _preloaded.get({}).pop((cluster.directory, arguments), None) or _Process(cluster, arguments)
    try:
        with process.cleanup:
            runner = process.run(variables, _Listener(cluster, outcome, progress))
            if runner.status == "canceled":
                if check_mode:
                    raise InterruptedByUserError("interrupted; nothing was changed")
                raise PlaybookInterruptedError(playbook, outcome.plays)
    finally:
        _prune_artifacts(cluster.state_dir / "ansible")
        lock.add_to_audit(outcome.changed_hosts())
    if progress:
        progress.idle()
    if (runner.status != "successful" or not outcome.plays) and not (partial and outcome.failures):
        raise _error(cluster, outcome, runner, playbook, app_secrets(cluster, variables))
    if results := outcome.of(Task.READ_CA):
        identity.check_hosts(cluster, {host: result["stdout"] for host, result in results.items()})
    elif cluster.on_hosts and (results := outcome.of(Task.FIND_PROBLEMS)):
        identity.check_hosts(cluster, {host: result["ca"] for host, result in results.items()})
    return outcome


def _arguments(cluster: Cluster, playbook: str, *, check_mode: bool = False) -> tuple[str, ...]:
    limit = ["--limit", ",!".join(["all", *cluster.skipped])] if cluster.skipped else []
    return (str(_path(playbook)), *(["--check"] if check_mode else []), *limit)


class _Process:
    """A started ansible-playbook. It loads Ansible, and contacts no host until `run` sends its variables.

    Either call `run` inside ``with process.cleanup``, or call `discard`.
    """

    def __init__(self, cluster: Cluster, arguments: tuple[str, ...]) -> None:
        work = cluster.state_dir / "ansible"
        artifacts = self._artifacts = work / "artifacts" / uuid.uuid4().hex
        artifacts.mkdir(mode=0o700, parents=True)
        self._pipe = artifacts / "variables.json"
        os.mkfifo(self._pipe, 0o600)
        self._events, self._canceled = artifacts / "events", threading.Event()
        with contextlib.ExitStack() as cleanup:
            self._threads = cleanup.enter_context(ThreadPoolExecutor(2))
            # Not in Ansible's own temporary folder, which stays behind after Ctrl-C. They can be large.
            (uploads := artifacts / "uploads").mkdir()
            cleanup.callback(shutil.rmtree, uploads, ignore_errors=True)
            own = cleanup.enter_context(orphans.watched(artifacts))
            own |= {"CLUSTERKIT_UPLOADS": str(uploads), "CLUSTERKIT_EVENTS": str(self._events)}
            runner = self._runner = ansible_runner.interface.init_runner(
                private_data_dir=str(work),
                ident=artifacts.name,
                binary=sys.executable,
                inventory=str(cluster.generated_hosts or cluster.directory),
                cmdline=shlex.join([str(_LAUNCHER), *arguments, "--extra-vars", f"@{self._pipe}"]),
                envvars={**_environment(cluster), **own},
                # ansible-runner's own events pass through files, and ansible-core 2.22 masks their results.
                omit_event_data=True,
                event_handler=lambda _: False,
                cancel_callback=self._canceled.is_set,
                # Just before the playbook starts, ansible-runner writes the whole environment to this file.
                status_handler=lambda *_, **__: (artifacts / "command").unlink(missing_ok=True),
                # ansible-runner's default writes facts to disk, a host's environment among them.
                fact_cache_type="memory",
                suppress_env_files=True,
                quiet=True,
            )
            self._finished = self._threads.submit(runner.run)
            self.cleanup = cleanup.pop_all()

    def run(self, variables: dict[str, Any], listener: _Listener) -> Any:
        """Run the playbook, and return its `ansible_runner.Runner`. SIGINT and SIGTERM cancel the run."""
        with contextlib.ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGINT, signal.SIGTERM):
                    stack.callback(
                        signal.signal, number, signal.signal(number, lambda *_: self._canceled.set())
                    )
            os.mkfifo(self._events, 0o600)
            stack.callback(self._events.unlink, missing_ok=True)
            reader = os.open(self._events, os.O_RDONLY | os.O_NONBLOCK)
            writer = os.open(self._events, os.O_WRONLY)  # the events end when this is closed
            self._finished.add_done_callback(lambda _: os.close(writer))
            futures = [self._finished, self._threads.submit(listener.read, reader)]
            stack.enter_context(_piped(self._pipe, variables))
            while not all(future.done() for future in futures):
                for future in wait(futures, _SIGNAL_INTERVAL, FIRST_EXCEPTION).done:
                    future.result()
        return self._runner

    def discard(self) -> None:
        """End a process that was not needed."""
        with self.cleanup:
            orphans.kill(self._artifacts)
        shutil.rmtree(self._artifacts, ignore_errors=True)


#: The processes that wait for their `run`, by inventory and arguments.
_preloaded: ContextVar[dict[tuple[Path, tuple[str, ...]], _Process]] = ContextVar("preloaded")


@contextlib.contextmanager
def preloading() -> Iterator[None]:
    """Enable `preload` in the block, and then discard the playbooks that have not run."""
    token = _preloaded.set({})
    try:
        yield
    finally:
        with contextlib.ExitStack() as stack:
            for process in _preloaded.get().values():
                stack.callback(process.discard)
            _preloaded.reset(token)


def preload(cluster: Cluster, playbook: str) -> None:
    """Load Ansible, which takes a second, in the background for the next `run` of ``playbook``.

    Do nothing outside of `preloading`.
    """
    waiting, arguments = _preloaded.get(None), _arguments(cluster, playbook)
    if waiting is not None and (cluster.directory, arguments) not in waiting:
        waiting[cluster.directory, arguments] = _Process(cluster, arguments)


@contextlib.contextmanager
def _piped(path: Path, variables: dict[str, Any]) -> Iterator[Path]:
    """Pass ``variables`` as JSON to a single reader through the named pipe at ``path``.

    The variables include every password and key. A regular file would stay on disk if this process is killed.
    """
    content = json.dumps(_literal(variables)).encode()

    def write() -> None:
        # OSError: Ansible exited before it had read them, and reports why.
        with contextlib.suppress(OSError), os.fdopen(os.open(path, os.O_WRONLY), "wb") as pipe:
            path.unlink(missing_ok=True)  # a second reader would block forever
            pipe.write(content)

    threading.Thread(target=write, daemon=True).start()
    try:
        yield path
    finally:
        with contextlib.suppress(FileNotFoundError):  # otherwise the writer still waits for a reader
            reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            path.unlink(missing_ok=True)
            os.close(reader)


def _prune_artifacts(work: Path) -> None:
    """Delete the artifacts of finished playbook runs, except for the 10 newest runs.

    ansible-runner's own rotation is not used, because it can delete the artifacts of a playbook that is still
    running, which makes that playbook fail.
    """
    with contextlib.suppress(FileNotFoundError):  # another command is pruning too
        finished = sorted(work.glob("artifacts/*/rc"), key=lambda path: path.stat().st_mtime)
        for path in finished[:-_RUNS_KEPT]:
            shutil.rmtree(path.parent)


def _path(playbook: str) -> Path:
    return resources.KIT / "ansible" / "playbooks" / f"{playbook}.yml"


def _environment(cluster: Cluster) -> dict[str, str]:
    path = f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}"
    return {
        **resources.ansible_environment(cluster.root),
        # ansible-runner sets the first to False unless it is set, which overrides ansible.cfg. A shell that
        # turns checking off for other projects must not do so here either.
        "ANSIBLE_HOST_KEY_CHECKING": "True",
        "ANSIBLE_SSH_HOST_KEY_CHECKING": "True",
        "ANSIBLE_GATHERING": "explicit",  # as in ansible.cfg, which the shell's setting would override
        # Each poll for results asks every host's process. As in ansible.cfg for up to five hosts.
        "ANSIBLE_INTERNAL_POLL_INTERVAL": str(min(max(0.002 * len(cluster.hosts), 0.01), 0.2)),
        "PATH": path,
        # Many images set these two. The first makes Python read each Ansible module byte by byte; the
        # second makes it recompile the module for each local task.
        # tests/upstream/ansible-pipelining-reads-modules-byte-by-byte-when-python-is-unbuffered.sh
        "PYTHONUNBUFFERED": "",
        "PYTHONDONTWRITEBYTECODE": "",
        "ANSIBLE_CALLBACK_PLUGINS": str(resources.KIT / "ansible" / "plugins" / "callback"),
        # Modules of a private cluster run on this machine, and leave nothing outside of `.cluster`.
        _KEPT_MODULES: "" if cluster.service_backend == "supervisor" else "/var/cache/clusterkit",
    }


class _Listener:
    def __init__(self, cluster: Cluster, outcome: Outcome, progress: Progress | None) -> None:
        self._cluster = cluster
        self._outcome = outcome
        self._progress = progress
        self._play = ""
        self._started: dict[str, float] = {}
        """Host -> Unix time at which its current task started."""
        self._stop_hints: dict[str, str] = {}
        """Host -> progress hint for its next task that stops services."""

    def read(self, descriptor: int) -> None:
        """Handle the events of the callback `events` until the pipe ends, and close the pipe."""
        os.set_blocking(descriptor, True)
        with os.fdopen(descriptor, "rb") as lines:
            for line in lines:
                if line.endswith(b"\n"):  # a killed Ansible may leave part of a line
                    self.handle(json.loads(line))

    def handle(self, event: dict[str, Any]) -> None:
        kind, host, result = event["kind"], event.get("host", ""), event.get("result", {})
        if kind == "play":
            self._play = event["name"]
            if not self._outcome.failures:
                self._outcome.plays += 1
            return
        if self._progress:
            self._show(self._progress, event)
        if kind == "start":
            self._started[host] = event["time"]
        elif kind == "ok":
            for variable in event["variables"]:
                self._outcome.results.setdefault(variable, {})[host] = result
            self._outcome.steps.append(Step(event["task"], event["action"], host, result))
            times = self._started.get(host, event["time"]), event["time"]
            self._outcome.ran.append(TaskRun(self._play, event["task"], host, *times, event["uuid"]))
        elif kind in {"failed", "unreachable"}:
            explained = _explained(result, is_unreachable=kind == "unreachable")
            self._outcome.failures.append(Failure(event["task"], host, explained, tuple(event["secrets"])))

    def _show(self, progress: Progress, event: dict[str, Any]) -> None:
        kind, task, host = event["kind"], event["task"], event["host"]
        action = event["action"].rpartition(".")[2]
        if kind == "start":
            progress.start(self._play)  # not at the play's start, because a play may have no hosts
            progress.start_step(
                host, task, self._stop_hints.get(host, "") if action in stopping.ACTIONS else ""
            )
        else:
            progress.finish_step(host)
            if action in stopping.ACTIONS and kind != "skipped":
                self._stop_hints.pop(host, None)  # a hint applies to one task only
        if kind == "ok":
            facts = event["result"].get("ansible_facts") or {}
            if stopping.FACT in facts:
                self._stop_hints[host] = stopping.hint(self._cluster, facts[stopping.FACT])
            if action not in _CONTROL_ACTIONS:
                progress.done(f"{host}: {task}", changed=bool(event["result"].get("changed")))


def _explained(result: dict[str, Any], *, is_unreachable: bool) -> dict[str, Any]:
    """Return a failed task's result, with a known error of SSH replaced by its explanation."""
    if not is_unreachable:
        cause = ssh_errors.explain(str(result.get("module_stderr")))
        return {"msg": cause} if cause else result
    if refusal := host_keys.explain(str(result.get("msg"))):
        return {**result, "msg": refusal, _HOST_KEY_REFUSED: True}
    return {**result, "msg": ssh_errors.explain(str(result.get("msg"))) or result.get("msg")}


def app_secrets(cluster: Cluster, variables: dict[str, Any]) -> list[str]:
    """Return the app's secrets in ``variables`` and the existing servers' passwords, for redaction."""
    services = map(unpacked, variables.get("cluster_app_environments", {}).values())
    values = [text_of(service[name]) for service in services for name in secret_names(cluster, service)]
    return [*values, *(cluster.existing or existing.recorded(cluster)).passwords]


def app_start_error(outcome: Outcome, secrets: list[str]) -> AppStartError | None:
    """Return the error for a service of the app that has exited, if any, without the ``secrets``."""
    results = [failure.result for failure in outcome.failures]
    if not any(_APP_EXIT.match(str(result.get("msg"))) for result in results):
        return None
    lines = (f"{failure.host}: {failure.message}" for failure in deduplicate(outcome.failures))
    return AppStartError(
        masked("\n".join(lines), secrets),
        outcome.plays,
        next_step="fix the error above in the app or its settings, then run the command again",
        lost=(failure.host for failure in outcome.failures if failure.result.get("unreachable")),
    )


def _error(cluster: Cluster, outcome: Outcome, runner: Any, playbook: str, secrets: list[str]) -> Exception:
    if not outcome.failures:
        output = runner.stdout.read().strip().splitlines()[-_TAIL:]
        return PlaybookError(f"playbook {playbook} did not run:\n" + "\n".join(output), outcome.plays)
    problems = [
        f"{failure.host}: {problem['what']}\n    {problem['next']}"
        for failure in outcome.failures
        for problem in failure.result.get("problems", ())
    ]
    is_unreachable = all(failure.result.get("unreachable") for failure in outcome.failures)
    if playbook == "preflight" and not is_unreachable:
        unchecked = [failure for failure in outcome.failures if not failure.result.get("problems")]
        problems += [f"{failure.host}: {failure.message}" for failure in unchecked]
    if problems:
        return PreflightError(
            "nothing was changed; fix these problems first:",
            problems,
            next_step="fix them and run the command again",
        )
    if any(failure.result.get(_HOST_KEY_REFUSED) for failure in outcome.failures):
        return PlaybookError(
            masked("\n".join(f"{failure.host}: {failure.message}" for failure in outcome.failures), secrets),
            outcome.plays,
            next_step=host_keys.NEXT_STEP,
        )
    if playbook == "preflight":
        return UnreachableError(outcome.failures)
    if any(failure.result.get("import_failed") for failure in outcome.failures):
        return import_failure.explain(
            "the app failed to load, so the release was not activated:",
            masked(str(outcome.failures[0]), secrets),
            cluster,
        )
    logs = cluster.command("logs")
    next_step = (
        f"run the command again to resume. If it fails again, look for the cause with"
        f" `{cluster.command('status')}` and `{logs}`"
    )
    if any(failure.result.get("has_remedy") for failure in outcome.failures):  # a rerun would fail again
        next_step = "run the `clusterkit broker` command that the error names"
    return app_start_error(outcome, secrets) or PlaybookError(
        masked("\n".join(map(str, deduplicate(outcome.failures))), secrets),
        outcome.plays,
        next_step=next_step,
        lost=(failure.host for failure in outcome.failures if failure.result.get("unreachable")),
    )
