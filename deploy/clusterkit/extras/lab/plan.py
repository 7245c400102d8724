"""Compute the inventory groups, IP addresses and inventory files of a lab (containers used as test hosts)."""

import ipaddress
import zlib
from typing import Final
lazy from collections.abc import Iterable, Mapping

from clusterkit.ops.common.errors import PreflightError
lazy from clusterkit.ops.inventory.model import Group

DEFAULT_HOSTS: Final = 7
#: Fits in a /24 subnet, and is more than one machine can run.
MAX_HOSTS: Final = 99
#: Lab subnets come from this half of 198.18.0.0/15, which RFC 2544 reserves for benchmarks, so they do not
#: collide with real networks.
LAB_NETWORKS: Final = ipaddress.IPv4Network("198.18.0.0/16")
#: Host hN gets address 10 + N in the subnet; this machine has .1.
_FIRST_ADDRESS: Final = 10
#: From this size on, h1 to h3 run only brokers and result stores, and h7 is the monitor.
_FULL: Final = 7
_MAJORITY: Final = 3

#: A lab overwrites only a hosts.yml that starts with this text.
GENERATED: Final = "# Written by `clusterkit lab up`"
_HOSTS_FILE: Final = """\
{generated}, which overwrites any edits. `clusterkit lab destroy --lab {lab}` deletes it.
all:
  vars:
    ansible_user: admin
    ansible_python_interpreter: /usr/bin/python3
    ansible_ssh_private_key_file: "{{{{ inventory_dir }}}}/../../../.cluster/{lab}/lab/key"
    ansible_ssh_common_args: >-
      -o IdentitiesOnly=yes -o StrictHostKeyChecking=yes
      -o 'UserKnownHostsFile="{{{{ inventory_dir }}}}/../../../.cluster/{lab}/lab/known_hosts"'
  hosts:
{hosts}
  children:
{groups}
"""

_SETTINGS_FILE: Final = """\
# Settings of the lab `{lab}`. Created by the first `clusterkit lab up`; your edits are kept until
# `clusterkit lab destroy --lab {lab}` deletes the file.
{app}
service_backend: systemd
# Allow `clusterkit drill` to kill, stop and disconnect services.
drills: true
"""
_EXAMPLE_APP: Final = "celery_app: tasks.app:app\napp_source: {source}"
_EXAMPLE_NODES: Final = """
queues:
  default: {{}}
  cpu: {{}}
  io: {{}}

worker_nodes:
  - {{name: cpu, pool: prefork, queues: [cpu, default], concurrency: auto}}
  - {{name: io, pool: gevent, queues: [io, default], concurrency: 100}}
"""


def host_names(count: int) -> list[str]:
    """Return ``count`` host names: h1, h2, and so on."""
    return [f"h{number}" for number in range(1, count + 1)]


def layout(count: int) -> dict[Group, list[str]]:
    """Return the hosts of each inventory group, for a lab (test cluster) of ``count`` hosts.

    Every host after the seventh is only a worker, so adding such a host changes no other host's groups.
    """
    names = host_names(count)
    majority = names[: _MAJORITY if count >= _MAJORITY else 1]
    monitor = names[min(count, _FULL) - 1]
    workers = _workers(names, majority, monitor)
    # Two schedulers on different hosts, so that one can take over.
    second = monitor if monitor != workers[0] else names[max(count - 2, 0)]
    schedulers = sorted({workers[0], second}, key=names.index)
    return {
        "brokers": majority,
        "results": majority,
        "workers": workers,
        "schedulers": schedulers,
        "monitors": [monitor],
    }


def _workers(names: list[str], majority: list[str], monitor: str) -> list[str]:
    others = [name for name in names if name not in majority]
    if len(names) >= _FULL:
        others.remove(monitor)
    return others or names


def groups_of(host: str, count: int) -> list[Group]:
    """Return the inventory groups of ``host`` in a lab (test cluster) of ``count`` hosts."""
    return [group for group, hosts in layout(count).items() if host in hosts]


