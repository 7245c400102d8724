"""Start, stop and inspect the Compose project."""

import datetime as dt
import functools
import json
import os
import subprocess
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final  # noqa: TID251
lazy from collections.abc import Callable

import httpx
lazy from rich.console import Console

from clusterkit.ops.build import images, release
from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.compose import folder, plan
from clusterkit.ops.compose import images as compose_images
from clusterkit.ops.config import app_report, app_settings, cluster_files, sizes, topology
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import checks, store_size
from clusterkit.ops.health.models import Hosts, ServiceStatus
from clusterkit.ops.operations.release import compatibility, rollout
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.remote import definitions, session
from clusterkit.ops.remote.hooks import ReleaseHooks
from clusterkit.ops.remote.log_files import entries_of
from clusterkit.ops.remote.outcomes import Failure, Outcome, Task
from clusterkit.ops.state.credentials import app_environment, variable_changes
from clusterkit.ops.state.credentials import secrets as secret_store
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import logins, releases
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import NoClusterError
lazy from clusterkit.ops.build.images import ComposeRelease
lazy from clusterkit.ops.compose.plan import Project
lazy from clusterkit.ops.health.status import Status
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.secrets import Secrets

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.health.probes import Probes

_BUILD, _IMAGES, _SERVERS, _WORKERS = "App release", "Images", "Servers", "Workers"
#: Timeout in seconds for started containers to become healthy. On two cores they take 10 to 30 s.
_HEALTHY_DEADLINE: Final = 180
#: Timeout in seconds for importing the broker definitions.
_DEFINITIONS_DEADLINE: Final = 60
#: Timeout in seconds for a new broker to get a replica of each queue. RabbitMQ checks once a minute.
_MEMBERS_DEADLINE: Final = 120
#: Number of output lines to show after a failure.
_TAIL: Final = 20


@dataclass(frozen=True)
class Up:
    """The result of starting a Compose project. ``changes`` is the number of containers started."""

    changes: int
    seconds: float
    release: str
    probes: Probes


def up(
    project: Project, debian: ComposeRelease | None, console: Console, *, allow_missing: bool = False
) -> Up:
    """Build missing images, start or replace containers as needed, then run a health check.

    ``debian`` is the Debian release of the images. By default, existing volumes determine the release.
    ``allow_missing`` accepts an app version that can break waiting calls (`compatibility`).

    Raises:
        PreflightError: Docker or Compose is unavailable, or the existing volumes were created with more
            brokers or with another Debian release.
        ReleaseError: A deployment hook failed, or the app cannot be built or imported, lacks tasks, or uses
            unknown queues. Problems with the app are detected before any container is changed.
        DeployError: A container failed to start. The message includes its log.
        ClusterUnhealthyError: A worker node failed the health check.
    """
    cluster = project.cluster
    environment = app_environment.load(cluster)
    phases = [_BUILD, _IMAGES, _SERVERS, _WORKERS, checks.PROBE]
    with cluster_lock(cluster), Progress(f"{project.name}: up", phases, console) as progress:
        progress.start(_BUILD)
        images.ensure_engine(cluster.root / ".cluster" / "dockerd.log", progress.doing)
        compose = _Compose(project, compose_images.compose_command(cluster.root, progress.doing), progress)
        _refuse_running_export(project)
        compose.check_no_broker_is_dropped()
        debian = compose.release(debian)
        secrets = secret_store.without_removed(cluster)
        built = release.build(cluster, {compose_images.target(debian)}, progress.doing)
        progress.notify(*built.remarks)
        progress.start(_IMAGES)
        sources = compose_images.sources(cluster, built, debian)
        tags = compose_images.ensure(sources, progress.doing)
        cluster, manifest = app_settings.imported(
            cluster,
            lambda tried: compose_images.manifest(tried, tags["worker"], environment),
            progress.notify,
        )
        project = replace(project, cluster=cluster)
        record = releases.Record.load(cluster)
        report = app_report.of(cluster, {"": manifest}, record)
        app_report.enforce(cluster, report, progress.notify)
        old, new = compatibility.running(record), Interface(manifest["tasks"], manifest["signatures"])
        progress.notify(*compatibility.check(cluster, old, new, accept=allow_missing))
        changes = variable_changes.compare(cluster, environment, secrets)
        progress.notify(*changes.remarks())
        memory = dict.fromkeys(cluster.hosts, compose_images.memory())
        progress.notify(*store_size.check(cluster, memory))
        planned = plan.services(project, secrets, environment, debian, memory)
        files = folder.contents(project, planned, sources, tags)
        hooks = ReleaseHooks(
            cluster,
            record,
            "up",
            built.id,
            environment,
            cluster_files.cluster_file(plan.from_inside(cluster), secrets, "worker").to_json(),
            progress,
            functools.partial(compose_images.run_hook, f"{project.name}_default", tags["worker"]),
        )
        with hooks.around():
            for name in folder.write_own(project, files, debian):
                progress.notify(f"{project.folder / name} was edited, and has been replaced")
            snapshot.save_app_settings(cluster)  # with the next files, the cluster counts as deployed
            cluster_files.write_here(cluster, secrets, manifest["tasks"])
            progress.start(_SERVERS)
            compose.up_servers(planned, tags)
            _configure_servers(cluster, secrets, memory)
            session.note_tasks(cluster)
            progress.notify(*checks.priority_notes(cluster, manifest))
            progress.start(_WORKERS)
            compose.up()
            changes.save()
            secret_store.forget(cluster)
            progress.notify(*logins.record(cluster))
            record.deployed(built.id, "up", cluster.app_source, manifest["tasks"])
            record.update_tasks(manifest["tasks"], manifest["signatures"], report.marks())
            probes = _verify(_with_replicas(project), environment, progress, compose.command_line("logs"))
            compose.remove_orphans()
        return Up(progress.changes, progress.seconds, built.id, probes)


