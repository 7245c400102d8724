"""Data of the role `valkey`: each result store host's files and services, and the arguments of its module.

The role elects the first master among the hosts, so it runs on all of them or on none.

The watchdog fences a server and allows its promotion as the user `replication`, which therefore may run
`REPLICAOF` and `CONFIG SET`: an ACL cannot allow only one setting. That password is only on store hosts,
beside Sentinel's, which can already replace a server's data. No start runs `valkey-check-aof --fix`, because
it would also cut a file off at damage in its middle.
"""

import hashlib
import json
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Mapping, Sequence

from clusterkit.ops.config import result_acl, sizes
from clusterkit.ops.config.roles import shapes
from clusterkit.ops.inventory.model import Cluster, server_settings
from clusterkit.ops.state.records import servers
from clusterkit.runtime.contract.cluster_file import replicas_for_majority
lazy from clusterkit.ops.config.roles.shapes import Directory, File, Service, ServiceSet
lazy from clusterkit.ops.state.credentials.pki import Pki
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: The name under which the Sentinels monitor the master.
_MASTER_NAME: Final = "results"
_USER: Final = "clusterkit-results"
#: The watchdog, and the modules that it imports besides `trim_aof.py`.
WATCHDOG_FILES: Final = ("watchdog.py", "fence.py", "aof_checksums.py", "store_election.py", "resp.py")
#: Seconds for which the replicas wait for a lost master, whose host may only be slow to boot.
_MASTER_WAIT: Final = 60

_render = partial(shapes.render, "valkey")


def entries(
    cluster: Cluster, secrets: Secrets, pki: Pki | None, memory: Mapping[str, int] | None = None
) -> dict[str, dict[str, Any]]:
    """Return the role's data by result store host. ``memory`` has the MiB of each inspected host.

    `first_files` has, for the address of each possible master, the files that a new server starts with.

    Raises:
        PreflightError: a password was edited, and is too short or has other than letters and digits.
    """
    for user, password in secrets.results.items():
        shapes.check_secret(f"results.{user}", password)
    hosts = {host: shapes.listen_address(cluster, host) for host in cluster.group("results")}
    addresses = list(hosts.values())
    return {
        host: {
            "service_set": _service_set(
                cluster, secrets, address, shapes.certificates(pki, host) if pki else {}, memory or {}
            ),
            "replicated": cluster.sentinel,
            "trial": {
                **shapes.trial(cluster, "valkey", "settings.conf", _USER, _own_settings(cluster)),
                "programs": list(programs(cluster)),
            },
            "first_files": {
                master: _first_files(cluster, addresses, address, master)
                for master in (addresses if cluster.sentinel else ())
            },
            "server": {  # the arguments of the module `valkey_cluster`
                "address": address,
                "port": cluster.ports.results,
                "sentinel_port": cluster.ports.sentinel if cluster.sentinel else 0,
                "addresses": addresses,
                "master_name": _MASTER_NAME,
                "password": secrets.results["operator"],
                "ca": pki.ca if pki else "",
                "directory": f"{cluster.home}/valkey",
                "log_directory": f"{cluster.home}/log",
            },
        }
        for host, address in hosts.items()
    }


