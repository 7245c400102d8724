"""Report how an app would behave on a cluster, by starting it on this machine. No host is contacted."""

import os
import re
import shutil
import sys
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Callable
lazy from pathlib import Path

lazy from rich.console import Console

from clusterkit.ops.build import obstacles, release, wheelhouse
from clusterkit.ops.build.declared.services import Project
from clusterkit.ops.common.errors import PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import app_report, app_settings
from clusterkit.ops.config.roles import release as release_role
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.operations.deploy import prepare, trial
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.core.config.app_setup import APP_FOLDER, PROJECT_FOLDER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.runtime.contract.manifest import Manifest
lazy from clusterkit.runtime.release.checks.report import Report

_IMPORT: Final = "Import"


@dataclass(frozen=True)
class Checked:
    """The compatibility report for ``release``, which was built from the app's source.

    ``tasks`` is the number of the app's own tasks, and ``queues`` are those that the cluster would have.
    ``started`` has the roles that came up, and ``untried`` describes what was not started.
    """

    cluster: str
    release: str
    tasks: int
    queues: tuple[str, ...]
    report: Report
    started: tuple[str, ...] = ()
    untried: tuple[str, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {key: value for key, value in vars(self).items() if key != "report"} | {
            "findings": self.report.to_json()
        }


def check(cluster: Cluster, console: Console, *, static: bool = False) -> Checked:
    """Build, import and start the app, and return its compatibility report. Only caches are written.

    The app is not started with ``static``, or if a finding would already stop a deployment.

    Raises:
        BadInputError: no host of the cluster runs the app.
        PreflightError: the app's secrets cannot be read, or the throwaway servers do not start.
        ReleaseError: the app cannot be built or imported on this machine.
    """
    if cluster.servers_only:
        raise BadInputError(
            f"cluster {cluster.name!r} does not know the app's code, because all of its nodes are external",
            next_step="run clusterkit-worker check in the app's image: docs/howto/external-workers.md",
        )
    prepare.refuse_high_ports(cluster)
    environment: AppEnvironment | PreflightError
    try:
        environment = app_environment.load(cluster)
    except PreflightError as error:  # the build needs no secrets, and may find further problems
        environment = error
    cluster.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    phases = [prepare.BUILD, _IMPORT, *(() if static else (trial.SERVERS, trial.START))]
    with Progress(f"cluster {cluster.name}: check", phases, console) as progress:
        progress.start(prepare.BUILD)
        try:
            progress.notify(*obstacles.of(cluster, app_report.dotenv_only(cluster)))
            built = build_here(cluster, progress.doing)
        except ReleaseError:
            progress.notify(*([str(environment)] if isinstance(environment, PreflightError) else ()))
            raise
        if isinstance(environment, PreflightError):
            raise environment
        progress.start(_IMPORT)
        try:
            cluster, manifest = app_settings.imported(
                cluster, lambda tried: import_here(tried, environment, built), lambda _: None
            )
        except ReleaseError:
            progress.notify(*built.notes)  # a file that was left out may be the cause
            raise
        manifest["build_notes"] = list(built.notes)
        manifest.update(left_in_compose(cluster, environment))
        releases = _here(cluster).state_dir / "releases"
        if static or app_report.of(cluster, {"": manifest}, Record.load(cluster)).errors:
            outcome = trial.Trial(untried=["starting the worker nodes, the scheduler and the producers"])
        else:
            app = App(cluster, secrets.generate(cluster.own_users), environment, built.id)
            (archive,) = built.archives.values()
            outcome = trial.run(app, releases, manifest["tasks"], wheelhouse.added(archive), progress)
    manifest["start_failures"] = outcome.failures
    manifest["written"] = written_into(releases / built.id)
    if manifest["written"]:  # the next check must start without these files
        shutil.rmtree(releases / built.id)
    return Checked(
        cluster.name,
        built.id,
        len(manifest["options"]),
        tuple(cluster.queues),
        app_report.of(cluster, {"": manifest}, Record.load(cluster)),
        tuple(outcome.started),
        tuple(outcome.untried),
    )


def left_in_compose(cluster: Cluster, environment: AppEnvironment) -> Manifest:
    """Return the hosts and volumes that the workers have only in the app's Compose project."""
    project = Project(cluster.root)
    return {
        "compose_hosts": [
            use for variables in environment.services.values() for use in project.host_uses(variables)
        ],
        "shared_volumes": list(project.shared_volumes()),
    }


def written_into(installed: Path) -> list[str]:
    """Return the files and empty folders in the release ``installed`` that are newer than the release."""
    finished = (installed / "wheels.index").stat().st_mtime_ns  # the installer writes this file last
    written = []
    for folder, folders, files in os.walk(installed / "venv"):
        paths = [f"{folder}/{name}" for name in files] if files or folders else [f"{folder}/"]
        written += [
            path for path in paths if "/__pycache__/" not in path and os.lstat(path).st_mtime_ns > finished
        ]
    return sorted(
        re.sub(rf".*/site-packages/(({APP_FOLDER}|{PROJECT_FOLDER})/)?", "", path) for path in written
    )


def _here(cluster: Cluster) -> Cluster:
    """Return a local stand-in for ``cluster``, whose state directory is inside the cluster's."""
    return cluster.model_copy(update={"name": f"{cluster.name}/check", "service_backend": "supervisor"})


def build_here(cluster: Cluster, report: Callable[[str], None]) -> release.Release:
    """Build the app for this machine. A local cluster's next deployment reuses the build."""
    # An archive for this machine must not count as a host's.
    owner = cluster if cluster.service_backend == "supervisor" else _here(cluster)
    return release.build(owner, {release.own_target()}, report)


def import_here(cluster: Cluster, environment: AppEnvironment, built: release.Release) -> Manifest:
    """Install ``built`` on this machine and import its app, as a host would. Return the app's manifest.

    Raises:
        ReleaseError: the app cannot be imported.
        DeployError: the release cannot be installed.
    """
    here, host = _here(cluster), min(cluster.hosts.keys() - set(cluster.skipped))
    app = App(cluster, secrets.generate(cluster.own_users), environment, built.id)
    entry = release_role.entries(app, {host: built.archives[release.own_target()]}, {})[host]
    entry["bytecode_cache"] = str(cluster.root / release_role.BYTECODE_CACHE)
    releases = here.state_dir / "releases"
    # A host imports a release only once, but the user may have edited a settings file outside of it.
    (releases / built.id / "import.sha256").unlink(missing_ok=True)
    variables = session.base_variables(here) | {
        "ansible_connection": "local",
        "ansible_become": False,
        "ansible_python_interpreter": sys.executable,
        "cluster_bundle": "",
        "cluster_roles": {
            "packages": {},
            "release": {host: entry | {"directory": str(releases), "keep": 1, "user": ""}},
        },
        "cluster_app_environments": environment.to_ansible(),  # only to redact secrets from errors
    }
    return playbook.run(here, "install", playbook.limited(variables, {"release": [host]})).manifest()
