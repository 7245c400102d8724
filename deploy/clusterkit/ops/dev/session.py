"""One run of `clusterkit dev`: run the app's services from source, in place of the deployed services."""

import contextlib
import functools
import json
import os
import signal
import string
import tempfile
import time
from dataclasses import replace
from datetime import datetime
from typing import IO, Final
lazy from collections.abc import Iterable
lazy from pathlib import Path

lazy from rich.console import Console

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.config import addresses, urls
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.dev import environment, output, services
from clusterkit.ops.dev import source as sources
from clusterkit.ops.dev.launcher import TERMINAL_VARIABLE
from clusterkit.ops.dev.processes import Process, Tail
from clusterkit.ops.dev.source import Source
from clusterkit.ops.dev.terminal import Terminal
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state import dev_session
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.dev_session import APP_SERVICES, DevProcess, DevSession
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import releases
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.build import release
lazy from clusterkit.ops.config import app_report, app_settings, routes
lazy from clusterkit.ops.dev import servers
lazy from clusterkit.ops.dev.deployed import Supervisor
lazy from clusterkit.ops.dev.services import Service
lazy from clusterkit.ops.inventory import loader
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy import existing_servers, up
lazy from clusterkit.ops.operations.release import commands
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.remote.logs import Printer
lazy from clusterkit.ops.state.sharing import snapshot
lazy from clusterkit.runtime.contract.manifest import Manifest

#: Seconds from a restart until standby processes are launched. Earlier, they would compete for the CPU.
_STANDBY_DELAY: Final = 3.0
#: Seconds by which the services that have no core of their own start after those that have.
_HEAD_START: Final = 0.5
#: Seconds between two polls during shutdown.
_POLL_INTERVAL: Final = 0.1
#: Maximum number of changed files listed in a message.
_MAX_LISTED: Final = 3
#: The first slot, which has no suffix, is left to the deployed nodes.
_SLOTS: Final = tuple(f".{letter}" for letter in string.ascii_lowercase[1:])
_NOT_RUNNING: Final = {"STOPPED", "EXITED", "FATAL"}
#: Touched after a build for `dev`. A build with an unchanged result adds no entry to the release history.
_BUILT: Final = "dev-built"
_NO_ENVIRONMENT: Final = (
    "deploying a release for the app's packages, because no environment with Celery and Python 3.11 or later"
    " is active or in .venv. To use another, name its tool, as in `pipenv run clusterkit dev`"
)


def run(cluster: Cluster, folder: str, console: Console, progress: Console, *, allow_missing: bool) -> None:
    """Run the app of ``cluster`` from ``folder`` (default: `app_source`) until interrupted.

    Logs go to ``console`` and the servers' progress to ``progress``. A project without a Python environment
    uses that of a release, for which ``allow_missing`` accepts an app version that removes tasks. The cluster
    stays locked against deployments until this function returns.

    Raises:
        BadInputError: the cluster does not run on this machine, or the app is not in the source folder.
        ClusterkitError: the servers did not start, or the deployed services did not start again at the end.
    """
    if cluster.service_backend != "supervisor":
        raise BadInputError(
            f"clusterkit dev needs a local cluster, but {cluster.name!r} has"
            f" service_backend: {cluster.service_backend}",
            next_step="clusterkit dev --cluster local",
        )
    if cluster.servers_only:
        commands.require_app(cluster)
    source = Source.of(cluster, folder)
    with cluster_lock(cluster):
        if not (prefix := environment.of_project(cluster, source.folder)):
            if allow_missing or needs_release(cluster, source):
                progress.print(_NO_ENVIRONMENT, highlight=False, soft_wrap=True)
                up.up(cluster, progress, up.Options(allow_missing=allow_missing))
                (cluster.state_dir / _BUILT).touch()
                cluster = loader.load(cluster.directory, cluster.root)
            prefix = (cluster.home / "releases" / "current" / "venv").resolve()
        cluster = addresses.resolved(cluster)
        if not (cluster.own_broker and cluster.own_store):
            cluster = existing_servers.resolved(cluster)
        with contextlib.closing(Terminal()) as terminal:
            _Session(cluster, source, prefix, terminal, (console, progress)).run()


