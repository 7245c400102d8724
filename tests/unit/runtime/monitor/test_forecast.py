"""The forecast of a full result store. A real store gets the results that hours of traffic leave behind."""

from __future__ import annotations

import json
import random
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import forecast
from clusterkit.runtime.monitor.forecast import Forecast, Key
from tests.support.servers import resultstore

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.support.servers.resultstore import Store

HOUR = 3600
DAY = 24 * HOUR


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with resultstore.running(tmp_path, replicated=False) as running:
        yield running


def forecast_after(store: Store, hours: int, usage: float, role: str = "flower") -> Forecast:
    """Return the forecast for a store that ``hours`` of steady traffic have filled to ``usage``."""
    admin: Any = store.admin(store.addresses[0])
    with admin.pipeline(transaction=False) as pipeline:
        for number in range(2000):
            result = {"name": "ping"} if number % 3 else {"name": "report", "result": "x" * 30_000}
            pipeline.set(
                f"celery-task-meta-{number}", json.dumps(result), ex=DAY - number * hours * HOUR // 2000
            )
        pipeline.execute()
    admin.config_set("maxmemory", int(admin.info()["used_memory"] / usage))
    with store_client(store.file(role), retry_for=0, timeout=60) as client:
        return forecast.read(client, admin.info(), DAY)


def test_warns_before_half_full_and_names_the_task_with_the_most_bytes(store: Store) -> None:
    outlook = forecast_after(store, hours=4, usage=0.4)
    assert outlook.full_in == pytest.approx(6 * HOUR, rel=0.75)
    assert outlook.task == "report"


@pytest.mark.parametrize(
    ("hours", "usage"), [(24, 0.6), (18, 0.45), (1, 0.2)], ids=["level", "levelling", "burst"]
)
def test_a_store_with_enough_room_gets_no_warning(store: Store, hours: int, usage: float) -> None:
    assert forecast_after(store, hours, usage).full_in is None


def test_a_full_store_still_names_the_task(store: Store) -> None:
    outlook = forecast_after(store, hours=4, usage=1.2)
    assert (outlook.full_in, outlook.task) == (0, "report")


def test_a_store_that_denies_sampling_gets_no_forecast(store: Store) -> None:
    assert forecast_after(store, hours=4, usage=0.4, role="worker") == Forecast()


def day_of_results() -> list[Key]:
    ages = random.Random(0).sample(range(DAY), 1000)  # noqa: S311 - test data
    return [Key(b"%d" % age, 500, DAY - age, age) for age in ages]


def test_one_large_new_result_is_no_trend() -> None:
    results = [*day_of_results(), Key(b"large", 10**7, DAY - 5, 5)]
    assert forecast.predict(results, 600, 400, DAY)[0] is None


def test_old_results_do_not_look_new_after_result_expires_was_lowered() -> None:
    _, window = forecast.predict(day_of_results(), 600, 400, DAY // 2)
    assert window > DAY // 2


def test_a_surge_on_a_level_store_is_forecast_net_of_expiry() -> None:
    surge = [Key(b"new%d" % age, 500, DAY - age, age) for age in range(0, 2 * HOUR, 24)]
    full_in, _ = forecast.predict([*day_of_results(), *surge], 1300, 900, DAY)
    assert full_in == pytest.approx(6 * HOUR, rel=0.1)  # 150 more an hour; 4.7 hours without expiry