def moved(before: int, now: int) -> list[str]:
    """Return the hosts whose inventory groups change when a lab (test cluster) is resized.

    ``before`` and ``now`` are the old and new number of hosts. Added and removed hosts are not returned.
    """
    both = host_names(min(before, now))
    return [host for host in both if groups_of(host, before) != groups_of(host, now)]


def number(host: str) -> int:
    """Return the number in a host name: 4 for `h4`."""
    return int(host.removeprefix("h"))


def address(network: ipaddress.IPv4Network, host: str) -> str:
    """Return the fixed IP address of ``host`` in the lab's ``network``."""
    return str(network[_FIRST_ADDRESS + number(host)])


def free_networks(name: str, taken: Iterable[ipaddress.IPv4Network]) -> list[ipaddress.IPv4Network]:
    """Return the /24 subnets of 198.18.0.0/16 that do not overlap the networks in ``taken``.

    The order depends on the lab's ``name``, so a recreated lab gets the same addresses.

    Raises:
        PreflightError: No subnet is free.
    """
    others = list(taken)
    every = list(LAB_NETWORKS.subnets(new_prefix=24))
    first = zlib.crc32(name.encode()) % len(every)
    free = [net for net in every[first:] + every[:first] if not any(map(net.overlaps, others))]
    if not free:
        using = ", ".join(str(net) for net in others if net.overlaps(LAB_NETWORKS))
        raise PreflightError(
            f"no free subnet for a lab: {LAB_NETWORKS} is taken by {using}",
            next_step="delete a lab (clusterkit lab destroy --lab ...),"
            " or remove the network that uses these addresses",
        )
    return free


def routed_networks(route_table: str) -> list[ipaddress.IPv4Network]:
    """Return the networks in ``route_table``, the content of /proc/net/route, except the default route."""
    found = []
    for line in route_table.splitlines()[1:]:
        columns = line.split()
        network, mask = (int.from_bytes(bytes.fromhex(columns[at])[::-1], "big") for at in (1, 7))
        if mask:
            found.append(ipaddress.IPv4Network((network, mask.bit_count())))
    return found


def nameservers(resolv_conf: str) -> list[str]:
    """Return the IPv4 name servers in a resolv.conf, except loopback ones, which containers cannot reach."""
    servers = []
    for line in resolv_conf.splitlines():
        match line.split():
            case ["nameserver", server, *_] if _is_remote(server):
                servers.append(server)
    return servers


def _is_remote(server: str) -> bool:
    try:
        return not ipaddress.IPv4Address(server).is_loopback
    except ValueError:  # lab networks have no IPv6
        return False


def hosts_file(lab: str, addresses: Mapping[str, str]) -> str:
    """Return the text of hosts.yml. ``addresses`` maps every host, in order, to its IP address."""
    groups = layout(len(addresses))
    return _HOSTS_FILE.format(
        generated=GENERATED,
        lab=lab,
        hosts="\n".join(f"    {host}: {{ansible_host: {ip}}}" for host, ip in addresses.items()),
        groups="\n".join(
            f"    {group}: {{hosts: {{{', '.join(f'{host}: {{}}' for host in groups[group])}}}}}"
            for group in groups
        ),
    )


def settings_file(lab: str, shared: str, source: str) -> str:
    """Return the initial text of group_vars/all.yml for the inventory of the test cluster named ``lab``.

    ``shared`` is the name of a file with the app's settings, which the text includes through `extends:`. If
    ``shared`` is empty, the text configures the example app instead, with ``source`` as its `app_source`.
    """
    if shared:
        return _SETTINGS_FILE.format(lab=lab, app=f"extends: ../{shared}")
    return (_SETTINGS_FILE + _EXAMPLE_NODES).format(lab=lab, app=_EXAMPLE_APP.format(source=source))
