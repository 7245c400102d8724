"""`queue dump celery.delayed` and `queue load` carry delayed tasks with their queues and times."""

from __future__ import annotations

import math
import signal
import time
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterkit.ops.queues import dump, files, shovel
from clusterkit.ops.queues.transport import Message, Publisher, connected
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError
from tests.support.clusters.livecluster import LiveCluster

#: Task id -> its queue, its delay in seconds and its delay queue. The last task has no `eta` header.
TASKS = {"soon": ("cpu", 3_600, 11), "late": ("io", 100_000, 16), "plain": ("io", 50_000, 15)}


def test_dumps_and_loads_delayed_tasks_with_their_times(
    live: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, started = live.model, time.time()
    with connected(model) as connection:
        publisher = Publisher(connection, model)
        for name, (queue, delay, _) in TASKS.items():
            eta = {} if name == "plain" else {"eta": datetime.fromtimestamp(started + delay, UTC).isoformat()}
            publisher.publish(Message(name.encode(), {}, {"id": name, **eta}), queue, delay=delay)

    first, rest = tmp_path / "first", tmp_path / "rest"
    with pytest.raises(InterruptedByUserError, match="saved 1 messages"):
        dump.dump(model, dump.DELAYED, first, lambda _: signal.raise_signal(signal.SIGINT))
    assert dump.dump(model, dump.DELAYED, rest, print) == 2
    assert not any(map(live.waiting, shovel.LEVELS))
    assert files.check(first).complete

    with pytest.raises(BadInputError, match="queues that the cluster lacks: io"):
        dump.load(model.model_copy(update={"queues": {"cpu": model.queues["cpu"]}}), rest, "", print)
    # Two hours later, for the command alone.
    later = SimpleNamespace(time=lambda: time.time() + 7_200, monotonic=time.monotonic)
    monkeypatch.setattr(dump, "time", later)
    assert [dump.load(model, path, "", print).now for path in (first, rest)] == [1, 2]
    passed = math.ceil(time.time() - started)
    with connected(model) as connection, connection.channel() as channel:
        assert channel.basic_get("cpu", no_ack=True).headers["id"] == "soon", "it is overdue"
        for name in ("late", "plain"):
            queue, delay, level = TASKS[name]
            found = Message.received(channel.basic_get(f"celery_delayed_{level}", no_ack=True))
            assert (found.body, DELAY.sub("", found.routing_key)) == (name.encode(), queue)
            assert found.headers.keys() <= {"id", "eta", "x-delivery-count", "x-acquired-count"}
            waits = int(found.routing_key.removesuffix(queue).replace(".", ""), 2)
            assert delay - 7_200 - passed <= waits <= delay - 7_200 + 2
