"""Which version of RabbitMQ may follow which: one broker after the other, or all at once.

From RabbitMQ's documentation, as of version 4.2: https://www.rabbitmq.com/docs/upgrade ("version
upgradability", "feature flags"), https://www.rabbitmq.com/docs/which-erlang. In a rolling upgrade both
versions run side by side, so what may follow each other so may also be mixed, and nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, Literal, Self

from clusterkit.ops.common.errors import PreflightError
from clusterkit.runtime._config.capabilities import TABLE, parts

Series = tuple[int, int]


@dataclass(frozen=True)
class Step:
    """What a step from one series to the next asks for."""

    least: tuple[int, int, int] = (0, 0, 0)
    """The oldest version of the earlier series that will do."""
    flags: bool = True
    """Whether every stable feature flag has to be enabled before: the next series takes them for granted."""
    rolling: bool = True
    """Whether both may run side by side; else all brokers stop at once (module `brokerswitch`)."""


#: 4.3 has no Mnesia any more, which earlier brokers of this kit keep their cluster in. Tried is the step from
#: 4.0, Debian 13's, to 4.3, Debian 14's: a node of 4.3 does not start beside nodes of 4.0, which lack feature
#: flags that it takes for granted.
STEPS: Final[dict[tuple[Series, Series], Step]] = {
    ((3, 8), (3, 9)): Step(flags=False),
    ((3, 9), (3, 10)): Step(flags=False),
    ((3, 10), (3, 11)): Step(),
    ((3, 11), (3, 12)): Step(least=(3, 11, 18)),
    ((3, 12), (3, 13)): Step(),
    ((3, 13), (4, 0)): Step(),
    ((3, 13), (4, 1)): Step(),
    ((3, 13), (4, 2)): Step(),
    ((4, 0), (4, 1)): Step(),
    ((4, 0), (4, 2)): Step(),
    ((4, 0), (4, 3)): Step(rolling=False),
    ((4, 1), (4, 2)): Step(),
}
#: From each version on, the newest first: the least Erlang, and the first that is too new (None: unknown).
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
#: The newest series that the kit was tried with.
TRIED: Final[Series] = TABLE[0][0][:2]
_NEWER: Final = f"is newer than RabbitMQ {TRIED[0]}.{TRIED[1]}, the newest that this kit was tried with"
_HOW = "https://www.rabbitmq.com/docs/upgrade"


@dataclass(frozen=True)
class Offer:
    """What one broker runs, and what its package sources have for it."""

    host: str
    running: str
    """RabbitMQ's version, as the node says."""
    installed: str
    """The package's version."""
    candidate: str
    """The package's version in the sources."""
    order: Literal["newer", "same", "older"]
    """What the candidate is to the one installed."""
    erlang: str
    """The version of Erlang's package after the upgrade."""
    flags: tuple[str, ...] = ()
    """Feature flags that are not enabled."""

    @classmethod
    def of(cls, host: str, node: dict[str, Any], package: dict[str, Any]) -> Self:
        """Take what modules rabbitmq_node (described) and distribution_packages (inspected) found."""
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
        )

    @classmethod
    def of_new(cls, host: str, package: dict[str, Any], others: str) -> Self:
        """Take what module distribution_packages (inspected) found on a host that has no RabbitMQ yet.

        ``others`` is the version that the other brokers run, which it will run beside; empty when none does.
        """
        return cls.of(
            host, {"version": others or package["candidate"], "erlang": "0.0", "flags": ()}, package
        )

    @property
    def due(self) -> bool:
        """Whether the node is to get the candidate: as a package, or by a restart into what is installed."""
        return self.order == "newer" or (
            self.order == "same" and parts(self.running) != parts(self.installed)
        )


def checked(offers: list[Offer], *, allow_untested: bool) -> tuple[str, ...]:
    """Return what has to be said of the brokers' candidates, which they may get.

    Raises:
        PreflightError: they may not; nothing was changed.
    """
    wrong = refusals(offers, allow_untested=allow_untested)
    if wrong:
        raise PreflightError(
            "nothing was changed; the brokers may not get this RabbitMQ:",
            wrong,
            next_step="docs/howto/brokers.md has the ways from version to version",
        )
    untested = sorted({_name(parts(offer.candidate)) for offer in offers if _is_untested(offer)})
    return tuple(
        f"{name} {_NEWER}. Not proven with it: that no task is lost when a broker dies, restarts, is cut off"
        " or is upgraded. Run the drills first"
        for name in untested
    )


