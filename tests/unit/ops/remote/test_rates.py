"""What a person sees of metrics that are read again and again."""

from __future__ import annotations

import pytest

from clusterkit.ops.remote.models import UNRESPONSIVE
from clusterkit.ops.remote.rates import Figures, Watch

_NODE = 'node="cpu@h1"'
_WORKER = f'{_NODE},worker="cpu@h1"'


def said(began: int = 0, *, busy: int = 1, ready: int = 0, finished: int = 0, more: str = "") -> str:
    """Return the metrics of a cluster with a queue and a worker node, which began so many tasks."""
    return f"""\
clusterkit_source_up{{source="broker"}} 1
clusterkit_node_up{{{_NODE}}} 1
clusterkit_node_consuming{{{_NODE}}} 1
clusterkit_worker_slots{{{_WORKER}}} 4
clusterkit_worker_busy_slots{{{_WORKER}}} {busy}
clusterkit_tasks_started_total{{{_WORKER},task="shop.pay"}} {began}
clusterkit_queue_messages_ready{{queue="cpu"}} {ready}
clusterkit_queue_messages_acknowledged_total{{queue="cpu"}} {finished}
{more}"""


def watched(*texts: str, drained: tuple[str, ...] = (), watch: Watch | None = None) -> Figures:
    """Return the figures after ``texts``, which were read five seconds apart."""
    watch = watch or Watch()
    return [watch.take(text, 5.0 * number, drained) for number, text in enumerate(texts)][-1]


def test_what_came_and_went_is_told_by_the_second() -> None:
    found = watched(said(100), said(100, ready=30, finished=10), said(150, ready=50, finished=20))
    assert [(task.name, task.began) for task in found.tasks] == [("shop.pay", 5.0)]
    assert [(queue.came, queue.finished, queue.trend) for queue in found.queues] == [(7.0, 2.0, (0, 30, 50))]
    (node,) = found.nodes
    assert (node.name, node.busy, node.slots, node.began, node.problem) == ("cpu@h1", 1, 4, 5.0, "")


def test_nothing_is_told_by_the_second_before_two_reports_are_there() -> None:
    found = watched(said(100), said(150))
    assert [task.began for task in found.tasks] == [None]
    assert [queue.came for queue in found.queues] == [None]


def test_a_node_that_was_silent_has_not_run_all_its_tasks_at_once() -> None:
    away = said().replace(_WORKER, f'{_NODE},worker="cpu.b@h1"')
    found = watched(said(100), away, said(90_000), said(90_010), said(90_020))
    assert [task.began for task in found.tasks] == [1.0]


def test_a_node_that_began_anew_counts_from_0() -> None:
    assert [task.began for task in watched(said(100), said(100), said(20)).tasks] == [2.0]


def test_who_does_not_answer_is_named_and_the_others_go_on() -> None:
    away = 'clusterkit_source_up{source="results"} 0\nclusterkit_queue_messages_ready{queue="cpu"} 3\n'
    watch = Watch()
    found = watched(said(100), said(150), said(200), away, watch=watch)
    assert found.silent == ("results",)
    assert [(queue.ready, queue.came) for queue in found.queues] == [(3, None)]
    again = watched(said(900), said(900), said(910), watch=watch)
    assert [task.began for task in again.tasks] == [1.0]


def test_nodes_that_run_nothing_say_why() -> None:
    other = """\
clusterkit_node_up{node="io@h1"} 0
clusterkit_node_up{node="mail@h1"} 1
clusterkit_node_consuming{node="mail@h1"} 0
"""
    found = watched(*[said(7, busy=4, more=other)] * 26, drained=("cpu@h2",))
    assert {node.name: node.problem for node in found.nodes} == {
        "cpu@h1": "full for 2m",
        "io@h1": UNRESPONSIVE,
        "mail@h1": "takes no tasks",
        "cpu@h2": "drained",
    }


def test_the_wait_is_that_of_95_of_100() -> None:
    def waits(*counts: int) -> str:
        ends = zip(("0.01", "0.05", "0.25", "1.0", "5.0", "+Inf"), counts, strict=True)
        name = "clusterkit_task_wait_seconds_bucket"
        lines = (f'{name}{{{_WORKER},task="shop.pay",le="{end}"}} {count}\n' for end, count in ends)
        return said(more="".join(lines))

    before = waits(7, 7, 7, 7, 7, 7)
    assert [node.waited for node in watched(before, before, before).nodes] == [None]
    found = watched(before, before, waits(7, 7, 7, 97, 107, 107))
    assert [node.waited for node in found.nodes] == [pytest.approx(3.0)]


def test_dead_letters_are_no_queue_without_consumers() -> None:
    letters = """\
clusterkit_queue_messages_ready{queue="celery.dead"} 12
clusterkit_dead_letters_total{queue="cpu",reason="rejected"} 40
"""
    now = letters.replace("40", "43")
    found = watched(said(ready=1, more=letters), said(ready=1, more=letters), said(ready=1, more=now))
    assert (found.dead_letters, found.dead_letters_lately) == (12, 3)
    assert {queue.name: queue.is_left_alone for queue in found.queues} == {"cpu": True, "celery.dead": False}
