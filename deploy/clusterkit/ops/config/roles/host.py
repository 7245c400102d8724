"""Data of the role `host`: the cluster's home, /etc/hosts, the firewall rules and needrestart's settings."""

from typing import Any, Final

from clusterkit.ops.config import network
lazy from clusterkit.ops.config.roles.shapes import Directory, File
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.pki import Pki

_NEEDRESTART: Final = """\
# Written by the role `host`. needrestart lists these units, but must not restart them: it checks no quorum.
$nrconf{override_rc}{qr(^clusterkit-)} = 0;
"""


def entries(
    cluster: Cluster, pki: Pki | None, operators: list[str], authorities: dict[str, str]
) -> dict[str, dict[str, Any]]:
    """Return the arguments of the module `host_network` by host. A cluster without TLS has none.

    ``operators`` are the addresses and networks of the control machines that the firewall admits.
    ``authorities`` has the CAs of the existing servers by file name.
    """
    if pki is None:
        return {}
    directories: list[Directory] = [{"path": str(cluster.home), "mode": "0755"}]
    files: list[File] = [
        # Keeps a second cluster off the host.
        {"path": f"{cluster.home}/cluster", "content": f"{cluster.name}\n", "mode": "0644"},
        {"path": f"{cluster.home}/ca.pem", "content": pki.ca, "mode": "0644"},
    ]
    # Also where needrestart is missing, because it may be installed later.
    directories.append({"path": "/etc/needrestart", "mode": "0755", "keep": True})
    directories.append({"path": "/etc/needrestart/conf.d", "mode": "0755", "keep": True})
    files.append({"path": "/etc/needrestart/conf.d/clusterkit.conf", "content": _NEEDRESTART, "mode": "0644"})
    for name, text in authorities.items():
        files.append({"path": f"{cluster.home}/{name}", "content": text, "mode": "0644"})
    names, openings = network.names(cluster), network.firewall(cluster)
    return {
        host: {
            "cluster": cluster.name,
            "directories": directories,
            "files": files,
            "names": names[host],
            "openings": openings[host],
            "operators": operators,
        }
        for host in cluster.hosts
    }
