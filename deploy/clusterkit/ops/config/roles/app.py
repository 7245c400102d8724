"""What the services that run the user's app have in common: worker nodes and the scheduler."""

from dataclasses import dataclass
from typing import Final
lazy from collections.abc import Mapping

from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.roles.shapes import File, Service, fingerprint
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.contract.node_file import OMITTED_VARIABLE, UNNAMED_RELEASE, NodeFile
from clusterkit.runtime.core.config import app_setup
from clusterkit.runtime.masking import masker
from clusterkit.runtime.release import environment
from clusterkit.runtime.release.checks import review
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: Starts a worker node or the scheduler. Celery's options follow.
RUN: Final = "clusterkit-worker run"
#: A shorter value of an `env_file` that only looks like a secret, as in `KEY_PREFIX=shop`, is not masked.
_SHORTEST_GUESS: Final = 12


def node_file(
    cluster: Cluster, name: str, options: str, variables: Mapping[str, str], requires: dict[str, str]
) -> NodeFile:
    """Return what an external worker node and an external scheduler have in common. See `NodeFile`."""
    declared = app_environment.declared(cluster)
    own = declared.get(f"worker-{name}", declared[app_environment.COMMON])
    plain = {key: value for key, value in own.items() if isinstance(value, str)}
    kit = {
        "CLUSTERKIT_APP": cluster.celery_app,
        "CLUSTERKIT_RELEASE": UNNAMED_RELEASE,
        "CLUSTERKIT_SERVICE": name,
        "PYTHONUNBUFFERED": "1",
        app_setup.VARIABLE: cluster.app_setup,
        OMITTED_VARIABLE: " ".join(cluster.omitted.get("", ())),
    }
    if cluster.accepted_findings:
        kit[review.ACCEPTED_VARIABLE] = " ".join(cluster.accepted_findings)
    return NodeFile(
        name, options.split(), {**kit, **variables, **plain}, sorted(own.keys() - plain), requires
    )


@dataclass(frozen=True)
class App:
    """The user's app on a cluster: the id of its release, its variables and the cluster's passwords."""

    cluster: Cluster
    secrets: Secrets
    environment: AppEnvironment
    release: str

    @property
    def programs(self) -> str:
        """The directory with the release's programs on a host."""
        return f"{self.cluster.home}/releases/{self.release}/venv/bin"

    def cluster_file(self, account: str) -> File:
        """Return the cluster file of ``account`` (`worker` or `scheduler`), in the directory of that name."""
        content = cluster_files.text(self.cluster, self.secrets, account)
        return {"path": f"{self.cluster.home}/{account}/cluster.json", "content": content}

    def service(self, name: str, command: str, file: File, variables: Mapping[str, str]) -> Service:
        """Return a service that runs ``command``, a program of the release, with the cluster file ``file``.

        The service gets ``variables``, and the app's variables for the service ``name``.
        """
        service: Service = {
            "name": name,
            "command": f"{self.programs}/{command}",
            "working_directory": f"{file['path'].rpartition('/')[0]}/state",
            "environment": {
                "CLUSTERKIT_APP": self.cluster.celery_app,
                "CLUSTERKIT_RELEASE": self.release,
                CONFIG_VARIABLE: file["path"],
                app_setup.UMASK_VARIABLE: self.cluster.umask,
                **variables,
            },
            # On a shared host, the service stops before the servers do.
            "after": ["rabbitmq", "valkey"],
            "own_journal": True,
            "fingerprint": fingerprint(file["content"]),
            "reads": [file["path"]],
        }
        if self.cluster.systemd:  # the service's user has no home, where many programs keep their caches
            service["environment"]["HOME"] = service["working_directory"]
        if packed := environment.packed(self.environment.of(name)):
            service["command"] = f"{self.programs}/python -I -m {environment.COMMAND} {service['command']}"
            service["secret_environment"] = {environment.VARIABLE: packed}
        if masked := self._masked_variables(name):
            service["environment"][masker.VARIABLE] = " ".join(masked)
        return service

    def _masked_variables(self, service: str) -> list[str]:
        """Return the variables whose values ``service`` masks, in the form of `masker.VARIABLE`."""
        variables = self.environment.of(service)
        declared = app_environment.declared(self.cluster)
        own = declared.get(service, declared[app_environment.COMMON])
        return [
            name if environment.text_of(variables[name]) == variables[name] else f"@{name}"
            for name in sorted(app_environment.secret_names(self.cluster, variables))
            if isinstance(own.get(name), app_environment.Origin) or len(variables[name]) >= _SHORTEST_GUESS
        ]