def _verify(cluster: Cluster, environment: AppEnvironment, progress: Progress, logs: str) -> Probes:
    """Check the worker nodes and the scheduler. ``logs`` is the command that shows their logs."""
    advice = f"{cluster.command('status')}; {logs}"
    probes = checks.verify(cluster, progress, lambda _: advice)
    checks.verify_scheduler(cluster, progress, advice)
    _, warnings = rollout.node_status(cluster, environment)
    progress.notify(*warnings)
    return probes


def _configure_servers(cluster: Cluster, secrets: Secrets, memory: dict[str, int]) -> None:
    """Apply `result_memory` and the definitions, which the servers read only at start."""
    if cluster.own_store:
        with session.store(cluster) as store:
            store.config_set("maxmemory", f"{sizes.result_memory(cluster, memory)}mb")
    store_size.require_fit(cluster)
    _apply_definitions(cluster, secrets)
    _wait_for_members(cluster)


def down(cluster: Cluster, console: Console, *, volumes: bool) -> None:
    """Remove the project's containers. With ``volumes``, also delete messages, results and the schedule.

    Raises:
        NoClusterError: The project has never been started.
    """
    _require_started(cluster)
    project = plan.Project(cluster)
    _refuse_running_export(project)
    with cluster_lock(cluster), Progress(f"{project.name}: down", ["Stop"], console) as progress:
        progress.start("Stop")
        compose = _Compose(project, compose_images.compose_command(cluster.root, progress.doing), progress)
        compose.run("down", "--remove-orphans", *(["--volumes"] if volumes else []))


def status_of(cluster: Cluster, *, deadline: float, report: Callable[[str], None]) -> Status:
    """Return the cluster's status. If the broker or result store is down, report container states only.

    ``deadline`` and ``report`` are those of `checks.status_of`.

    Raises:
        NoClusterError: The project has never been started.
    """
    project = current(cluster)
    return checks.status_of(
        project.cluster,
        lambda: Hosts(services(project)),
        deadline=deadline,
        report=report,
        read_logs=read_logs,
    )


def current(cluster: Cluster) -> Project:
    """Return the Compose project as it was last started: with its variants, brokers and replicas.

    Raises:
        NoClusterError: The project has never been started.
    """
    _require_started(cluster)
    own = plan.Project(cluster)
    if _export_containers(own) or not own.environment_file.exists():
        project = plan.project(cluster, [])
    else:
        brokers = len(_with_data(own).intersection(cluster.group("brokers")))
        project = plan.project(cluster, plan.variants_in(own.environment_file), brokers or 1)
    return replace(project, cluster=_with_replicas(project))


def _with_replicas(project: Project) -> Cluster:
    """Return the project's cluster, in which each worker node has a host for each of its containers."""
    statuses = services(project)
    nodes = []
    for node in project.cluster.worker_nodes:
        hosts = tuple(service.host for service in statuses if service.name == f"worker-{node.name}")
        nodes.append(node.model_copy(update={"hosts": hosts}))
    return project.cluster.model_copy(update={"worker_nodes": tuple(nodes)})


