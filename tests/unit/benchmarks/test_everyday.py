"""Tests for the names of the workloads of `everyday`, and for its tables."""

from __future__ import annotations

from tests.benchmarks.everyday import tables, works
from tests.benchmarks.everyday.run import Result
from tests.benchmarks.everyday.systems import KIT, STOCK


def test_suffixes_choose_the_pool_the_interface_and_the_size() -> None:
    large, loop = works.select(["argument-10mb-threads-env-tenth", "loop-tenth"]).values()
    assert (large.queue, large.interface, large.size, large.count) == ("threads", "env", 10**6, 2)
    assert (loop.queue, loop.interface, loop.count) == ("default", "", 200)


def test_the_matrix_has_every_pool_and_interface() -> None:
    matrix = works.select(["matrix"]).values()
    assert {work.queue for work in matrix} == {"default", *works.POOLS}
    assert {work.interface for work in matrix} == {"", *works.INTERFACES}


def test_the_summary_leaves_out_what_stock_celery_lacks() -> None:
    costs = {"loop": 2.0, "retry": 8.0, "keys": 100.0}
    results = [Result(name, KIT, 1, 1.0, {"workers": cost}, 0) for name, cost in costs.items()]
    results += [Result(name, STOCK, 1, 1.0, {"workers": 1.0}, 0) for name in costs]
    text = tables.markdown(works.select(costs), results)
    assert "geometric mean 4.00; highest `retry` 8.00, `loop` 2.00." in text


def test_growth_compares_whole_runs() -> None:
    small = Result("loop-tenth", KIT, 200, 0.5, {"workers": 2.0}, 0.1)
    large = Result("loop", KIT, 2_000, 4.0, {"workers": 3.0}, 20.0)
    text = tables.markdown(works.select(["loop-tenth", "loop"]), [small, large])
    assert "| loop: clusterkit | 8.0 | 15.0 | 4.0 | 5.00 to 20.0 |" in text
