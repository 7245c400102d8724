"""The supported RabbitMQ upgrade paths, one broker at a time.

Sources, as of RabbitMQ 4.3: https://www.rabbitmq.com/docs/upgrade ("version upgradability", "feature flags")
and https://www.rabbitmq.com/docs/which-erlang. Two versions may run in one cluster only if RabbitMQ supports
a rolling upgrade between them.
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, Literal, Self
lazy from collections.abc import Collection

from clusterkit.ops.common.errors import PreflightError
from clusterkit.runtime.core.config.capabilities import TABLE, parts

type Series = tuple[int, int]


@dataclass(frozen=True)
class Step:
    """The requirements for upgrading RabbitMQ from one release series to another, such as 4.0 to 4.1."""

    minimum: tuple[int, int, int] = (0, 0, 0)
    """The oldest version of the earlier series that can be upgraded."""
    flags: bool = True
    """Whether all stable feature flags must be enabled first."""
    khepri: bool = False
    """Whether the metadata must first move from Mnesia, which the later series lacks, to Khepri."""


STEPS: Final[frozendict[tuple[Series, Series], Step]] = frozendict(
    {
        ((3, 8), (3, 9)): Step(flags=False),
        ((3, 9), (3, 10)): Step(flags=False),
        ((3, 10), (3, 11)): Step(),
        ((3, 11), (3, 12)): Step(minimum=(3, 11, 18)),
        ((3, 12), (3, 13)): Step(),
        ((3, 13), (4, 0)): Step(),
        ((3, 13), (4, 1)): Step(),
        ((3, 13), (4, 2)): Step(),
        ((4, 0), (4, 1)): Step(),
        ((4, 0), (4, 2)): Step(),
        ((4, 1), (4, 2)): Step(),
        ((4, 2), (4, 3)): Step(khepri=True),
        # Not tested: see `NEWEST_TESTED`.
        ((4, 2), (4, 4)): Step(khepri=True),
        ((4, 3), (4, 4)): Step(),
    }
)
#: (first RabbitMQ version, minimum Erlang, first unsupported Erlang or None if unknown), newest first.
ERLANG: Final[tuple[tuple[tuple[int, int, int], tuple[int, int], int | None], ...]] = (
    ((4, 3, 0), (27, 0), None),
    ((4, 2, 9), (27, 0), 29),
    ((4, 2, 0), (26, 2), 29),
    ((4, 0, 4), (26, 2), 28),
    ((4, 0, 0), (26, 2), 27),
    ((3, 13, 0), (26, 0), 27),
    ((3, 12, 0), (25, 0), 27),
    ((3, 11, 0), (25, 0), 26),
    ((3, 10, 0), (23, 2), 26),
    ((3, 9, 0), (23, 2), 26),
)
#: The newest Erlang that RabbitMQ 4.2 and 4.3 support, at least for new clusters. Debian 14 runs 4.3 on 29.
_NEWEST_SUPPORTED_ERLANG: Final = 28
NEWEST_TESTED: Final[Series] = TABLE[0][0][:2]
_NEWER: Final = (
    f"is newer than RabbitMQ {NEWEST_TESTED[0]}.{NEWEST_TESTED[1]}, the newest version tested with clusterkit"
)
#: These require the `configure` permission for a passive declare, which external nodes lack
#: (https://github.com/rabbitmq/rabbitmq-server/pull/16272).
_STRICT_PASSIVE_DECLARE: Final = {(4, 2, 6), (4, 3, 0)}
_DOCS = "https://www.rabbitmq.com/docs/upgrade"


@dataclass(frozen=True)
class Offer:
    """The RabbitMQ version that a broker host runs, and the version that apt would install on that host."""

    host: str
    running: str
    """The version that the node reports."""
    installed: str
    """The version of the installed package."""
    candidate: str
    """The package version that apt would install."""
    order: Literal["newer", "same", "older"]
    """How the candidate compares with the installed package."""
    erlang: str
    """The version of the Erlang package after the upgrade."""
    flags: tuple[str, ...] = ()
    """Feature flags that are not enabled."""
    khepri: bool = False
    """Whether the node keeps its metadata in Khepri."""

    @classmethod
    def of(cls, host: str, node: dict[str, Any], package: dict[str, Any]) -> Self:
        """Build the version record of ``host`` from Ansible's results for its RabbitMQ node and package."""
        after = {**package["versions"], **package["changes"]}
        erlang = next((version for name, version in after.items() if name.startswith("erlang-base")), "")
        return cls(
            host=host,
            running=node["version"],
            installed=package["version"],
            candidate=package["candidate"],
            order=package["order"],
            erlang=erlang or node["erlang"],
            flags=tuple(node["flags"]),
            khepri=node.get("khepri", False),
        )

    @classmethod
    def of_new(cls, host: str, package: dict[str, Any], others: str) -> Self:
        """Build the version record of a host that has no RabbitMQ yet, from Ansible's ``package`` result.

        ``others`` is the RabbitMQ version that the other brokers run, or empty if no broker is running.
        """
        return cls.of(
            host, {"version": others or package["candidate"], "erlang": "0.0", "flags": ()}, package
        )

    @property
    def due(self) -> bool:
        """Whether an upgrade is due: apt has a newer package, or the installed version is not running yet."""
        return self.order == "newer" or (
            self.order == "same" and parts(self.running) != parts(self.installed)
        )


