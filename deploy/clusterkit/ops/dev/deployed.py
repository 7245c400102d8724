"""Stop and start the deployed services in the supervisord of a single-machine cluster."""

import contextlib
import os
import signal
import xmlrpc.client
from configparser import RawConfigParser
from typing import Any, Final

from supervisor.xmlrpc import Faults, SupervisorTransport

from clusterkit.ops.common.errors import DeployError
lazy from clusterkit.ops.inventory.model import Cluster

#: Faults that mean that a program is already in the requested state.
_ALREADY: Final = {Faults.NOT_RUNNING, Faults.ALREADY_STARTED}


class Supervisor:
    """A client for the cluster's supervisord. Methods raise `DeployError` if a request fails."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def states(self) -> dict[str, str]:
        """Return the state of each program, such as STOPPING, by name. It is empty without a supervisord."""
        return {process["name"]: process["statename"] for process in self._call("getAllProcessInfo") or ()}

    def running(self) -> set[str]:
        """Return the programs that run, or that supervisord is starting."""
        return {name for name, state in self.states().items() if state in {"STARTING", "RUNNING", "BACKOFF"}}

    def stop(self, program: str) -> None:
        """Send ``program`` its stop signal, without waiting for it to exit."""
        self._call("stopProcess", program, False)  # noqa: FBT003 - XML-RPC has no keywords

    def kill_if_stopping(self, program: str) -> None:
        """Kill ``program`` and its pool processes if the program is in a warm shutdown."""
        info = self._call("getProcessInfo", program)
        if info and info["statename"] == "STOPPING" and info["pid"]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(info["pid"], signal.SIGKILL)

    def start(self, program: str) -> None:
        """Start ``program``, without waiting until the program is running."""
        self._call("startProcess", program, False)  # noqa: FBT003 - as above

    def _call(self, method: str, *arguments: object) -> Any:
        settings = RawConfigParser()
        if not settings.read(self._cluster.home / "supervisor" / "supervisord.conf", encoding="utf-8"):
            return None
        transport = SupervisorTransport(serverurl=settings["supervisorctl"]["serverurl"].replace("%%", "%"))
        try:
            with xmlrpc.client.ServerProxy("http://localhost", transport=transport) as server:
                return getattr(server.supervisor, method)(*arguments)
        except FileNotFoundError, ConnectionRefusedError:  # supervisord is down
            return None
        except (OSError, xmlrpc.client.Error) as error:
            if isinstance(error, xmlrpc.client.Fault) and error.faultCode in _ALREADY:
                return None
            raise DeployError(
                f"cannot control the services of cluster {self._cluster.name!r}: the supervisord call"
                f" {method} failed: {error}",
                next_step=f"start supervisord and the services with {self._cluster.command('up')}",
            ) from error
