"""Data of the role `proxy`: nginx, which adds TLS and security headers to Flower and Prometheus."""

import shlex
from typing import Any, Final

from clusterkit.ops.config.roles.shapes import (
    Directory,
    File,
    Service,
    certificates,
    files_in,
    render,
    service_set,
)
from clusterkit.ops.config.servers import Servers
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.flower_certificate import OwnCertificate
lazy from clusterkit.ops.state.credentials.pki import Pki
lazy from clusterkit.ops.state.credentials.secrets import Secrets

USER: Final = "clusterkit-proxy"
_NGINX: Final = "/usr/sbin/nginx -e stderr"
#: nginx's buffer directories. All five must be set, or nginx uses its compiled-in paths.
_TEMPORARY: Final = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def entries(
    cluster: Cluster, secrets: Secrets, pki: Pki | None, own: OwnCertificate | None = None
) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. A cluster without TLS has no proxy."""
    monitors = cluster.group("monitors")
    return {host: _entry(cluster, secrets, pki, host, own) for host in monitors} if pki else {}


def configuration(cluster: Cluster, host: str, vhost: str, own_names: tuple[str, ...] = ()) -> str:
    """Return the content of nginx.conf on ``host``. ``own_names`` are those of the team's certificate."""
    return render(
        "proxy",
        "nginx.conf.j2",
        directory=f"{cluster.home}/proxy",
        temporary=_TEMPORARY,
        listen=_listen(cluster, host),
        host=host,
        own_names=own_names,
        ports=cluster.ports,
        prometheus=cluster.prometheus,
        brokers=[cluster.listen_address(name) for name in cluster.group("brokers")],
        vhost=vhost,
        broker_name=cluster.internal_name("brokers"),
    )


def _listen(cluster: Cluster, host: str) -> str:
    address = cluster.listen_address(host)
    return f"[{address}]:{cluster.ports.flower}" if ":" in address else f"{address}:{cluster.ports.flower}"


def _entry(
    cluster: Cluster, secrets: Secrets, pki: Pki, host: str, own: OwnCertificate | None
) -> dict[str, Any]:
    directory = f"{cluster.home}/proxy"
    command, pid = f"{_NGINX} -c {directory}/nginx.conf", f"pid {directory}/run/nginx.pid;"
    names = ("", "/run", "/tmp", "/tls", *(f"/tmp/{name}" for name in _TEMPORARY))  # noqa: S108 - not /tmp
    directories: list[Directory] = [{"path": directory + name} for name in names]
    # A reload is enough for these files.
    files: list[File] = [
        *files_in(f"{directory}/tls", certificates(pki, host) | ({"own.pem": own.pem} if own else {})),
        {
            "path": f"{directory}/nginx.conf",
            "content": configuration(
                cluster, host, Servers(cluster, secrets).vhost, own.names if own else ()
            ),
            # As root, to bind the port. Without the pid file, which nginx creates even for a check.
            "validate": f"{_NGINX} -t -c %s -g 'user {USER}; pid /dev/null;'",
        },
    ]
    service: Service = {
        "name": "proxy",
        "command": f"{command} -g 'daemon off; {pid}'",
        "working_directory": directory,
        "capabilities": ["CAP_NET_BIND_SERVICE"],
        "stop_signal": "QUIT",  # requests in progress finish
        "stop_timeout": 15,
        "priority": 600,
        "reads": [f"{directory}/nginx.conf"],
    }
    # nginx reads no `users`, but a host may have that list of passwords from an earlier deployment.
    unused = ["users"] if own else ["users", "tls/own.pem"]
    return {
        "service_set": service_set(
            cluster, "proxy", [service], user=USER, directories=directories, files=files
        ),
        "reload": f"{command} -s reload -g '{pid}'",
        "unused": shlex.join(f"{directory}/{name}" for name in unused),
        "url": f"https://{_listen(cluster, host)}/healthcheck",
        "ca": f"{directory}/tls/ca.pem",
    }