def validate(offers: list[Offer], *, allow_untested: bool, external: Collection[str] = ()) -> tuple[str, ...]:
    """Check that the brokers can run apt's candidate version. Return warnings about untested versions.

    ``external`` names the cluster's external nodes.

    Raises:
        PreflightError: the upgrade is not supported; nothing was changed.
    """
    reasons = problems(offers, allow_untested=allow_untested)
    for offer in offers:
        if offer.due and (problem := external_problem(offer.candidate, external)):
            reasons.append(f"{offer.host}: {problem}; use a later patch release")
    if reasons:
        raise PreflightError(
            "nothing was changed; cannot install this RabbitMQ version on the brokers:",
            reasons,
            next_step="see docs/howto/brokers.md for the supported upgrade paths",
        )
    untested = sorted({_name(parts(offer.candidate)) for offer in offers if _is_untested(offer)})
    return tuple(
        f"{name} {_NEWER}. Run the drills first to verify that no task is lost when a broker crashes,"
        " restarts, is partitioned or is upgraded"
        for name in untested
    )


def problems(offers: list[Offer], *, allow_untested: bool = False) -> list[str]:
    """Return the reasons why the brokers cannot be upgraded to the version that apt would install."""
    found = [line for offer in offers for line in _host_problems(offer, allow_untested=allow_untested)]
    targets = {offer.candidate for offer in offers}
    if len(targets) > 1:
        each = ", ".join(f"{offer.host} {offer.candidate}" for offer in offers)
        found.append(
            f"the hosts would get different versions: {each}. Use the same package sources on all,"
            " or --bundle"
        )
    return found + _mixed_versions(offers)


def external_problem(version: str, nodes: Collection[str]) -> str:
    """Return why the external ``nodes`` cannot use RabbitMQ ``version``, or "" if they can."""
    if not nodes or parts(version) not in _STRICT_PASSIVE_DECLARE:
        return ""
    return (
        f"external node {', '.join(nodes)} cannot use {_name(parts(version))},"
        " where reading a queue's length needs the permission to delete the queue"
    )


def needs_khepri(offers: list[Offer]) -> bool:
    """Return whether to migrate to Khepri first. A partly upgraded cluster has already been migrated."""
    steps = (STEPS.get((parts(offer.running)[:2], parts(offer.candidate)[:2])) for offer in offers)
    return all(step and step.khepri for step in steps)


def ends_with_khepri(offers: list[Offer], plugins: Collection[str]) -> bool:
    """Return whether to migrate to Khepri last, which needs only a majority of the brokers to boot.

    Khepri is stable from 4.2. With federation, a migrated node can crash at boot before 4.2.9
    (https://github.com/rabbitmq/rabbitmq-server/issues/16843).
    """
    oldest = (4, 2, 9) if any("federation" in plugin for plugin in plugins) else (4, 2, 0)
    versions = (parts(offer.candidate if offer.due else offer.running) for offer in offers)
    return not any(offer.khepri for offer in offers) and all(oldest <= each < (4, 3, 0) for each in versions)


