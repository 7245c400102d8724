"""Security advisories for RabbitMQ and Valkey, and the warnings about a cluster that they affect.

Only version numbers are compared. The table is a selection, and lists only the release series for which a
source names the fix. Sources: https://www.rabbitmq.com/security, the CVE records at https://www.cve.org and
https://github.com/valkey-io/valkey/releases.
"""

import ipaddress
from dataclasses import dataclass
from typing import Final
lazy from collections.abc import Collection, Iterator, Mapping

from clusterkit.ops.config import broker_versions
from clusterkit.runtime.core.config.capabilities import parts
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster, Group

#: When the table was last compared with its sources.
DATE: Final = "2026-12-31"
#: Days after `DATE` from which the doctor says that the table is outdated.
MAX_AGE: Final = 90
RABBITMQ: Final = "rabbitmq-server"
VALKEY: Final = "valkey-server"
_NAMES: Final = frozendict({RABBITMQ: "RabbitMQ", VALKEY: "Valkey"})
_GROUPS: Final[frozendict[str, Group]] = frozendict({RABBITMQ: "brokers", VALKEY: "results"})
_GUIDE: Final = "docs/howto/brokers.md#run-servers-without-known-vulnerabilities"
#: RabbitMQ's last public release before 4.3, and that of each older series. Later ones need paid support.
_LAST_PUBLIC: Final = ("3.13.7", "4.0.9", "4.1.8", "4.2.9")


@dataclass(frozen=True)
class Advisory:
    """A flaw in ``package``. ``fixed`` has the first fixed version of each affected release series."""

    package: str
    id: str
    fixed: tuple[str, ...]
    before_login: bool = False
    """Whether a client that has not logged in is known to be able to crash the server."""

    def fix_for(self, version: str) -> str:
        """Return the version of the same series that fixes ``version``, or "" if it needs no fix."""
        own = parts(version)
        return next(
            (
                fixed_version
                for fixed_version in self.fixed
                if parts(fixed_version)[:2] == own[:2] and own < parts(fixed_version)
            ),
            "",
        )


TABLE: Final = (
    Advisory(RABBITMQ, "CVE-2026-66079", ("3.13.15", "4.0.20", "4.1.11", "4.2.6"), before_login=True),
    Advisory(RABBITMQ, "CVE-2026-67235", ("3.13.15", "4.0.20", "4.1.11", "4.2.6")),
    Advisory(RABBITMQ, "CVE-2026-57217", ("3.13.15", "4.0.21", "4.1.11", "4.2.6")),
    Advisory(RABBITMQ, "CVE-2026-67238", ("4.2.7", "4.3.1")),
    Advisory(RABBITMQ, "CVE-2026-67419", ("4.3.5",)),
    Advisory(RABBITMQ, "CVE-2026-144246", ("4.1.17", "4.2.12", "4.3.7")),
    Advisory(RABBITMQ, "CVE-2026-144239", ("3.13.21", "4.1.17", "4.2.12", "4.3.7")),
    Advisory(RABBITMQ, "CVE-2026-144235", ("3.13.22", "4.1.18", "4.2.13", "4.3.8", "4.4.1")),
    Advisory(RABBITMQ, "CVE-2026-144236", ("3.13.22", "4.1.18", "4.2.13", "4.3.8", "4.4.1")),
    Advisory(VALKEY, "CVE-2025-49844", ("8.1.4",)),
    Advisory(VALKEY, "CVE-2026-27623", ("9.0.3",), before_login=True),
    Advisory(VALKEY, "CVE-2026-23479", ("7.2.13", "8.0.9", "8.1.7", "9.0.4")),
    Advisory(VALKEY, "CVE-2026-56684", ("7.2.14", "8.0.10", "8.1.9", "9.0.5", "9.1.1")),
    Advisory(VALKEY, "CVE-2026-125944", ("7.2.17", "8.0.14", "8.1.13", "9.0.9", "9.1.5", "9.2.2")),
    Advisory(VALKEY, "CVE-2026-125945", ("7.2.17", "8.0.14", "8.1.13", "9.0.9", "9.1.5", "9.2.2")),
)


def is_public(package: str, version: str) -> bool:
    """Return whether anyone can download ``version``, a fixed version in `TABLE`."""
    own = parts(version)
    return package != RABBITMQ or not any(
        last[:2] == own[:2] and last < own for last in map(parts, _LAST_PUBLIC)
    )


@dataclass(frozen=True)
class Affected:
    """A server version with known flaws: ``what`` is affected, the advisories (``seen``), and the ``fix``."""

    what: str
    seen: str
    fix: str

    def __str__(self) -> str:
        return f"{self.what}: {self.seen}. Next: {self.fix}"


def exposure(cluster: Cluster) -> str:
    """Return who can reach the servers besides the cluster's hosts and operators, or "" if nobody can."""
    if not cluster.on_hosts:
        return "" if ipaddress.ip_address(cluster.bind_address).is_loopback else "other machines"
    networks = (*cluster.client_networks, *cluster.worker_networks)
    return ", ".join(networks) if cluster.firewall else "every network"


