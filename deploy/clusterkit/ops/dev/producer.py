"""`clusterkit run`: start a command on this machine with the variables of a producer's export."""

import contextlib
import fcntl
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import NoReturn
lazy from collections.abc import Callable

from clusterkit.ops.common import durable
from clusterkit.ops.config import cluster_files, plain_celery
from clusterkit.ops.dev.source import Source
from clusterkit.ops.operations.access import producers
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.release.environment import with_files
lazy from clusterkit.ops.inventory.model import Cluster


def run(cluster: Cluster, name: str, command: list[str], report: Callable[[str], None]) -> NoReturn:
    """Replace this process with ``command``, as the producer ``name`` (default: `web`, or else `client`).

    Raises:
        ClusterkitError: the cluster is on hosts or stopped, or a secret or the command is missing.
    """
    if cluster.on_hosts:
        raise BadInputError(
            f"clusterkit run needs a local cluster, but {cluster.name!r} is on hosts",
            next_step=f"to run the command in the deployed release: {cluster.command('exec')} -- COMMAND;"
            " to connect a program on another machine, see docs/howto/producers.md",
        )
    name = name or ("web" if any(producer.name == "web" for producer in cluster.producers) else "client")
    exported = _export(cluster, name)
    own = app_environment.load(cluster).services[app_environment.COMMON]
    variables = {**with_files(own), **os.environ, **exported}
    if overridden := [
        key for key in own if key not in {*exported, "PATH"} and os.environ.get(key, own[key]) != own[key]
    ]:
        report(f"warning   your shell overrides the inventory's {', '.join(overridden)}")
    paths, source = [exported["PYTHONPATH"], os.environ.get("PYTHONPATH")], cluster.root
    with contextlib.suppress(BadInputError):  # a wheel or a git URL has no working copy
        working_copy = Source.of(cluster)
        paths.insert(0, str(working_copy.import_root))
        source = working_copy.folder
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    prefix = _python_environment(cluster, source)
    variables["PATH"] = os.pathsep.join([str(prefix / "bin"), *os.get_exec_path()])
    packages = "" if os.sep in command[0] else f", with the packages in {prefix}"  # a path ignores PATH
    report(f"producer  {name} of cluster {cluster.name}{packages}")
    # With its full path, a program of the release keeps the release from being pruned.
    program = shutil.which(command[0], path=variables["PATH"]) or command[0]
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, which the command would inherit
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(program, [program, *command[1:]], variables)  # noqa: S606 - no shell, so no second quoting
    except OSError as error:
        failure = ClusterkitError(
            f"cannot run {command[0]}: {error.strerror}",
            next_step="check the command's name and permissions, or activate the environment that has it",
        )
        failure.exit_code = 127 if isinstance(error, FileNotFoundError) else 126  # as in a shell, and `exec`
        raise failure from None


def _export(cluster: Cluster, name: str) -> dict[str, str]:
    """Log in as the producer ``name``, update its export in the state directory, and return its variables."""
    producer, path = producers.find(cluster, name), cluster_files.path_of(cluster, name)
    try:
        client.connect(path=path)
    except ClusterkitError as error:
        error.next_step = f"start the cluster, with the producer {name}: {cluster.command('up')}"
        raise
    file, folder = ClusterFile.load(path), cluster.state_dir / "exports" / name
    durable.make_directory(folder, 0o700)
    with (folder / "lock").open("a") as lock:  # several commands may start at once, or still be running
        fcntl.flock(lock, fcntl.LOCK_EX)
        for key, text in producers.connection_texts(file).items():
            durable.write(folder / key, text.encode())
        plain_celery.write_code(folder)
    variables = plain_celery.variables(producer, file, str(folder), cluster.environment)
    # For an app with its own loader. These precede CELERY_BROKER_URL, which it may overwrite from its `.env`.
    variables |= dict.fromkeys(("CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL"), file.broker_url)
    return {**variables, CONFIG_VARIABLE: str(path)}


def _python_environment(cluster: Cluster, source: Path) -> Path:
    """Return the first that has Celery: the active environment, `.venv` in ``source``, or the release's."""
    active = os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")
    for prefix in (*([Path(active)] if active else []), source / ".venv"):
        # Outside the project, this command's environment has Celery even if it lacks the app's packages.
        is_tool = prefix == Path(sys.prefix) and not prefix.is_relative_to(cluster.root)
        if not is_tool and any(prefix.glob("lib/python*/site-packages/celery")):
            return prefix
    release = cluster.home / "releases" / "current" / "venv"
    if not release.exists():
        raise BadInputError(
            f"no Python environment with Celery is active, and cluster {cluster.name!r} has no release",
            next_step="activate your app's virtual environment",
        )
    return release.resolve()