def _require_started(cluster: Cluster) -> None:
    if not (plan.Project(cluster).environment_file.exists() or cluster.operator_file.exists()):
        raise NoClusterError(
            f"the Compose project of cluster {cluster.name!r} has never been started from this checkout",
            next_step="clusterkit compose up",
        )


def _refuse_running_export(project: Project) -> None:
    for container in _export_containers(project):
        labels = container["Config"]["Labels"]
        raise PreflightError(
            f"an export of cluster {project.cluster.name!r} has containers in the Compose project"
            f" {labels[_PROJECT_LABEL]!r}",
            next_step=f"use `docker compose up` or `down` in {labels[f'{_PROJECT_LABEL}.working_dir']}",
        )


def services(project: Project) -> tuple[ServiceStatus, ...]:
    """Return the status of each container. A service without a container has the state `missing`."""
    containers = sorted(_containers(project), key=_replica)
    statuses = []
    for name in project.services:
        host = _host(project, name)
        own = [container for container in containers if container["Config"]["Labels"][_SERVICE_LABEL] == name]
        for container in own:
            replica = _replica(container) if name.startswith("worker-") else ""
            statuses.append(_service(name, host + replica, container))
        if not own:
            statuses.append(ServiceStatus(host, name, "missing", 0, 0))
    return tuple(statuses)


def read_logs(
    cluster: Cluster, service: str, lines: int, cursors: dict[str, dict[str, str]], task_id: str
) -> Outcome:
    """Read the containers' logs, like the playbook `logs`. Each container counts as a host.

    Raises:
        NoClusterError: The project has never been started.
    """
    _require_started(cluster)
    results: dict[str, dict[str, Any]] = {}
    failures = []
    for container in _containers(plan.Project(cluster)):
        name = container["Config"]["Labels"][_SERVICE_LABEL]
        host = name + _replica(container)
        results[host] = {"services": [name], "logs": []}
        if service not in {"", name}:
            continue
        cursor = cursors.get(host, {}).get(host, "")
        limits = [*(() if task_id else (f"--tail={lines}",)), *((f"--since={cursor}",) if cursor else ())]
        command = ["docker", "logs", "--timestamps", *limits, container["Id"]]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if done.returncode:
            failures.append(Failure("docker logs", host, {"msg": done.stderr.strip()}))
            continue
        # The timestamps have a fixed width, so they sort as text. `--since` includes its own.
        stamped = (line.partition(" ")[::2] for out in (done.stdout, done.stderr) for line in out.split("\n"))
        new = sorted((item for item in stamped if item[0] > cursor), key=itemgetter(0))
        texts = [text for _, text in new]
        log: dict[str, Any] = entries_of(task_id, texts, lines) if task_id else {"lines": texts}
        results[host]["logs"].append({"service": host, "cursor": new[-1][0] if new else cursor, **log})
    return Outcome({Task.READ_LOGS: results}, failures)


_SERVICE_LABEL: Final = "com.docker.compose.service"
_PROJECT_LABEL: Final = "com.docker.compose.project"


def _containers(project: Project) -> list[dict[str, Any]]:
    """Return `docker inspect` of the containers of `compose up`, or else of those of an export."""
    return _with_label(f"{_PROJECT_LABEL}={project.name}") or _export_containers(project)


def _export_containers(project: Project) -> list[dict[str, Any]]:
    return [
        container
        for container in _with_label("clusterkit.service")
        if f"{plan.PROJECT_VARIABLE}={project.name}" in container["Config"]["Env"]
        and container["Config"]["Labels"][_PROJECT_LABEL] != project.name
    ]


def _with_label(label: str) -> list[dict[str, Any]]:
    filters = (f"--filter=label={label}", "--filter=label=com.docker.compose.oneoff=False")
    ids = images.docker("ps", "--all", "--quiet", *filters).split()
    containers: list[dict[str, Any]] = json.loads(images.docker("inspect", *ids)) if ids else []
    return containers


def _with_data(project: Project) -> set[str]:
    label = f"label={_PROJECT_LABEL}={project.name}"
    volumes = images.docker("volume", "ls", "--quiet", "--filter", label).split()
    return {volume.removeprefix(f"{project.name}_") for volume in volumes}


def _replica(container: dict[str, Any]) -> str:
    """Return the suffix of a container's host name, as compose/images/start does: "", "-2", "-3", ..."""
    number = container["Config"]["Labels"].get("com.docker.compose.container-number", "1")
    return "" if number == "1" else f"-{number}"


def _host(project: Project, service: str) -> str:
    return service if service in project.cluster.hosts else project.cluster.group("workers")[0]


