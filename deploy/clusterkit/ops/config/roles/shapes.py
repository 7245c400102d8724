"""The arguments of the Ansible modules `services` and `file_set`, and helpers that build them.

The options are described in `clusterkit_service_options.py` and `clusterkit_files.py`, in
`ansible/plugins/module_utils`.
"""

import functools
import hashlib
import re
import shlex
import sys
from pathlib import Path
from typing import Any, Final, Required, TypedDict
lazy from collections.abc import Mapping, Sequence

lazy import jinja2

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import PreflightError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.pki import Pki

#: Precedes the operator's lines at the end of a server's configuration file.
_HEADING: Final = "# From the inventory."


class Directory(TypedDict, total=False):
    """A directory on a host. The default mode is 0700, and the default owner is the service set's user."""

    path: Required[str]
    mode: str
    owner: str
    keep: bool


class File(TypedDict, total=False):
    """A file on a host. The default mode is 0600, and the default owner is the service set's user."""

    path: Required[str]
    content: Required[str]
    mode: str
    owner: str
    validate: str


class Service(TypedDict, total=False):
    """A process that systemd, supervisord or Compose runs."""

    name: Required[str]
    command: Required[str]
    environment: dict[str, str]
    secret_environment: dict[str, str]
    working_directory: str
    user: str
    stop_signal: str
    stop_timeout: int
    watchdog: int
    start_seconds: int
    priority: int
    fingerprint: str
    reads: list[str]
    after: list[str]
    writable: list[str]
    capabilities: list[str]
    devices: list[str]
    own_journal: bool
    cpu_quota: str
    cpu_affinity: str
    memory_max: str
    unit_settings: list[str]
    handover: bool


class ServiceSet(TypedDict):
    """The arguments of the module `services`, except the switches of one run, such as `wait`."""

    backend: str
    home: str
    log_directory: str
    supervisor_bin: str
    set: str
    user: str
    services: list[Service]
    directories: list[Directory]
    files: list[File]


def service_set(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    name: str,
    services: Sequence[Service],
    *,
    user: str = "",
    directories: Sequence[Directory] = (),
    files: Sequence[File] = (),
) -> ServiceSet:
    """Return the service set ``name``. Applying it removes the set's services that are not listed."""
    return {
        "backend": cluster.service_backend,
        "home": str(cluster.home),
        "log_directory": str(cluster.home / "log"),
        # Empty for systemd, so that the entry is the same on every control machine.
        "supervisor_bin": str(Path(sys.executable).parent) if cluster.service_backend == "supervisor" else "",
        "set": name,
        "user": user,
        "services": list(services),
        "directories": list(directories),
        "files": list(files),
    }


def with_settings(text: str, lines: Sequence[str]) -> str:
    """Return the configuration file ``text``, followed by the operator's ``lines`` if there are any."""
    return "\n".join([text, _HEADING, *lines, ""]) if lines else text


def trial(cluster: Cluster, server: str, file: str, user: str, lines: Sequence[str]) -> dict[str, Any]:
    """Return the arguments of the module `server_trial` that both servers have in common."""
    return {
        "server": server,
        "file": f"{cluster.home}/{server}/{file}",
        "heading": _HEADING,
        "lines": list(lines),
        "user": user if cluster.systemd else "",
    }


def files_in(directory: str, contents: Mapping[str, str]) -> list[File]:
    """Return a file with the default mode and owner for each relative path in ``contents``."""
    return [{"path": f"{directory}/{name}", "content": content} for name, content in contents.items()]


def certificates(pki: Pki, host: str) -> dict[str, str]:
    """Return the CA, certificate and key of ``host``, by file name."""
    return {"ca.pem": pki.ca, "cert.pem": pki.hosts[host].certificate, "key.pem": pki.hosts[host].key}


def listen_address(cluster: Cluster, host: str) -> str:
    """Return the IP address on which the servers of ``host`` listen. A container's address is not known."""
    return "0.0.0.0" if cluster.service_backend == "compose" else cluster.listen_address(host)  # noqa: S104


def check_secret(name: str, value: str) -> None:
    """Raise PreflightError unless the secret ``name`` is safe to write unescaped to a configuration file."""
    if not re.fullmatch(r"[A-Za-z0-9]{20,}", value):
        raise PreflightError(
            f"the cluster's secret {name} must be at least 20 letters and digits",
            next_step="correct it in the cluster's vault",
        )


def fingerprint(*texts: str) -> str:
    """Return the SHA-256 digest of ``texts``, for a service that must restart when one of them changes."""
    return hashlib.sha256("".join(texts).encode()).hexdigest()


def render(role: str, template: str, /, **variables: Any) -> str:
    """Render ``template`` of the Ansible ``role``, with Jinja's own filters and `quote`."""
    return _templates(role).get_template(template).render(variables)


def static_file(role: str, name: str) -> str:
    """Return the content of the file ``name`` in the `files` directory of the Ansible ``role``."""
    return (resources.KIT / "ansible" / "roles" / role / "files" / name).read_text(encoding="utf-8")


@functools.cache
def _templates(role: str) -> jinja2.Environment:
    environment = jinja2.Environment(  # noqa: S701 - configuration files, not HTML
        loader=jinja2.FileSystemLoader(resources.KIT / "ansible" / "roles" / role / "templates"),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,  # as in Ansible
        keep_trailing_newline=True,
    )
    environment.filters["quote"] = lambda value: shlex.quote(str(value))
    return environment