def _service_set(
    cluster: Cluster, secrets: Secrets, address: str, tls: dict[str, str], memory: Mapping[str, int]
) -> ServiceSet:
    directory, passwords = f"{cluster.home}/valkey", secrets.results
    size = sizes.result_memory(cluster, memory)
    acls = {
        user: acl
        for acl in result_acl.matrix(cluster, secrets.scope.database)
        for user in secrets.accepted("results", acl.role)
    }
    logins = {user: secrets.accepted("results", acl.role)[user] for user, acl in acls.items()}
    render = partial(
        _render,
        directory=directory,
        address=address,
        ports=cluster.ports,
        tls=bool(tls),
        replicated=cluster.sentinel,
        confirming_replicas=replicas_for_majority(len(cluster.group("results"))),
        replica_buffer=sizes.replica_buffer(cluster, memory),
        master_name=_MASTER_NAME,
        passwords=passwords,
        hashes={user: hashlib.sha256(password.encode()).hexdigest() for user, password in logins.items()},
        programs=programs(cluster),
        # Like supervisord, on this machine. Hosts and the image have the distribution's.
        python=Path(sys.executable).with_name("python3")
        if cluster.service_backend == "supervisor"
        else "/usr/bin/python3",
    )
    settings = shapes.with_settings(render("valkey.conf.j2"), _own_settings(cluster))
    start = render("start.sh.j2")
    # The size has its own file, which the module `valkey_cluster` applies without a restart.
    texts = {"settings.conf": settings, "memory.conf": f"maxmemory {size}mb\n", "start.sh": start}
    texts["trim_aof.py"] = shapes.static_file("valkey", "trim_aof.py")
    texts["users.acl"] = render("users.acl.j2", users={user: acl.rules for user, acl in acls.items()})
    watchdog = {name: shapes.static_file("valkey", name) for name in WATCHDOG_FILES}
    texts |= {**watchdog, "watchdog.json": _watchdog_options(cluster, secrets, address, tls=bool(tls))}
    directories: list[Directory] = [
        {"path": f"{cluster.home}/bin", "owner": "root", "mode": "0755"},
        {"path": directory},
    ]
    services: list[Service] = [
        {
            "name": "valkey",
            "command": f"/bin/sh {directory}/start.sh server",
            "working_directory": directory,
            "priority": 100,
            "stop_timeout": 30,
            "fingerprint": shapes.fingerprint(settings, start, passwords["operator"], *watchdog.values()),
            "reads": [f"{directory}/{name}" for name in texts],
        }
    ]
    if tls:
        directories.append({"path": f"{directory}/tls"})
        texts |= {f"tls/{name}": text for name, text in tls.items()}
    if cluster.sentinel:
        directories.append({"path": f"{directory}/sentinel"})
        settings = texts["sentinel/settings.conf"] = render("sentinel.conf.j2")
        texts["sentinel/users.acl"] = render(
            "users.acl.j2", users={user: acl.sentinel for user, acl in acls.items()}
        )
        services.append(
            {
                "name": "valkey-sentinel",
                "command": f"/bin/sh {directory}/start.sh sentinel",
                "working_directory": f"{directory}/sentinel",
                "priority": 110,
                # Sentinel reads its certificate only when it starts.
                "fingerprint": shapes.fingerprint(settings, start, passwords["operator"], *tls.values()),
                "reads": [
                    f"{directory}/{name}"
                    for name in texts
                    if name.startswith(("start.sh", "sentinel/", "tls/"))
                ],
            }
        )
    client = render("command.sh.j2")
    files = shapes.files_in(directory, texts)
    files.append(
        {"path": f"{cluster.home}/bin/valkey-cli", "content": client, "mode": "0700", "owner": "root"}
    )
    return shapes.service_set(cluster, "valkey", services, user=_USER, directories=directories, files=files)


def _watchdog_options(cluster: Cluster, secrets: Secrets, address: str, *, tls: bool) -> str:
    """Return the watchdog's `Options`. It reads them every second, so a new host needs no restart."""
    options = {
        "address": address,
        "addresses": [shapes.listen_address(cluster, host) for host in cluster.group("results")],
        "port": cluster.ports.results,
        "sentinel_port": cluster.ports.sentinel if cluster.sentinel else 0,
        "master_name": _MASTER_NAME,
        "password": secrets.results["replication"],
        "tls": tls,
        "master_wait": _MASTER_WAIT,
    }
    return json.dumps(options, indent=2) + "\n"


def _own_settings(cluster: Cluster) -> list[str]:
    """Return the lines of `valkey_settings`. The last line with a name counts, so they replace the kit's."""
    settings = {name: '""' if value == "" else value for name, value in cluster.valkey_settings.items()}
    return list(server_settings.lines(settings, " ", true="yes", false="no"))


def programs(cluster: Cluster) -> Sequence[str]:
    """Return the paths that the server may have on a host, of which the first that exists counts."""
    # Debian 12 has only Redis. The scripts choose, because the package may not be installed yet.
    known = servers.programs(cluster).get("valkey-server")
    return [known] if known else servers.SYSTEM_PATHS["valkey-server"]


def _first_files(cluster: Cluster, addresses: list[str], address: str, master: str) -> list[File]:
    """Return the files that are written only once, because Valkey and Sentinel rewrite them."""
    ids = {
        address: hashlib.sha1(f"{_MASTER_NAME}{address}".encode(), usedforsecurity=False).hexdigest()
        for address in addresses
    }
    render = partial(
        _render, ids=ids, address=address, master=master, master_name=_MASTER_NAME, ports=cluster.ports
    )
    texts = {
        "valkey.conf": render("first.conf.j2"),
        "sentinel/sentinel.conf": render("first_sentinel.conf.j2"),
    }
    return shapes.files_in(f"{cluster.home}/valkey", texts)
