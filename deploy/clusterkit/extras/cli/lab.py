"""The ``clusterkit lab`` commands, which manage a lab: Docker containers that act as test hosts."""

import ipaddress
import os
from dataclasses import asdict
from typing import Annotated

import typer
lazy from rich.table import Table

from clusterkit.extras.lab.plan import DEFAULT_HOSTS, MAX_HOSTS
from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ROOT, Json, command_group
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.monitor.durations import duration
lazy from clusterkit.extras.lab import lab as labs
lazy from clusterkit.extras.lab import ssh

DEFAULT_LAB = "lab"

commands = command_group("Manage a lab: local containers that act as test hosts.")

LabName = Annotated[
    str, typer.Option("--lab", "-l", envvar="LAB", metavar="NAME", help="Name of the lab and its cluster.")
]


@commands.command("up")
def lab_up(
    lab: LabName = DEFAULT_LAB,
    hosts: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_HOSTS, help=f"Number of hosts. Default: unchanged, or {DEFAULT_HOSTS}."),
    ] = None,
    debian: Annotated[
        Release | None,
        typer.Option(help=f"Debian release of new hosts. Default: unchanged, or {RELEASES[0]}."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Create blank hosts and a cluster inventory for them.

    Each host is a container that runs systemd and sshd. Running the command again starts stopped hosts, and
    adds hosts if --hosts exceeds their current number. The command never removes a host.

    \b
    Examples:
      clusterkit lab up
      clusterkit lab up --hosts 3 --lab small --debian bookworm
    """
    with Progress(f"lab {lab}", labs.PHASES, stderr) as progress:
        done = labs.up(labs.Lab(lab, ROOT), hosts, debian, progress)
    if as_json:
        print_json({"lab": lab, **asdict(done), "seconds": round(done.seconds, 1)})
        return
    _show_up(lab, done)


@commands.command("status")
def lab_status(lab: LabName = DEFAULT_LAB, as_json: Json = False) -> None:
    """Show the state of the lab's hosts.

    Exits with 7 if a host is not running or has a failed systemd unit.

    \b
    Examples:
      clusterkit lab status
      clusterkit lab status --json | jq '.hosts[] | select(.state != "running")'
    """
    hosts = labs.status(labs.Lab(lab, ROOT))
    if as_json:
        print_json({"lab": lab, "hosts": [asdict(host) for host in hosts]})
    else:
        stdout.print(_table(hosts))
    unhealthy = [
        f"{host.host} ({host.state} {host.systemd}".rstrip() + ")" for host in hosts if not host.healthy
    ]
    if unhealthy:
        raise ClusterUnhealthyError(
            f"{len(unhealthy)} of {len(hosts)} hosts are unhealthy: {', '.join(unhealthy)}",
            next_step=f"start stopped hosts with clusterkit lab up --lab {lab}, or log in:"
            " clusterkit lab ssh HOST",
        )


@commands.command("ssh")
def lab_ssh(
    host: Annotated[str, typer.Argument(help="Host name, e.g. h1.")],
    command: Annotated[
        str, typer.Argument(help="Command to run. Default: a shell.", show_default=False)
    ] = "",
    lab: LabName = DEFAULT_LAB,
) -> None:
    """Log in to a lab host as a user with passwordless sudo.

    \b
    Examples:
      clusterkit lab ssh h1
      clusterkit lab ssh h1 'sudo journalctl -u ssh | tail'
    """
    where = labs.Lab(lab, ROOT)
    login = ssh.command(where, labs.address(where, host))
    os.execvp(login[0], [*login, *([command] if command else [])])  # noqa: S606 - becomes ssh


@commands.command("destroy")
def lab_destroy(
    lab: LabName = DEFAULT_LAB,
    host: Annotated[str, typer.Option(help="Delete only this host; `lab up` recreates it.")] = "",
) -> None:
    """Delete the lab, or one of its hosts.

    Deletes the hosts with all their data, and the lab's network, SSH keys and generated
    inventory files.

    \b
    Examples:
      clusterkit lab destroy
      clusterkit lab destroy --host h8
    """
    target = labs.Lab(lab, ROOT)
    if not host:
        hosts = labs.down(target)
        print_line(f"deleted lab {lab}: {', '.join(hosts)}" if hosts else f"lab {lab} does not exist")
    elif labs.remove(target, host):
        print_line(
            f"deleted {host}; it is still in the inventory, and clusterkit lab up --lab {lab} recreates it"
        )
    else:
        print_line(f"deleted {host} and removed it from the inventory")


def _show_up(lab: str, done: labs.Up) -> None:
    count = len(done.addresses)
    how = [
        f"{len(hosts)} {word}" for word, hosts in (("new", done.added), ("started", done.started)) if hosts
    ]
    changes = ", ".join(how) or "unchanged"
    print_line(f"lab {lab}: {count} host(s) reachable by SSH after {done.seconds:.1f} s ({changes})")
    if done.moved:
        print_line(f"changed groups: {', '.join(done.moved)}; their previous services stay installed")
    for host in reversed(done.excess):
        print_line(
            f"{host} exceeds the requested number of hosts. To delete it:"
            f" clusterkit lab destroy --lab {lab} --host {host}"
        )
    gateway = ipaddress.ip_network(f"{min(done.addresses.values())}/24", strict=False)[1]
    print_line(f"the hosts reach this machine at {gateway}")
    print_line(f"next: clusterkit up --cluster {lab}   (inventory: deploy/clusters/{lab})")


def _table(hosts: list[labs.HostStatus]) -> Table:
    table = new_table("", "host", "address", "debian", "state", "systemd", "up", "groups", right=("up",))
    for host in hosts:
        colour = "" if host.healthy else "red"
        up = duration(int(host.uptime)) if host.uptime else "-"
        cells = (host.host, host.address, host.release, host.state, host.systemd or "-", up)
        table.add_row(*cells, " ".join(host.groups), style=colour)
    return table
