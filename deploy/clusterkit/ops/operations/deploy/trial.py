"""Start the roles of an app against throwaway servers. `runtime.release.trial` keeps tasks from running."""

import contextlib
import re
import shlex
import time
from dataclasses import dataclass, field, replace
from typing import Final, cast
lazy from collections.abc import Iterator
lazy from pathlib import Path

lazy from celery import Celery

from clusterkit.ops.config import cluster_files, plain_celery
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.health import problems
from clusterkit.ops.inventory.model.workers import QueueSettings
from clusterkit.ops.operations.access import producers
from clusterkit.ops.operations.deploy import throwaway
from clusterkit.ops.operations.deploy.throwaway import HOST
from clusterkit.ops.remote import log_files, session
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.release import environment, trial
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.config.roles.app import App
lazy from clusterkit.ops.config.roles.shapes import Service
lazy from clusterkit.ops.inventory.model import Cluster, Producer
lazy from clusterkit.runtime.contract.replies import Stats

SERVERS: Final = "Throwaway servers"
START: Final = "Start"
#: Lines to show of a traceback, and of what follows it.
_LINES: Final = 9
#: Frames that would hide the app's own, the release's path, empty lines, carets and routine log entries.
_NOISE: Final = re.compile(
    r'(?m)^  File "(<frozen |.*/libraries/clusterkit/'
    r"|.*/(site-packages|libraries)/(amqp|celery|click|kombu|redis|vine)/)"
    r".*\n(    .*\n)*"
    r'|(?<=File ").*/site-packages/|^[ ^~]*\n|^\[.*: INFO/.*\n'
)


@dataclass
class Trial:
    """The roles that have ``started``, the end of the output of each that has not, and what was left out."""

    started: list[str] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)
    untried: list[str] = field(default_factory=list)


def run(
    app: App, releases: Path, tasks: dict[str, str | None], added: list[str], progress: Progress
) -> Trial:
    """Start the roles one after another. The app's release must be installed in the folder ``releases``.

    ``app`` must not have its cluster's real passwords. ``tasks`` maps task names to queues. Producers run
    without the packages ``added``, which only clusterkit requires.

    Raises:
        PreflightError: the servers cannot be installed or started.
    """
    source = app.cluster
    outcome = Trial(untried=["hooks"] if source.hooks.steps() else [])
    progress.start(SERVERS)
    with throwaway.copy_of(source) as cluster:
        (cluster.home / "releases").symlink_to(releases)
        app = replace(app, cluster=cluster)
        # Only the servers and the operator know these queues.
        probe_queues = {_probe_queue(node.name): QueueSettings() for node in cluster.worker_nodes}
        served = cluster.model_copy(update={"queues": cluster.queues | probe_queues})
        served.state_dir.mkdir(parents=True)
        cluster_files.write_here(served, app.secrets, {})
        with throwaway.serving(served, app.secrets, progress.doing), session.operator_app(served) as operator:
            if not source.own_store:  # all roles would share the login of `result_url`
                for user in app.secrets.results:
                    operator.backend.client.execute_command("ACL", "SETUSER", user, "~*", "&*", "+@all")
            progress.start(START)
            for service in _services(app, tasks, added, outcome):
                progress.doing(service["name"])
                if source.service_backend != "supervisor":  # its workers do not run as this user
                    service["environment"]["C_FORCE_ROOT"] = "1"
                if failure := _start(app, service, operator, outcome):
                    outcome.failures[service["name"]] = failure
                else:
                    outcome.started.append(service["name"])
    return outcome


def _probe_queue(node: str) -> str:
    return f"clusterkit-check-{node}"


def _services(app: App, tasks: dict[str, str | None], added: list[str], outcome: Trial) -> Iterator[Service]:
    """Write the roles' files, and yield their services."""
    cluster = app.cluster
    throwaway.write_files(worker.entries(app, {HOST: 1})[HOST]["service_set"])
    for node in cluster.worker_nodes:
        if node.external or node.devices:
            outcome.untried.append(f"worker-{node.name} ({'external' if node.external else 'needs devices'})")
            continue
        options = f"--pool {worker.celery_pool(node)} --concurrency 1 --include {trial.__name__}.worker"
        service = worker.service(app, node, HOST, options, slot="")
        service["environment"][trial.QUEUE_VARIABLE] = _probe_queue(node.name)
        yield service
    if cluster.external_scheduler:
        outcome.untried.append("scheduler (external)")
    else:
        throwaway.write_files(services := scheduler.entries(app)[HOST]["service_set"])
        (service,) = services["services"]
        service["command"] += f" --scheduler {trial.__name__}.scheduler:load"
        service["environment"][trial.HOOKS_VARIABLE] = "1" if cluster.hooks.before_release else ""
        yield service
    names = [producer.name for producer in cluster.producers] or ["client"]
    yield from (_producer(app, producers.find(cluster, name), tasks, added) for name in names)