def refusals(offers: list[Offer], *, allow_untested: bool = False) -> list[str]:
    """Return, a line each, why these brokers may not get their candidates; empty when they may."""
    found = [line for offer in offers for line in _of_one(offer, allow_untested=allow_untested)]
    targets = {offer.candidate for offer in offers}
    if len(targets) > 1:
        each = ", ".join(f"{offer.host} {offer.candidate}" for offer in offers)
        found.append(
            f"the hosts would not get the same version: {each}. Give all the same package sources, or BUNDLE="
        )
    return found + _mixed(offers)


def at_once(offers: list[Offer]) -> bool:
    """Tell whether all brokers have to stop for their candidates; for offers that are not refused."""
    steps = [STEPS.get((parts(offer.running)[:2], parts(offer.candidate)[:2])) for offer in offers]
    return any(step and not step.rolling for step in steps)


def _of_one(offer: Offer, *, allow_untested: bool) -> list[str]:
    if offer.order == "same" and not offer.due:
        return []
    if offer.order == "older":
        older = f"{offer.candidate} is older than {offer.installed}, which is installed"
        return [f"{offer.host}: {older}: RabbitMQ does not support downgrades"]
    untested = [] if allow_untested else _untested(offer)
    return [f"{offer.host}: {line}" for line in _path(offer) or untested or _erlang(offer)]


def _is_untested(offer: Offer) -> bool:
    return parts(offer.candidate)[:2] > TRIED


def _untested(offer: Offer) -> list[str]:
    if not _is_untested(offer):
        return []
    name = _name(parts(offer.candidate))
    return [f"{name} {_NEWER}; `allow_untested: true` in the inventory lets it in"]


def _path(offer: Offer) -> list[str]:
    # What runs counts, not what is installed: they differ when a package was upgraded without a restart.
    before, after = parts(offer.running), parts(offer.candidate)
    if before[:2] == after[:2]:
        return []
    # What follows the newest that is known is the operator's risk, and not the table's.
    beyond = Step() if before[:2] == TRIED and after[:2] > TRIED else None
    step = STEPS.get((before[:2], after[:2]), beyond)
    is_beside_others = not offer.installed  # a new broker is from its first moment
    if step is None or (is_beside_others and not step.rolling):
        may = _next_after(before[:2])
        return [f"{_name(after)} may not follow {_name(before)} while the cluster runs; {may} ({_HOW})"]
    found = []
    if before < step.least:
        found.append(
            f"{_name(after)} may only follow {_name(step.least)} or later, {_name(before)} runs ({_HOW})"
        )
    if step.flags and offer.flags:
        found.append(
            f"{_name(after)} needs every feature flag enabled before, and these are not:"
            f" {', '.join(offer.flags)}. make broker-restart enables them"
        )
    return found


def _next_after(series: Series) -> str:
    names = [f"{after[0]}.{after[1]}" for before, after in STEPS if before == series]
    return f"next to it are: {', '.join(names)}" if names else "this kit knows none that may"


def _erlang(offer: Offer) -> list[str]:
    target, (major, minor, _) = parts(offer.candidate), parts(offer.erlang)
    for version, least, too_new in ERLANG:
        if target >= version:
            if (major, minor) < least:
                return [f"{_name(target)} needs Erlang {least[0]}.{least[1]}, and would get {offer.erlang}"]
            if too_new and major >= too_new:
                return [f"{_name(target)} does not run on Erlang {too_new}, and would get {offer.erlang}"]
            break
    return []


def _mixed(offers: list[Offer]) -> list[str]:
    """Return which versions run now that may not run together; an upgrade that was given up leaves two."""
    running = sorted({parts(offer.running)[:2] for offer in offers})
    return [
        f"RabbitMQ {a[0]}.{a[1]} and {b[0]}.{b[1]} run in one cluster, and may not ({_HOW})"
        for a, b in pairwise(running)
        if (a, b) not in STEPS or not STEPS[a, b].rolling
    ]


def _name(version: tuple[int, int, int]) -> str:
    return "RabbitMQ " + ".".join(map(str, version))