def describe_steps(running: str, wanted: str, command: str = "clusterkit broker upgrade") -> str:
    """Return instructions for the fewest upgrades from ``running`` to the series of ``wanted``, or ""."""
    series, target = parts(running)[:2], parts(wanted)[:2]
    names = []
    while reachable := [after for before, after in STEPS if before == series and after <= target]:
        series = max(reachable)
        names.append(f'"{series[0]}.{series[1]}"')
    if series != target or not names:
        return ""
    return f"set `rabbitmq_series` to {', then '.join(names)}, and after each change run {command}"


def supported_erlang(version: str) -> range:
    """Return the major Erlang versions that RabbitMQ supports for ``version``; empty if they are unknown."""
    if parts(version)[:2] <= NEWEST_TESTED:
        for since, minimum, too_new in ERLANG:
            if parts(version) >= since:
                return range(minimum[0], too_new or _NEWEST_SUPPORTED_ERLANG + 1)
    return range(0)


def _host_problems(offer: Offer, *, allow_untested: bool) -> list[str]:
    if offer.order == "same" and not offer.due:
        return []
    if offer.order == "older":
        older = f"{offer.candidate} is older than the installed {offer.installed}"
        return [f"{offer.host}: {older}: RabbitMQ does not support downgrades"]
    untested = []
    if _is_untested(offer) and not allow_untested:
        name = _name(parts(offer.candidate))
        untested = [f"{name} {_NEWER}; set `allow_untested: true` in the inventory to use it anyway"]
    return [f"{offer.host}: {line}" for line in _path_problems(offer) or untested or _erlang_problems(offer)]


def _is_untested(offer: Offer) -> bool:
    return parts(offer.candidate)[:2] > NEWEST_TESTED


def _path_problems(offer: Offer) -> list[str]:
    # Use the running version: the package may have been upgraded without a restart.
    before, after = parts(offer.running), parts(offer.candidate)
    if before[:2] == after[:2]:
        return []
    step = STEPS.get((before[:2], after[:2]))
    if step is None:
        steps = describe_steps(offer.running, offer.candidate) or "no upgrade path is known"
        return [f"there is no rolling upgrade from {_name(before)} to {_name(after)}; {steps} ({_DOCS})"]
    if step.khepri and not offer.installed:
        return [f"a new {_name(after)} cannot join {_name(before)}; upgrade the running brokers first"]
    found = []
    if before < step.minimum:
        found.append(
            f"{_name(after)} needs {_name(step.minimum)} or later, but {_name(before)} is running ({_DOCS})"
        )
    if step.flags and offer.flags:
        found.append(
            f"{_name(after)} requires all feature flags, but these are disabled:"
            f" {', '.join(offer.flags)}. Run clusterkit broker restart to enable them"
        )
    return found


def _erlang_problems(offer: Offer) -> list[str]:
    target, (major, minor, _) = parts(offer.candidate), parts(offer.erlang)
    for version, minimum, too_new in ERLANG:
        if target >= version:
            if (major, minor) < minimum:
                return [
                    f"{_name(target)} needs Erlang {minimum[0]}.{minimum[1]}, but would get {offer.erlang}"
                ]
            if too_new and major >= too_new:
                return [f"{_name(target)} does not run on Erlang {too_new}, but would get {offer.erlang}"]
            break
    return []


def _mixed_versions(offers: list[Offer]) -> list[str]:
    running = sorted({parts(offer.running)[:2] for offer in offers})
    return [
        f"the cluster mixes RabbitMQ {a[0]}.{a[1]} and {b[0]}.{b[1]}, which is not supported ({_DOCS})"
        for a, b in pairwise(running)
        if (a, b) not in STEPS
    ]


def _name(version: tuple[int, int, int]) -> str:
    return "RabbitMQ " + ".".join(map(str, version))
