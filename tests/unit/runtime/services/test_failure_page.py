"""The failure page retries only the selected row, and limits how much it reads from the broker."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.runtime._config.counters import SENT
from clusterkit.runtime._queues.dead_message import DEAD
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.services.flower import failures as failure_page
from tests.unit.ops.queues.test_dead_letters import FILE, DeadLetters, dead_letter, tags

RETRY_FILE: Any = SimpleNamespace(**vars(FILE), queues=("cpu",), broker_url="amqp://")
APP: Any = SimpleNamespace(conf=SimpleNamespace(clusterkit_cluster_file=RETRY_FILE))


@pytest.fixture
def dead(monkeypatch: pytest.MonkeyPatch) -> DeadLetters:
    found = DeadLetters()
    monkeypatch.setattr(failure_page, "_connected", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(failure_page, "SoleReader", lambda *_: found)
    monkeypatch.setattr(failure_page, "Publisher", lambda *_: found)
    monkeypatch.setattr(failure_page, "check_queue", lambda *_: found.ready)
    return found


def test_retries_only_the_selected_row_of_a_reused_id(dead: DeadLetters) -> None:
    headers: list[dict[str, Any]] = [{"id": "reused", SENT: sent} for sent in (1.5, 2.5)]
    dead.queued = [dead_letter(number, **one) for number, one in enumerate(headers)]
    row = failure_page.search(APP, RETRY_FILE, DEAD, "").rows[0]
    assert failure_page.retry(APP, RETRY_FILE, DEAD, row["id"], row["sent"])
    with pytest.raises(BadInputError, match="already retried"):  # a second click
        failure_page.retry(APP, RETRY_FILE, DEAD, row["id"], row["sent"])
    assert (tags(dead.queued), len(dead.replayed)) == ([0], 1)


def test_shows_only_the_length_of_a_queue_that_exceeds_the_prefetch_limit(dead: DeadLetters) -> None:
    dead.queued = [dead_letter(1)] * 65_536
    dead.before = lambda _: pytest.fail("a message was read")
    with pytest.raises(BadInputError, match="there are 65,536 dead letters"):
        failure_page.search(APP, RETRY_FILE, DEAD, "")


def test_refuses_a_fourth_request_and_leaves_gaps_for_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps: list[float] = []
    monkeypatch.setattr(failure_page, "time", SimpleNamespace(monotonic=lambda: 1.0, sleep=sleeps.append))
    throttle = failure_page.Throttle()

    async def requests() -> list[Any]:
        burst = await asyncio.gather(*(throttle.run(str, one) for one in range(4)), return_exceptions=True)
        return [*burst, await throttle.run(str, "later")]

    *served, refused, later = asyncio.run(requests())
    assert (served, type(refused), later) == (["0", "1", "2"], ClusterkitError, "later")
    assert sleeps == [0, 0.5, 0.5, 0.5]