def _service(name: str, host: str, container: dict[str, Any]) -> ServiceStatus:
    state = container["State"]
    health = state.get("Health", {}).get("Status", "healthy")
    shown = state["Status"] if state["Status"] != "running" or health == "healthy" else health
    uptime = dt.timedelta()
    if state["Running"]:
        # Docker reports nanoseconds, which datetime cannot represent.
        started = dt.datetime.fromisoformat(f"{state['StartedAt'][:19]}+00:00")
        uptime = dt.datetime.now(tz=dt.UTC) - started
    return ServiceStatus(host, name, shown, state["Pid"], max(int(uptime.total_seconds()), 0))


class _Compose:
    """Runs Docker Compose commands for one project."""

    def __init__(self, project: Project, command: list[str], progress: Progress) -> None:
        self._project = project
        self._command = command
        self._progress = progress

    def check_no_broker_is_dropped(self) -> None:
        """Raise PreflightError if a broker has a data volume but is no longer among the Compose services.

        The quorum queues need the replicas in that volume.
        """
        left_out = sorted(
            name
            for name in _with_data(self._project)
            if name.startswith("broker") and name not in self._project.services
        )
        if left_out:
            raise PreflightError(
                f"cannot start with fewer brokers than before: the volumes of {' and '.join(left_out)}"
                " hold queue replicas that the cluster needs",
                next_step="run clusterkit compose up --brokers 3 to keep the data. To use fewer brokers,"
                " first delete all data with clusterkit compose down --volumes",
            )

    def release(self, requested: ComposeRelease | None) -> ComposeRelease:
        """Return the Debian release for the images. A project that has data keeps its current release.

        Raises:
            PreflightError: The project has data and ``requested`` is another Debian release, whose RabbitMQ
                and Valkey versions may be unable to read the data (see docs/howto/brokers.md).
        """
        project = self._project
        has = folder.debian_of(project.folder)
        if not has:  # if `.cluster` was deleted, the containers still record their image
            tags = (container["Config"]["Image"] for container in _containers(project))
            has = compose_images.release_in(" ".join(tags))
        if not has or not _with_data(project):
            return requested or images.COMPOSE_RELEASES[0]
        if requested not in {None, has}:
            raise PreflightError(
                f"cannot switch the containers to Debian {requested}: the stored RabbitMQ and result store"
                f" data is from Debian {has}, and the server versions in {requested} may not read it",
                next_step=f"run clusterkit compose up --debian {has} to keep the data. To switch,"
                " first delete all data with clusterkit compose down --volumes",
            )
        return has

    def up_servers(self, planned: list[plan.Service], tags: dict[str, str]) -> None:
        """Start or replace the brokers and the result store."""
        cluster = self._project.cluster
        if len(cluster.group("brokers")) > 1:
            self._up_brokers()
        wanted = {
            service.name: {f"{key}={value}" for key, value in service.environment.items()}
            for service in planned
        }
        outdated = {*cluster.group("brokers"), *cluster.group("results")}
        # This saves a call of Compose after most edits. The call for all services finds other changes.
        for container in _containers(self._project):
            config = container["Config"]
            name = config["Labels"][_SERVICE_LABEL]
            is_current = (
                name in outdated and config["Image"] in tags.values() and wanted[name] <= set(config["Env"])
            )
            if is_current and _service(name, name, container).state == "running":
                outdated.remove(name)
        if outdated:
            self.up(*sorted(outdated))

    def _up_brokers(self) -> None:
        """Start the brokers in an order that prevents any broker from forming a separate cluster.

        Running brokers are replaced one at a time, if needed. Stopped brokers start together, because each
        waits for the broker that stopped last. New brokers start last, when there is a cluster to join.
        """
        names = self._project.cluster.group("brokers")
        with_data = _with_data(self._project)
        running = [
            service.name for service in services(self._project) if service.pid and service.name in names
        ]
        stopped = [name for name in names if name in with_data and name not in running]
        new = [name for name in names if name not in with_data]
        for together in (*([name] for name in running), stopped, new):
            if together:
                self.up(*together)

    def up(self, *names: str) -> None:
        before = self._starts()
        self._progress.doing("starting containers" if not before else "comparing containers")
        self.run("up", "--detach", "--wait", f"--wait-timeout={_HEALTHY_DEADLINE}", *names)
        for name, start in self._starts().items():
            if before.get(name) != start:
                self._progress.done(f"{name}: started", changed=True)

    def remove_orphans(self) -> None:
        """Remove the containers of services that are no longer defined. Call this after `up`."""
        if self._starts().keys() - set(self._project.services):
            self.run("up", "--detach", "--no-recreate", "--remove-orphans")

    def run(self, *arguments: str) -> None:
        """Run a Compose command. On failure, raise DeployError with the logs of unhealthy services."""
        done = self._call(*arguments)
        if done.returncode:
            logs = self._call("logs", "--no-color", f"--tail={_TAIL}")
            lines = [*done.stderr.strip().splitlines()[-_TAIL:], *self._unhealthy_logs(logs.stdout)]
            output = "\n".join(f"  {line}" for line in lines)
            raise DeployError(
                f"docker compose {arguments[0]} failed:\n{output}", next_step=self._next_step(done.stderr)
            )

    def _next_step(self, output: str) -> str:
        if "address already in use" in output or "port is already allocated" in output:
            return f"a port is in use: change port_base at {self._project.cluster.ports_place}"
        return f"check the logs, then run the command again: {self.command_line('logs')}"

    def command_line(self, verb: str) -> str:
        return f"{' '.join(self._command)} --env-file {self._project.environment_file} {verb}"

    def _call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        # Without files, Compose finds everything by its labels, even the volumes of removed services.
        files = [f"--env-file={self._project.environment_file}"] if arguments[0] == "up" else []
        return subprocess.run(
            [*self._command, "--ansi=never", f"--project-name={self._project.name}", *files, *arguments],
            env={name: value for name, value in os.environ.items() if name != plan.FILES_VARIABLE},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def _starts(self) -> dict[str, tuple[str, str]]:
        return {
            container["Config"]["Labels"][_SERVICE_LABEL]: (container["Id"], container["State"]["StartedAt"])
            for container in _containers(self._project)
        }

    def _unhealthy_logs(self, logs: str) -> list[str]:
        unhealthy = tuple(service.name for service in services(self._project) if service.state != "running")
        return [line for line in logs.splitlines() if line.startswith(unhealthy)]


def _apply_definitions(cluster: Cluster, secrets: Secrets) -> None:
    """Import users, queues and policies into RabbitMQ, which loads them by itself only at boot.

    Then delete the obsolete bindings, which an import keeps.

    Raises:
        DeployError: The broker rejected the definitions or did not respond.
    """
    api = Servers(cluster, secrets).api("operator")
    url = f"{api.origins[0]}/api"
    options: dict[str, Any] = {
        "auth": (api.user, api.password),
        "timeout": _DEFINITIONS_DEADLINE,
        "trust_env": False,
    }
    problems: list[str] = []
    logs = cluster.log_command("rabbitmq", cluster.group("brokers")[0])

    def applied() -> bool:
        try:
            overview = httpx.get(f"{url}/overview", **options).raise_for_status().json()
            wanted = fitted(topology.definitions(cluster, secrets), overview["rabbitmq_version"])
            response = httpx.post(f"{url}/definitions", json=wanted, **options)
        except httpx.HTTPError as error:
            problems.append(str(error))
            return False
        if response.is_error:
            raise DeployError(
                "RabbitMQ refused to import the cluster's users, queues and policies:"
                f" HTTP {response.status_code} {response.text}",
                next_step="if the reply names a queue or user, correct it in the inventory; otherwise read"
                f" the broker's log with `{logs}`",
            )
        return True

    if not images.until(applied, _DEFINITIONS_DEADLINE, pause=0.5):
        raise DeployError(
            f"RabbitMQ's HTTP API at {url} is not responding: {problems[-1]}",
            next_step=f"find the cause in the broker's log with `{logs}`, then try again",
        )
    broker = session.administrator(cluster)
    broker.timeout = _DEFINITIONS_DEADLINE
    for binding in definitions.obsolete_bindings(broker.declared(), topology.declared(cluster, broker.vhost)):
        broker.request("DELETE", definitions.binding_path(binding))


def _wait_for_members(cluster: Cluster) -> None:
    """Wait until every quorum queue has a replica on every broker; raise DeployError on timeout."""
    wanted = len(cluster.group("brokers"))

    def lacking() -> list[str]:
        queues = session.monitor(cluster).queues().values()
        return [queue.name for queue in queues if queue.type == "quorum" and len(queue.members) < wanted]

    if wanted > 1 and not images.until(lambda: not lacking(), _MEMBERS_DEADLINE, pause=1):
        raise DeployError(
            f"after {_MEMBERS_DEADLINE} s, these queues are still not replicated to all {wanted} brokers:"
            f" {', '.join(lacking())}",
            next_step=f"check with `{cluster.command('status')}` that all brokers are up,"
            " then run the command again",
        )