def needs_release(cluster: Cluster, source: Source) -> bool:
    """Return whether `clusterkit dev` must deploy a new release to install the app's current dependencies.

    That is the case if no up-to-date release of this app is deployed, or if a file that lists the app's
    dependencies was modified after the last deployment.
    """
    current = releases.Record.load(cluster).current
    if not current or current.source != cluster.app_source or release.is_outdated(cluster, current.id):
        return True
    deployed_at = datetime.fromisoformat(current.when).timestamp()
    with contextlib.suppress(FileNotFoundError):
        deployed_at = max(deployed_at, (cluster.state_dir / _BUILT).stat().st_mtime)
    return str(source.folder) == cluster.app.location and any(
        path.stat().st_mtime > deployed_at for path in source.dependency_files()
    )


class _Session:
    """The `clusterkit dev` loop, which restarts the app's services when a source file changes.

    It must stay single-threaded. The children set PR_SET_PDEATHSIG (`launcher.main`), so Linux sends them
    SIGTERM as soon as the thread that started them exits.
    """

    def __init__(
        self,
        cluster: Cluster,
        source: Source,
        prefix: Path,
        terminal: Terminal,
        consoles: tuple[Console, Console],
    ) -> None:
        self._source, self._prefix, self._terminal = source, prefix, terminal
        self._console, self._progress = consoles
        self._variables = app_environment.load(cluster)
        self._keys = Credentials.load(cluster)
        self._is_deployed = releases.Record.load(cluster).current is not None
        self._deployed_tasks = releases.tasks_of_clients(cluster)
        #: The cluster and the tasks that this session has last written to the clients' files.
        self._announced: tuple[Cluster, dict[str, str | None]] | None = None
        self._is_noted = True
        #: The programs of supervisord when the session started.
        self._programs: list[str] = []
        #: The deployed programs that this session has stopped.
        self._replaced: set[str] = set()
        #: The cluster, with the app's queues and settings, for which the servers are known to be ready.
        self._served: Cluster | None = None
        self._tails: dict[str, Tail] = {}
        self._manifest: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `run`
        self._check: Process | None = None
        self._running: list[Process] = []
        self._standby: dict[str, Process] = {}
        self._standby_at = 0.0
        self._recorded: DevSession | None = None
        self._signals: list[int] = []
        self._configure(cluster)

    @functools.cached_property
    def _printer(self) -> Printer:
        return Printer(self._console)

    def _configure(self, cluster: Cluster) -> None:
        """Define the services for ``cluster``, whose queues and settings may come from the app."""
        self._cluster = cluster
        added = environment.additions(cluster, self._prefix, services.extras(cluster), self._log)
        app = App(cluster, self._keys.secrets, self._variables, "dev")
        self._check_service, *self._services = (
            replace(service, environment={**service.environment, TERMINAL_VARIABLE: self._terminal.address})
            for service in services.of(app, self._source, self._prefix, added)
        )
        # The default queue's nodes first, on the cores that the import check leaves.
        usual = {
            f"worker-{node.name}" for node in cluster.worker_nodes if cluster.default_queue in node.queues
        }
        workers = sorted(
            (each for each in self._services if each.is_worker), key=lambda x: x.name not in usual
        )
        self._first = workers[: max((os.process_cpu_count() or 1) - 1, 1)]
        for service in (self._check_service, *self._services):
            self._tails.setdefault(service.name, Tail(service.log))
        while self._standby:
            self._standby.popitem()[1].kill()

    def _catch_signals(self) -> None:
        def note(number: int, _: object) -> None:
            self._signals.append(number)
            self._terminal.take_back()

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, note)

    def run(self) -> None:
        self._catch_signals()
        own = self._source.folder
        editable = environment.editable_folders(self._prefix, self._cluster.root)
        folders = [own, *(folder for folder in editable if not folder.is_relative_to(own))]
        watcher = sources.changes(*folders, self._cluster.directory)
        with self._manifest, contextlib.closing(watcher):
            next(watcher)
            try:
                self._restart()
                self._launch_standby(self._first)
                # The rest overlaps with the app's import.
                self._log(f"watching {', '.join(map(str, folders))}, with the packages in {self._prefix}")
                supervisor = Supervisor(self._cluster)
                self._programs = list(supervisor.states())
                self._replaced = {name for name in supervisor.running() if name.startswith(APP_SERVICES)}
                for program in self._replaced:
                    supervisor.stop(program)
                if servers.are_ready(self._cluster, self._keys):
                    self._note_served()
                for changed in watcher:
                    if self._signals:
                        break
                    if changed:
                        self._on_change(changed)
                    self._poll()
                    self._advance()
                    self._debug()
            finally:
                self._shut_down()

    def _debug(self) -> None:
        if debugger := self._terminal.waiting():
            self._print_logs()
            self._log("breakpoint: other output and saves wait until you continue with `c`")
            self._terminal.lend(debugger)
            self._print_logs(after_debugger=True)

    def _on_change(self, changed: set[Path]) -> None:
        inventory = {path for path in changed if path.is_relative_to(self._cluster.directory)}
        if code := changed - inventory:
            sources.remove_bytecode(code)
            self._restart()
            names = sorted(str(path.relative_to(self._source.folder, walk_up=True)) for path in code)
            more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
            self._log(f"{', '.join(names[:_MAX_LISTED])}{more} changed: restarting")
        if inventory:
            self._log("the inventory changed: to apply it, press Ctrl-C and run this command again")
        if changed & self._source.dependency_files():
            self._log("dependencies may have changed: install them, press Ctrl-C and run this command again")

    def _restart(self) -> None:
        """Begin a restart: stop the app's services, and try to import the app in a subprocess.

        `_advance` starts the services later, if the import succeeds. An import error is therefore logged
        once, rather than by every service.
        """
        for process in self._running:
            process.stop()
        if self._check:
            self._check.kill()
        self._manifest.seek(0)
        self._manifest.truncate()
        self._check = self._take(self._check_service)
        self._check.start()

    def _advance(self) -> None:
        """Continue a restart without blocking: start the services if the app's trial import has succeeded.

        Between restarts, launch an idle process for each service in advance, to make the next restart faster.
        """
        if not self._check:
            if time.monotonic() > self._standby_at:
                self._launch_standby([self._check_service, *self._services])
                self._note_tasks()
            return
        status = self._check.poll()
        if status is None:
            return
        self._check = None
        self._standby_at = time.monotonic() + _STANDBY_DELAY
        self._print_logs()
        self._manifest.seek(0)
        manifest = b"" if status else self._manifest.read()
        if not manifest:
            self._log("the app cannot be imported; tasks wait in their queues until the next save")
            return
        self._start(json.loads(manifest))

    def _follow(self, manifest: Manifest) -> list[str]:
        """Take the queues and settings that the inventory omits from the app. Return what stops the app."""
        manifest["memory"] = 0  # this manifest lacks the app's own limit
        before = self._cluster
        try:
            cluster = app_settings.adopted(routes.derived(before, manifest, lambda _: None), manifest)
        except ReleaseError as error:
            return [str(error), error.next_step]
        if cluster != before:
            self._configure(cluster)
        if (cluster.result_backend, cluster.beat_scheduler) != (before.result_backend, before.beat_scheduler):
            self._restart()  # the import checks these
            return []
        report = app_report.of(cluster, {"": manifest})
        return report.describe(report.errors).splitlines() if report.errors else []

    def _serve(self) -> None:
        """Start or update the servers, unless they are ready for the cluster's queues and settings."""
        if self._cluster == self._served:
            return
        if not servers.are_ready(self._cluster, self._keys):
            signal.signal(signal.SIGINT, signal.default_int_handler)  # Ctrl-C must end a download
            try:
                servers.converge(self._cluster, self._keys, self._progress)
            finally:
                self._catch_signals()
        self._note_served()

    def _note_served(self) -> None:
        self._served = self._cluster
        self._log(f"queues: {', '.join(self._cluster.queues)}")
        self._log(f"Flower: {urls.flower(self._cluster)} ({self._cluster.command('flower', '--passwords')})")

    def _start(self, manifest: Manifest) -> None:
        if errors := self._follow(manifest):
            self._log(*errors, "tasks wait in their queues until the next save")
        if errors or self._check:
            return
        self._serve()
        taken = {*Supervisor(self._cluster).states(), *(process.name for process in self._running)}
        for service in self._services:
            free = [slot for slot in _SLOTS if service.name + slot not in taken]
            if not free:
                self._log(f"{service.name} not started: too many old processes run tasks; save again later")
                continue
            process = self._take(service)
            process.start(free[0] if service.is_worker else "")
            self._running.append(process)
        self._announce(manifest["tasks"])
        self._record()
        self._log(f"started {', '.join(service.name for service in self._running if not service.stopping)}")

    def _announce(self, tasks: dict[str, str | None]) -> None:
        if (self._cluster, tasks) == self._announced:
            return
        if not self._is_deployed:
            snapshot.save_app_settings(self._cluster)
        self._keys.write_cluster_files(self._cluster, tasks)
        self._announced, self._is_noted = (self._cluster, tasks), False

    def _note_tasks(self) -> None:
        """Tell the pages the announced tasks. Its import of redis-py would slow a start down."""
        if not self._is_noted:
            session.note_tasks(self._cluster)
            self._is_noted = True

    def _launch(self, service: Service, delay: float = 0) -> Process:
        return Process(service, self._manifest if service is self._check_service else None, delay)

    def _launch_standby(self, wanted: Iterable[Service]) -> None:
        for service in wanted:
            if service.name not in self._standby:
                self._standby[service.name] = self._launch(service)

    def _take(self, service: Service) -> Process:
        process = self._standby.pop(service.name, None)
        if process and process.poll() is None:
            return process
        return self._launch(service, 0 if service in (self._check_service, *self._first) else _HEAD_START)

    def _poll(self) -> None:
        exited = {process: status for process in self._running if (status := process.poll()) is not None}
        self._print_logs()
        for process, status in exited.items():
            self._running.remove(process)
            if not process.stopping:
                self._log(f"{process.name} exited with status {status}; the next save restarts it")
        self._record()

    def _record(self) -> None:
        serving = {process.service.name for process in self._running if not process.stopping}
        session = DevSession(
            str(self._source.folder),
            [name for name in self._programs if name.startswith(APP_SERVICES)],
            [
                *(
                    DevProcess(service.name, service.pid, service.started, service.stopping)
                    for service in self._running
                ),
                *(DevProcess(service.name) for service in self._services if service.name not in serving),
            ],
        )
        if session != self._recorded:
            dev_session.save(self._cluster, session)
            self._recorded = session

    def _shut_down(self) -> None:
        self._terminal.stop_listening()
        for process in filter(None, [self._check, *self._standby.values()]):
            process.kill()
        for process in self._running:
            process.stop()
        self._log("stopping; running tasks finish first. Press Ctrl-C again to kill them: they are requeued")
        if self._is_deployed and self._announced:
            self._announce(self._deployed_tasks)
        self._note_tasks()
        pending = self._replaced
        while pending or self._running:
            if signal.SIGINT in self._signals[1:]:
                self._kill_all()
            pending = self._restore(pending)
            self._poll()
            time.sleep(_POLL_INTERVAL)
        dev_session.remove(self._cluster)
        deploy, down = self._cluster.command("up"), self._cluster.command("cluster down")
        if self._replaced:
            self._log(f"the deployed release is running again, without your edits; `{deploy}` deploys them")
        elif self._served:
            self._log(f"the servers keep running without workers; `{down}` stops them")

    def _kill_all(self) -> None:
        for process in self._running:
            process.kill()
        for program in self._replaced:
            Supervisor(self._cluster).kill_if_stopping(program)

    def _restore(self, pending: set[str]) -> set[str]:
        """Start the supervisord programs in ``pending``, which `clusterkit dev` had stopped.

        Return the programs that are not running yet. A program cannot start while its old process is still
        finishing a task, so call this method repeatedly until it returns an empty set.
        """
        supervisor = Supervisor(self._cluster)
        states = supervisor.states()
        pending = pending & states.keys()
        for program in pending:
            if states[program] in _NOT_RUNNING:
                supervisor.start(program)
            elif states[program] == "BACKOFF":
                raise DeployError(
                    f"the deployed service {program} exited during start-up",
                    next_step=f"find the error with {self._cluster.command('logs', '--service', program)}",
                )
        return {program for program in pending if states[program] != "RUNNING"}

    def _print_logs(self, *, after_debugger: bool = False) -> None:
        shortened = functools.partial(output.shortened, after_debugger=after_debugger)
        self._show([(name, list(shortened(tail.lines()))) for name, tail in self._tails.items()])

    def _log(self, *lines: str) -> None:
        self._show([("dev", list(lines)), *((name, []) for name in self._tails)])  # aligned with the logs

    def _show(self, logs: list[tuple[str, list[str]]]) -> None:
        with contextlib.suppress(OSError):  # after SIGHUP the terminal is gone
            self._printer.show(logs)
