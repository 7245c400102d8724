"""Simulated releases over many run times and rates. docs/reference/releases.md summarizes the results."""

# ruff: noqa: S311, T201

from __future__ import annotations

import os
import random
from collections import Counter

import pytest

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.release.canary_rule import FALSE_ALARM
from tests.support.fakes.canarysim import BAD, GOOD, Behaviour, Host

#: The median run times in seconds, and the tasks per second.
TIMES = (0.01, 0.1, 1, 10, 60, 600)
RATES = (0.1, 1, 5, 50, 500)
#: The number of releases for each behaviour, time and rate. The guide quotes `TEST_SIMULATIONS=20 pytest -s`.
RELEASES = int(os.environ.get("TEST_SIMULATIONS", "1"))
#: The longest run time at which each bad release is nearly always stopped at 5 and at 50 tasks per second.
CAUGHT = {
    "Fails at once": 600,
    "Fails at its end": 10,
    "A fifth fail at once": 1,
    "Hangs": 10,
    "10 times slower": 10,
    "Sends bad arguments": 1,
}


def verdicts(name: str, behaviour: Behaviour) -> dict[tuple[float, float], Counter[str]]:
    """Return the verdicts by run time and rate, and print the percentages of stopped and passed releases."""
    rng = random.Random(name)
    found: dict[tuple[float, float], Counter[str]] = {
        (time, rate): Counter(
            Host(behaviour, time, rate, rng).release(Canary()).verdict for _ in range(RELEASES)
        )
        for time in TIMES
        for rate in RATES
    }
    print(f"\n{name}: {dict(sum(found.values(), Counter()))}; % stopped/passed at {RATES} per second")
    for time in TIMES:
        shares = (
            [100 * found[time, rate][outcome] // RELEASES for outcome in ("stopped", "passed")]
            for rate in RATES
        )
        print(f"{time:>6} s", *(f"{stopped:>5}/{passed:<3}" for stopped, passed in shares))
    return found


def test_stops_at_most_one_percent_of_good_releases() -> None:
    found = {name: verdicts(name, behaviour) for name, behaviour in GOOD.items()}
    total = sum((cell for cells in found.values() for cell in cells.values()), Counter[str]())
    assert total["stopped"] <= FALSE_ALARM * total.total()
    busy = sum((found["The same"][time, rate] for time in TIMES[:3] for rate in RATES[2:]), Counter[str]())
    assert busy["passed"] >= 0.75 * busy.total()


@pytest.mark.parametrize("name", BAD)
def test_stops_a_bad_release_or_does_not_call_it_passed(name: str) -> None:
    found = verdicts(name, BAD[name])
    caught = [found[time, rate] for time in TIMES for rate in (5, 50) if time <= CAUGHT[name]]
    assert sum(shares["stopped"] for shares in caught) >= 0.8 * RELEASES * len(caught)
    total = sum(found.values(), Counter[str]())
    assert total["passed"] <= 0.05 * total.total()
