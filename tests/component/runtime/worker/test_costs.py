"""What each pool measures of a run, and the table that is made of it. Leaks are tested on a live cluster."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from celery.app.trace import trace_ok_t
from steppedworker import Start

from clusterkit.runtime._profiling import heap
from clusterkit.runtime._queues.costs import shown, table
from clusterkit.runtime._worker.execute import batches
from clusterkit.runtime._worker.node import costs
from clusterkit.runtime.contract.counters import OTHER, Cost, Counts, Report
from clusterkit.runtime.errors import BadInputError


@pytest.mark.parametrize("pool", ["prefork", "unbatched", "solo", "threads", "gevent"])
def test_measures_each_run_once_whatever_its_outcome(start_worker: Start, pool: str) -> None:
    worker = start_worker(pool, 1 if pool == "solo" else 2)
    worker.send("a b c d e", b="fail", c="reject")
    worker.settled("a b c d e")
    ((name, cost),) = (costs.meter.read() or {}).items()
    assert (name, cost.runs, cost.seconds > 0) == ("short", 5, True)
    assert cost.cpu is None if pool == "gevent" else cost.cpu
    assert (cost.peak is None) == (pool in {"threads", "gevent"})


def test_costs_outlive_a_process_and_include_the_fast_path(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FAST_PATH_INTERVAL", 100.0)
    monkeypatch.setattr(batches, "SPAN", 100.0)
    worker = start_worker()
    worker.send("a b", b="die")
    assert worker.settled("a b") == ["ack", "requeue"]
    with worker.fast_path() as deliver:
        deliver("c d")
        worker.until(lambda: worker.consumer.fast_path_count == 2)
    assert (costs.meter.read() or {})["short"].runs == 3


@pytest.mark.parametrize(("too_slow", "size", "samples"), [(100, 1, 2), (0, 1, 0), (100, None, 0)])
def test_samples_a_few_runs_unless_the_heap_is_too_large_or_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch, too_slow: float, size: int | None, samples: int
) -> None:
    monkeypatch.setattr(heap, "in_use", lambda: size)
    monkeypatch.setattr(costs, "_TOO_SLOW", too_slow)
    monkeypatch.setattr(costs, "_SHARE", 1e-15)
    meter, task = costs.Meter(), SimpleNamespace(name="pay")
    meter.prepare({"pay": task}, SimpleNamespace(uses_semaphore=True))
    meter.allow_samples()
    run = meter.wrap(task, lambda: trace_ok_t(1, None, 0.1, "1"))
    run(), run(), run()
    assert not (meter.read() or {})["pay"].samples, "a new process allocates memory for itself"
    assert [run().retstr for _ in range(20)] == ["1"] * 20
    assert (meter.read() or {})["pay"].samples == samples


@pytest.mark.parametrize(
    ("kept", "expected"),
    [
        pytest.param([1, 3, 2, 1], 0, id="Celery's own objects"),
        pytest.param([32], None, id="one sample"),
        pytest.param([30, 1], 0, id="one allocation"),
        pytest.param([1, 500, 1, 900, 1], 0, id="separate allocations"),
        pytest.param([200, -200, 200], 0, id="a buffer"),
        pytest.param([15, 15, 15], 15, id="a leak"),
        pytest.param([15, 900, 15], 15, id="a leak and one allocation"),
    ],
)
def test_reports_only_memory_growth_that_repeats(
    monkeypatch: pytest.MonkeyPatch, kept: list[int], expected: int | None
) -> None:
    """``kept`` has the KiB that each sampled run leaves allocated, and ``expected`` is in KiB per run."""
    sizes: list[int] = []

    def keep(size: int) -> Any:
        sizes.append(size * 1024)
        return trace_ok_t(1, None, 0.1, "1")

    monkeypatch.setattr(heap, "in_use", lambda: sum(sizes))
    monkeypatch.setattr(costs, "_EARLY_RUNS", range(100))
    monkeypatch.setattr(costs, "_TOO_SLOW", 100)
    meter, task = costs.Meter(), SimpleNamespace(name="add")
    meter.prepare({"add": task}, SimpleNamespace(uses_semaphore=True))
    meter.allow_samples()
    run = meter.wrap(task, keep)
    for size in (0, 0, *kept):
        run(size)
    (row,) = table({"a@h1": report("prefork", meter.read())}, "task")["tasks"]
    assert row["memory"] == (expected and expected * 1024)


def test_peak_growth_adds_up_a_slow_leak_but_not_the_warm_up_of_many_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mib, meter = 2**20, costs.Meter()
    growth = {"warms up": [4 * mib, mib, 0], "leaks": [mib] * 12}
    tasks = {name: SimpleNamespace(name=name) for name in growth}
    meter.prepare(tasks, SimpleNamespace(uses_semaphore=True))
    for name, sizes in [*growth.items()] * 8:  # each process wraps the task
        monkeypatch.setattr(meter, "_raise_peak", iter(sizes).__next__)
        run = meter.wrap(tasks[name], int)
        for _ in sizes:
            run()
    peaks = {name: cost.peak for name, cost in (meter.read() or {}).items()}
    assert peaks == {"warms up": 0, "leaks": 8 * 12 * mib}


def test_peak_growth_shows_a_leak_after_a_run_that_has_freed_more_memory() -> None:
    mib, kept = 2**20, []

    def use(size: int) -> mmap.mmap:
        memory = mmap.mmap(-1, size * mib)  # unlike `malloc`, this cannot reuse what other tests have freed
        memory[::4096] = b"x" * (size * mib // 4096)
        return memory

    bodies: dict[str, Callable[[], object]] = {
        "first": lambda: kept.append(use(30)),
        "large": lambda: use(100).close(),
        "leaks": lambda: kept.append(use(30)),
    }
    meter, tasks = costs.Meter(), {name: SimpleNamespace(name=name) for name in bodies}
    meter.prepare(tasks, SimpleNamespace(uses_semaphore=True))
    for name, body in bodies.items():
        meter.wrap(tasks[name], body)()
    peaks = {name: (cost.peak or 0) / mib for name, cost in (meter.read() or {}).items()}
    assert peaks == pytest.approx({"first": 0, "large": 0, "leaks": 30}, abs=10)


def report(pool: str, measured: dict[str, Cost] | None, **started: int) -> Report:
    tasks = {task: Counts(started=number) for task, number in started.items()}
    return Report(pool, "r1", 1, 0, (), final=False, tasks=tasks, costs=measured)


def test_table_adds_up_the_nodes_of_a_pool_and_sorts_unknown_figures_last() -> None:
    reports = {
        "a@h1": report("prefork", {"pay": Cost(2, 4, 1, 1, -300)}, pay=2, hung=1),
        "a@h2": report("prefork", {"pay": Cost(6, 4, 3, 2, 0), "rare": Cost(2, 1, 1, 1, 5)}, pay=6, other=2),
        "b@h1": report("gevent", {"pay": Cost(1, 9, None, 0, 0)}, pay=1),
        "old@h1": report("prefork", None, pay=50),
    }
    found = table(reports, "memory")
    keys = ("task", "pool", "runs", "failed", "mean_time", "mean_cpu", "memory")
    assert [tuple(row[key] for key in keys) for row in found["tasks"]] == [
        ("rare", "prefork", 2, None, 0.5, 0.5, 5),
        ("pay", "prefork", 8, 0, 1, 0.5, -100),
        ("hung", "prefork", 1, 0, None, None, None),
        ("pay", "gevent", 1, 0, 9, None, None),
    ]
    assert OTHER in reports["a@h2"].tasks
    expected = ("old@h1", "running tasks", "A thread", "unknown on gevent", "without a sample")
    notes = zip(expected, found["notes"], strict=True)
    assert all(words in note for words, note in notes)
    assert table({}, "task")["notes"] == ["No worker node has reported in the last minute."]


def test_table_names_the_tasks_whose_samples_do_not_explain_their_peak_growth() -> None:
    mib = 2**20
    measured = {
        "leaks always": Cost(100, 1, 1, 3, 3 * mib, 100 * mib),
        "leaks sometimes": Cost(100, 1, 1, 3, 3_000, 30 * mib),
        "only fails": Cost(100, 1, 1, 0, 0, 50 * mib),
        "ordinary": Cost(100, 1, 1, 3, 0, 2 * mib),
    }
    found = table({"a@h1": report("prefork", measured), "a@h2": report("prefork", measured)}, "peak")
    assert [row["peak"] / mib for row in found["tasks"]] == [200, 100, 60, 4]
    assert any("the peak growth of only fails, leaks sometimes. " in note for note in found["notes"])


def test_table_names_the_tasks_whose_failed_column_omits_requeued_or_rejected_calls() -> None:
    node = report("prefork", {}, crashes=6, rejects=1, raises=1, works=1)
    node.tasks["crashes"].requeued, node.tasks["rejects"].rejected, node.tasks["raises"].failed = 6, 1, 1
    notes = table({"a@h1": node, "a@h2": node}, "failed")["notes"]
    assert any("requeued or rejected calls of crashes, rejects, such as" in note for note in notes)


def test_table_refuses_an_unknown_column() -> None:
    with pytest.raises(BadInputError, match="cannot sort by 'ram'"):
        table({}, "ram")


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("memory", 0, "< 8 KiB"),
        ("peak", 0, "< 10.0 MiB"),
        ("memory", 15 * 1024, "+15 KiB"),
        ("memory", 3 * 2**20, "+3.0 MiB"),
        ("cpu", 0.0123, "12.3 ms"),
        ("time", 7_300, "2h 1m"),
        ("cpu", None, "unknown"),
    ],
)
def test_formats_figures(key: str, value: Any, text: str) -> None:
    assert shown(key, value) == text