def _producer(app: App, producer: Producer, tasks: dict[str, str | None], added: list[str]) -> Service:
    """Export ``producer``, and return a service that runs the app with the exported variables."""
    cluster, name = app.cluster, f"producer-{producer.name}"
    folder = cluster.home / name
    folder.mkdir()
    file = cluster_files.cluster_file(cluster, app.secrets, producer.user, tasks)
    producers.write_texts(folder, producers.connection_texts(file))
    plain_celery.write_code(folder)
    own = app.environment.of(name)
    exported = plain_celery.variables(producer, file, str(folder), cluster.environment)
    if "PYTHONPATH" in own:
        exported["PYTHONPATH"] += f":{own['PYTHONPATH']}"
    python = f"{app.programs}/python"
    command = [python, "-I", "-m", environment.COMMAND, python, "-m", f"{trial.__name__}.producer"]
    return {
        "name": name,
        "command": shlex.join([*command, cluster.celery_app, PROBE, *producer.queues]),
        "working_directory": str(folder),
        "environment": {
            environment.VARIABLE: environment.packed({**own, **exported}),
            trial.ADDED_VARIABLE: " ".join(added),
        },
    }


def _start(app: App, service: Service, operator: Celery, outcome: Trial) -> str:
    """Run ``service`` until it has answered a probe or called `trial.finish`. Return the failure, or ""."""
    cluster, variables = app.cluster, service["environment"]
    done = cluster.home / f"{service['name']}.done"
    variables |= {trial.DONE_VARIABLE: str(done), "PYTHONUNBUFFERED": "1"}
    queue = variables.get(trial.QUEUE_VARIABLE)
    probe = operator.send_task(PROBE, queue=queue, ignore_result=False) if queue else None
    timeout = cluster.canary.start_timeout
    deadline, problem = time.monotonic() + timeout, ""
    with contextlib.closing(throwaway.Process(cluster, service)) as process:
        while not problem:
            time.sleep(throwaway.POLL_INTERVAL)
            if (status := process.child.poll()) is not None:
                if done.exists():
                    outcome.untried += done.read_text(encoding="utf-8").splitlines()
                    return ""
                problem = f"exited with status {status}"
            elif probe and probe.ready():
                errors = _start_errors(cluster, operator, service)
                if errors:
                    receiver, traceback = next(iter(errors.items()))
                    advice = f"fix it, or {problems.ignore_start_error(receiver)}"
                    return f"a signal receiver failed; {advice}\n{_end(masked(traceback, _secrets(app)))}"
                if errors is not None and probe.successful():
                    return ""
                problem = "does not answer control commands" if errors is None else "failed its probe"
            elif time.monotonic() > deadline:
                problem = f"not ready after {timeout:g} s (`canary.start_timeout`)"
    if probe:
        probe.forget()  # or it would unsubscribe after the store has stopped
    return f"{problem}\n{_end(masked(process.output(), _secrets(app)))}".rstrip()


def _start_errors(cluster: Cluster, operator: Celery, service: Service) -> dict[str, str] | None:
    """Return start-up receiver -> its traceback, without the ignored ones. None means no answer."""
    node, timeout = f"{service['name'].removeprefix('worker-')}@{HOST}", cluster.canary.start_timeout
    replies = cast(
        "dict[str, Stats]", operator.control.inspect([node], timeout=timeout, limit=1).stats() or {}
    )
    if node not in replies:
        return None
    return {
        receiver: traceback
        for receiver, (_, traceback) in replies[node].get("clusterkit_start_errors", {}).items()
        if not problems.is_start_error_ignored(cluster, receiver)
    }


def _secrets(app: App) -> dict[str, str]:
    return app_environment.secret_values(app.cluster, app.environment.services.values())


def _end(output: str) -> str:
    """Return the end of the last traceback in ``output``, and the last lines after it."""
    lines = _NOISE.sub("", output).splitlines()
    start, end = log_files.last_traceback(lines) or (0, 0)
    return "\n".join([*lines[start:end][-_LINES:], *lines[end:][-_LINES:]])
