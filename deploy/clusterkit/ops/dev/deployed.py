"""Read and control the app's services in the supervisord of a single-machine cluster."""

import contextlib
import os
import shlex
import signal
import xmlrpc.client
from configparser import RawConfigParser
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Mapping

from supervisor.datatypes import dict_of_key_value_pairs
from supervisor.xmlrpc import Faults, SupervisorTransport

from clusterkit.ops.build import plain_folder
from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.dev.launcher import SLOT
from clusterkit.ops.state.dev_session import APP_SERVICES
from clusterkit.runtime.core.config.app_setup import SOURCE_VARIABLE
from clusterkit.runtime.release import environment as app_environment
from clusterkit.runtime.release import launch
lazy from clusterkit.ops.inventory.model import Cluster

#: Faults that mean that a program is already in the requested state.
_ALREADY: Final = {Faults.NOT_RUNNING, Faults.ALREADY_STARTED}


@dataclass(frozen=True)
class Service:
    """The command and environment with which `clusterkit dev` runs a service from the app's source folder.

    ``program`` is the service's name in supervisord, such as worker-cpu. ``arguments`` is the command line
    for `launcher.py`. ``stop_timeout`` is in seconds.
    """

    program: str
    python: Path
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    directory: Path
    log: Path
    stop_timeout: float

    @property
    def name(self) -> str:
        """The service's name without its instance suffix: `worker-cpu` for `worker-cpu.b`."""
        return self.program.partition(".")[0]

    @property
    def is_worker(self) -> bool:
        """Whether the service is a worker node."""
        return self.program.startswith("worker-")


def service(program: str, options: Mapping[str, str], inherited: Mapping[str, str], root: Path) -> Service:
    """Build the `Service` for a supervisor ``program``, with the directory ``root`` first on Python's path.

    ``options`` is the program's section of the supervisord configuration, and ``inherited`` is the
    environment of supervisord.
    """
    options = {name: value.replace("%%", "%") for name, value in options.items()}
    variables = {**inherited, **dict_of_key_value_pairs(options["environment"])}
    variables |= app_environment.with_files(
        app_environment.unpacked(variables.pop(app_environment.VARIABLE, ""))
    )
    # The app's module may be beside src/, whose packages would then come from the release.
    has_sources = (root / "src").is_dir() and plain_folder.is_package(root)
    sources = [str(root), str(root / "src") if has_sources else ""]
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [*sources, variables.get("PYTHONPATH")]))
    variables["CLUSTERKIT_RELEASE"] = "dev"
    # The first is the command without the check of the service's files (clusterkit_programs.py).
    words = shlex.split(options.get("clusterkit_command", options["command"]))
    if app_environment.COMMAND in words:
        words = words[words.index(app_environment.COMMAND) + 1 :]
    # Not through `clusterkit-worker run`, whose new interpreter would discard the preloaded modules.
    celery = ["celery", *launch.APP, "worker" if program.startswith("worker-") else "beat"]
    arguments = [*celery, *words[2:]]
    if "--hostname" in arguments:
        index = arguments.index("--hostname") + 1
        node, _, host = arguments[index].partition("@")
        variables["CLUSTERKIT_SERVICE"] = node.partition(".")[0] + SLOT
        arguments[index] = f"{variables['CLUSTERKIT_SERVICE']}@{host}"
    return Service(
        program,
        Path(words[0]).with_name("python"),
        tuple(arguments),
        variables,
        Path(options["directory"]),
        Path(options["stdout_logfile"]),
        float(options["stopwaitsecs"]),
    )


class Supervisor:
    """A client for the cluster's supervisord. Methods raise `DeployError` if a request fails."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._files = RawConfigParser()
        place = cluster.home / "supervisor"
        self._files.read([place / "supervisord.conf", *sorted(place.glob("sets/*.conf"))], encoding="utf-8")

    def services(self, root: Path, folder: Path) -> list[Service]:
        """Return the services that run the app in ``folder``, with ``root`` first on Python's path."""
        pairs = os.fsdecode(Path(f"/proc/{self._call('getPID')}/environ").read_bytes()).split("\0")
        inherited = dict(pair.split("=", 1) for pair in pairs if "=" in pair)
        inherited[SOURCE_VARIABLE] = str(folder)
        return [
            service(name, options, inherited, root)
            for section, options in self._files.items()
            if (name := section.removeprefix("program:")).startswith(APP_SERVICES)
            and options.get("clusterkit_slot") != "retired"
        ]

    def states(self) -> dict[str, str]:
        """Return the state of each program, such as RUNNING or STOPPING, by name."""
        return {process["name"]: process["statename"] for process in self._call("getAllProcessInfo")}

    def stop(self, program: str) -> None:
        """Send ``program`` its stop signal, without waiting for it to exit."""
        self._call("stopProcess", program, False)  # noqa: FBT003 - XML-RPC has no keywords

    def kill_if_stopping(self, program: str) -> None:
        """Kill ``program`` and its pool processes if the program is in a warm shutdown."""
        info = self._call("getProcessInfo", program)
        if info["statename"] == "STOPPING" and info["pid"]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(info["pid"], signal.SIGKILL)

    def start(self, program: str) -> None:
        """Start ``program``, without waiting until the program is running."""
        self._call("startProcess", program, False)  # noqa: FBT003 - as above

    def _call(self, method: str, *arguments: object) -> Any:
        transport = SupervisorTransport(
            serverurl=self._files["supervisorctl"]["serverurl"].replace("%%", "%")
        )
        try:
            with xmlrpc.client.ServerProxy("http://localhost", transport=transport) as server:
                return getattr(server.supervisor, method)(*arguments)
        except (OSError, xmlrpc.client.Error) as error:
            if isinstance(error, xmlrpc.client.Fault) and error.faultCode in _ALREADY:
                return None
            raise DeployError(
                f"cannot control the services of cluster {self._cluster.name!r}: the supervisord call"
                f" {method} failed: {error}",
                next_step=f"start supervisord and the services with {self._cluster.command('up')}",
            ) from error
