"""`clusterkit status` waits for the queues' counts, which the broker lacks just after a deployment."""

from unittest.mock import Mock

import pytest

from clusterkit.ops.cli.cluster import status


@pytest.mark.parametrize(
    ("problems", "counted_from", "timeout", "queries"),
    [((), 0, 60, 1), ((), 3, 60, 4), ((), 99, 60, 13), ((), 3, 0, 1), (("down",), 3, 60, 1)],
    ids=["counted", "counted soon", "never counted", "no timeout", "unhealthy"],
)
def test_repeats_the_query_only_while_a_healthy_broker_lacks_counts(
    monkeypatch, problems, counted_from, timeout, queries
):
    clock = Mock(monotonic=lambda: clock.sleep.call_count)
    monkeypatch.setattr(status, "time", clock)
    answers = [Mock(problems=problems, queues=[Mock(counted=number >= counted_from)]) for number in range(20)]
    assert status.with_counts(Mock(side_effect=answers), timeout) is answers[queries - 1]
