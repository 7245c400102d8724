"""Flower's record of incidents opens in every later release."""

from __future__ import annotations

from clusterkit.runtime.monitor.flower.incidents import Incidents


def test_opens_the_incidents(sample):
    ((incident, goes_on),) = Incidents(sample("incidents-1") / "incidents.json").since(0)
    assert (incident.what, incident.until - incident.since, goes_on) == (
        "worker node io@h1 is down",
        70,
        False,
    )
