"""One run of `clusterkit dev`: run the app's services from source, in place of the deployed services."""

import contextlib
import json
import signal
import string
import tempfile
import time
from dataclasses import replace
from datetime import datetime
from typing import IO, Final
lazy from pathlib import Path

lazy from rich.console import Console

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.config import addresses, app_report, urls
from clusterkit.ops.dev import source as sources
from clusterkit.ops.dev.deployed import Service, Supervisor
from clusterkit.ops.dev.processes import Process, Tail
from clusterkit.ops.dev.source import Source
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import up
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.release import commands
from clusterkit.ops.remote import session
from clusterkit.ops.remote.logs import Printer
from clusterkit.ops.state import dev_session
from clusterkit.ops.state.dev_session import DevProcess, DevSession
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import releases
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Manifest

#: Seconds from a restart until standby processes are launched. Earlier, they would compete for the CPU.
_STANDBY_DELAY: Final = 3.0
#: Seconds between two polls during shutdown.
_POLL_INTERVAL: Final = 0.1
#: Maximum number of changed files listed in a message.
_MAX_LISTED: Final = 3
#: The first slot, which has no suffix, is left to the deployed nodes.
_SLOTS: Final = tuple(f".{letter}" for letter in string.ascii_lowercase[1:])
_NOT_RUNNING: Final = {"STOPPED", "EXITED", "FATAL"}
#: Name of the process that imports the app before each restart.
_CHECK: Final = "import"
#: Touched after a build for `dev`. A build with an unchanged result adds no entry to the release history.
_BUILT: Final = "dev-built"