def concern_deployments(cluster: Cluster) -> bool:
    """Return whether deployments warn. For a cluster on loopback, only the doctor and the preflight do."""
    return cluster.on_hosts or bool(exposure(cluster))


def of_installed(
    cluster: Cluster, hosts: Mapping[str, HostFacts], *, candidates: bool = False
) -> Iterator[Affected]:
    """Yield the affected versions that ``hosts`` have. ``candidates`` adds those that apt would install."""
    for package, group in _GROUPS.items():
        known = filter(
            None, (hosts[name].servers.get(package) for name in cluster.group(group) if name in hosts)
        )
        gets_candidate = candidates and not (package == RABBITMQ and cluster.rabbitmq_packages)
        for version in sorted(
            {server["version"] for server in known if server["installed"] or gets_candidate}
        ):
            yield from of_version(cluster, package, version, hosts)


def of_version(
    cluster: Cluster, package: str, version: str, hosts: Mapping[str, HostFacts]
) -> Iterator[Affected]:
    """Yield a warning if ``version`` of ``package`` has known flaws.

    An advisory does not count if the inventory ignores it, or if the distribution has backported its fix to
    this version on all of ``hosts`` that have the version.
    """
    own = [advisory for advisory in TABLE if advisory.package == package]
    name = f"{_NAMES[package]} {'.'.join(map(str, parts(version)))}"
    reach = f", and {exposure(cluster)} can reach it" if exposure(cluster) else ""
    oldest = min((fixed_version for advisory in own for fixed_version in advisory.fixed), key=parts)
    if parts(version)[:2] < parts(oldest)[:2]:
        seen = "its flaws are unknown, because the advisories cover only newer release series"
        yield Affected(f"{name} is outdated{reach}", seen, _fix(cluster, package, version, hosts))
        return
    settled = {*cluster.ignored_advisories, *_backported(cluster, package, version, hosts)}
    if found := [advisory for advisory in own if advisory.fix_for(version) and advisory.id not in settled]:
        seen = ", ".join(
            advisory.id
            + (" (a client that has not logged in can crash the server)" if advisory.before_login else "")
            for advisory in found
        )
        yield Affected(
            f"{name} has known vulnerabilities{reach}", seen, _fix(cluster, package, version, hosts)
        )


def _backported(
    cluster: Cluster, package: str, version: str, hosts: Mapping[str, HostFacts]
) -> Collection[str]:
    known = [hosts[name].servers.get(package) for name in cluster.group(_GROUPS[package]) if name in hosts]
    same = [
        set(installed["fixed"])
        for installed in known
        if installed and parts(installed["version"]) == parts(version)
    ]
    return set.intersection(*same) if same else ()


def _minimum(package: str, version: str) -> str:
    """Return the oldest public release after ``version`` that has no flaw in the table."""
    own = [advisory for advisory in TABLE if advisory.package == package]
    later = (
        fixed_version
        for advisory in own
        for fixed_version in advisory.fixed
        if parts(fixed_version) > parts(version)
    )
    clean = (candidate for candidate in later if not any(advisory.fix_for(candidate) for advisory in own))
    return min((candidate for candidate in clean if is_public(package, candidate)), key=parts)


def _fix(cluster: Cluster, package: str, version: str, hosts: Mapping[str, HostFacts]) -> str:
    minimum = _minimum(package, version)
    if not cluster.on_hosts:
        advice = "no fix is available for a local cluster, so keep it on loopback"
    elif package == VALKEY:
        advice = _valkey_fix(cluster, version, hosts)
    else:
        advice = _rabbitmq_fix(cluster, version, minimum)
    return f"{advice} (fixed upstream in {minimum}; {_GUIDE})"


def _rabbitmq_fix(cluster: Cluster, version: str, minimum: str) -> str:
    upgrade = cluster.command("broker upgrade")
    steps = broker_versions.describe_steps(version, minimum, upgrade) or f"run {upgrade}"
    if not cluster.rabbitmq_packages:
        return f"set `rabbitmq_packages` to `upstream`, for example. Then {steps}"
    return f"{steps}; if that finds nothing newer, no fix is available from `rabbitmq_packages`"


def _valkey_fix(cluster: Cluster, version: str, hosts: Mapping[str, HostFacts]) -> str:
    packages = {name: facts.servers[VALKEY] for name, facts in hosts.items() if VALKEY in facts.servers}
    restart = cluster.command("cluster restart", "valkey")
    if not packages:
        return f"apt's versions are unknown; run {cluster.command('cluster preflight')}"
    if outdated := [name for name, package in packages.items() if package.get("update")]:
        return (
            f"apt has {packages[outdated[0]]['update']}, which may have fixes:"
            f" run `apt-get install {VALKEY}` on {', '.join(outdated)}, then {restart}"
        )
    if all(parts(package["version"]) > parts(version) for package in packages.values()):
        return f"a newer package is installed; run {restart}"
    return (
        "no fix is available from the hosts' apt sources, as of their last `apt-get update`;"
        " to accept the risk, set `ignored_advisories`"
    )
