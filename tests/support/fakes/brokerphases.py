"""What the brokers h1 to h3 print for `broker_phase.QUERY`."""

from __future__ import annotations

from typing import Any

ALL = "h1 h2 h3"


def node(host: str) -> str:
    return f"rabbit-lab@{host}.lab.internal"


def output(  # noqa: PLR0913 - the fields of a report
    host: str,
    phase: str,
    *,
    connected: str = ALL,
    peers: str = ALL,
    since: int = 1_799_000_000,
    uptime: int = 20,
    full: bool = False,
) -> str:
    def names(hosts: str) -> str:
        return " ".join(map(node, hosts.split()))

    return (
        f"node={node(host)}\nphase={phase}\nmnesia=true\nfull={str(full).lower()}\nuptime={uptime}\n"
        f"members={names(ALL)}\nconnected={names(connected)}\n"
        f"peers={peers and f'{since} {names(peers)}'}\nok\n"
    )


def waiting(host: str, connected: str, **more: Any) -> str:
    return output(host, "waiting for peers", connected=connected, **more)