def run(cluster: Cluster, folder: str, console: Console, progress: Console, *, allow_missing: bool) -> None:
    """Deploy ``cluster``, then run its app from ``folder`` (default: `app_source`) until interrupted.

    Logs go to ``console`` and deployment progress to ``progress``. ``allow_missing`` accepts an app version
    that removes tasks. The cluster stays locked against other deployments until this function returns.

    Raises:
        BadInputError: the cluster does not run on this machine, or the app is not in the source folder.
        ClusterkitError: the deployment failed, or the deployed services could not be restarted at the end.
    """
    if cluster.service_backend != "supervisor":
        raise BadInputError(
            f"clusterkit dev needs a local cluster, but {cluster.name!r} has"
            f" service_backend: {cluster.service_backend}",
            next_step="clusterkit dev --cluster local",
        )
    commands.require_app(cluster)
    source = Source.of(cluster, folder)
    with cluster_lock(cluster):
        if allow_missing or needs_release(cluster, source):
            up.up(cluster, progress, up.Options(allow_missing=allow_missing))
            (cluster.state_dir / _BUILT).touch()
        else:
            up.redeploy(cluster, progress, code_only=True)
        cluster = loader.load(cluster.directory, cluster.root) if cluster.derivation else cluster
        _Session(addresses.resolved(cluster), source, console).run()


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

    def __init__(self, cluster: Cluster, source: Source, console: Console) -> None:
        self._cluster, self._source = cluster, source
        self._printer = Printer(console)
        self._keys = Credentials.load(cluster)
        self._deployed_tasks = self._tasks = releases.tasks_of_clients(cluster)
        self._supervisor = Supervisor(cluster)
        self._services = self._supervisor.services(source.import_root, source.folder)
        self._check_service = replace(
            self._services[0],
            program=_CHECK,
            arguments=("check", cluster.celery_app, str(source.folder)),
            log=cluster.home / "log" / "dev-import.log",
            stop_timeout=0,
        )
        self._tails = {service.name: Tail(service.log) for service in (self._check_service, *self._services)}
        self._manifest: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `run`
        self._check: Process | None = None
        self._running: list[Process] = []
        self._standby: dict[str, Process] = {}
        self._standby_at = 0.0
        self._recorded: DevSession | None = None
        self._signals: list[int] = []

    def run(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda received, _: self._signals.append(received))
        watcher = sources.changes(self._source.folder, self._cluster.directory)
        with self._manifest, contextlib.closing(watcher):
            next(watcher)
            try:
                for service in self._services:
                    self._supervisor.stop(service.program)
                self._log(f"watching {self._source.folder}; Ctrl-C restores the deployed release")
                self._log("; ".join(f"{name}: {url}" for name, url in urls.pages(self._cluster).items()))
                self._restart()
                self._launch_standby()
                for changed in watcher:
                    if self._signals:
                        break
                    if changed:
                        self._on_change(changed)
                    self._poll()
                    self._advance()
            finally:
                self._shut_down()

    def _on_change(self, changed: set[Path]) -> None:
        inventory = {path for path in changed if path.is_relative_to(self._cluster.directory)}
        if code := changed - inventory:
            sources.remove_bytecode(code)
            self._restart()
            names = sorted(str(path.relative_to(self._source.folder)) for path in code)
            more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
            self._log(f"{', '.join(names[:_MAX_LISTED])}{more} changed: restarting")
        if inventory:
            self._log("the inventory changed: to apply it, press Ctrl-C and run this command again")
        if changed & self._source.dependency_files():
            self._log(
                "dependencies may have changed: to deploy them, press Ctrl-C and run this command again"
            )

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
                self._launch_standby()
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

    def _start(self, manifest: Manifest) -> None:
        manifest["memory"] = 0  # this manifest lacks the app's own limit, which `up` has judged
        if errors := (report := app_report.of(self._cluster, {"": manifest})).errors:
            self._log(*report.describe(errors).splitlines())
            self._log("tasks wait in their queues until the next save")
            return
        self._announce(manifest["tasks"])
        taken = {*self._supervisor.states(), *(process.name for process in self._running)}
        for service in self._services:
            free = [slot for slot in _SLOTS if service.name + slot not in taken]
            if not free:
                self._log(f"{service.name} not started: too many old processes run tasks; save again later")
                continue
            process = self._take(service)
            process.start(free[0] if service.is_worker else "")
            self._running.append(process)
        self._record()
        self._log(f"started {', '.join(service.name for service in self._running if not service.stopping)}")

    def _announce(self, tasks: dict[str, str | None]) -> None:
        if tasks != self._tasks:
            self._keys.write_cluster_files(self._cluster, tasks)
            session.note_tasks(self._cluster)
            self._tasks = tasks

    def _launch(self, service: Service) -> Process:
        return Process(service, self._manifest if service is self._check_service else None)

    def _launch_standby(self) -> None:
        for service in (self._check_service, *self._services):
            if service.name not in self._standby:
                self._standby[service.name] = self._launch(service)

    def _take(self, service: Service) -> Process:
        process = self._standby.pop(service.name, None)
        return process if process and process.poll() is None else self._launch(service)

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
            [service.program for service in self._services],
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
        for process in filter(None, [self._check, *self._standby.values()]):
            process.kill()
        for process in self._running:
            process.stop()
        self._log("stopping; running tasks finish first. Press Ctrl-C again to kill them: they are requeued")
        self._announce(self._deployed_tasks)
        pending = {service.program for service in self._services}
        while pending or self._running:
            if signal.SIGINT in self._signals[1:]:
                self._kill_all()
            pending = self._restore(pending)
            self._poll()
            time.sleep(_POLL_INTERVAL)
        dev_session.remove(self._cluster)
        deploy = self._cluster.command("up")
        self._log(f"the deployed release is running again, without your edits; `{deploy}` deploys them")

    def _kill_all(self) -> None:
        for process in self._running:
            process.kill()
        for service in self._services:
            self._supervisor.kill_if_stopping(service.program)

    def _restore(self, pending: set[str]) -> set[str]:
        """Start the supervisord programs in ``pending``, which `clusterkit dev` had stopped.

        Return the programs that are not running yet. A program cannot start while its old process is still
        finishing a task, so call this method repeatedly until it returns an empty set.
        """
        states = self._supervisor.states()
        for program in pending:
            if states[program] in _NOT_RUNNING:
                self._supervisor.start(program)
            elif states[program] == "BACKOFF":
                raise DeployError(
                    f"the deployed service {program} exited during start-up",
                    next_step=f"find the error with {self._cluster.command('logs', '--service', program)}",
                )
        return {program for program in pending if states[program] != "RUNNING"}

    def _print_logs(self) -> None:
        self._show([(name, tail.lines()) for name, tail in self._tails.items()])

    def _log(self, *lines: str) -> None:
        self._show([("dev", list(lines)), *((name, []) for name in self._tails)])  # aligned with the logs

    def _show(self, logs: list[tuple[str, list[str]]]) -> None:
        with contextlib.suppress(OSError):  # after SIGHUP the terminal is gone
            self._printer.show(logs)
