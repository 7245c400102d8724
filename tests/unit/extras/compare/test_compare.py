"""The parts of `clusterkit compare`, without running a comparison."""

from __future__ import annotations

import asyncio
import csv
import itertools
import json
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree as ET

import pytest

from clusterkit.extras.compare import chart, measure, report, runs, summary, tables, workloads
from clusterkit.extras.compare.child import Child, ChildError
from clusterkit.extras.compare.measurements import Compared, Comparison, Measurement
from clusterkit.extras.compare.site import page
from clusterkit.extras.compare.variants import VARIANTS, chosen
from clusterkit.extras.comparison import app as comparison_app
from clusterkit.extras.comparison import calls as comparison
from clusterkit.ops.common.errors import ComparisonError
from clusterkit.runtime.errors import BadInputError

MEGABYTES = 1_000_000


def measurement(name: str, seconds: float, *, spread: float = 0.01, **values: Any) -> Measurement:
    """Return three rounds of 100 calls, whose times differ from the median by the fraction ``spread``."""
    variant = next(variant for variant in VARIANTS if variant.name == name)
    values = {"at_once": 2, "calls": 100, "processor": 0.015, "memory": 20 * MEGABYTES, **values}
    factors = (1 - spread, 1, 1 + spread) if seconds else ()
    values.setdefault("rates", tuple(100 / (seconds * factor) for factor in factors))
    values.setdefault("processors", tuple(values["processor"] * factor for factor in factors))
    return Measurement(name, variant.title, variant.kind, seconds=seconds, **values)


def comparison_of(*measurements: Measurement, foreign: float = 0.0) -> Comparison:
    works = (Compared("primes", "cpu", "count the primes <here>", measurements, foreign),)
    machine = {"processor": "a processor", "Python": "3.11"}
    return Comparison(0.0, 2, 3, machine, works, summary.paragraphs(works))


QUIET = comparison_of(
    measurement("plain", 1.5, at_once=1, memory=11 * MEGABYTES),
    measurement("threading", 1.6),
    measurement("multiprocessing", 0.8, processor=0.0155),
    measurement("prefork", 0.82, processor=0.016, servers=0.001, memory=130 * MEGABYTES),
    measurement("gevent", 1.7, servers=0.001),
)


@pytest.mark.parametrize(
    ("text", "calls"),
    [
        ("[]", ((),)),
        ("[30]", ((30,),)),
        ('["a", [1, 2]]', (("a", [1, 2]),)),
        ("[[30], [31, 2]]", ((30,), (31, 2))),
        ("[[[1, 2]]]", (([1, 2],),)),
    ],
)
def test_a_list_is_one_call_and_a_list_of_lists_is_several(
    text: str, calls: tuple[tuple[object, ...], ...]
) -> None:
    assert workloads.read_calls(text) == calls


@pytest.mark.parametrize("text", ["[30", "30", '{"n": 30}'])
def test_refuses_arguments_that_are_not_a_json_list(text: str) -> None:
    with pytest.raises(BadInputError, match="ARGS is"):
        workloads.read_calls(text)


@pytest.mark.parametrize(
    "name",
    [
        "clusterkit.extras.comparison.calls",
        "nowhere:function",
        "clusterkit.extras.comparison.calls:nothing",
        "a b:c",
    ],
)
def test_refuses_a_function_that_cannot_be_imported(name: str) -> None:
    with pytest.raises(BadInputError, match=r"module:function|cannot import the function"):
        workloads.own(name, "[]", None)


def test_a_custom_workload_cycles_through_its_calls() -> None:
    work = workloads.own("clusterkit.extras.comparison.calls:count_primes", "[[0, 3], [0, 4]]", 5)
    assert work.calls == ((0, 3), (0, 4), (0, 3), (0, 4), (0, 3))


@pytest.mark.parametrize(("seconds", "count"), [(0.015, 100), (0.0, 200), (0.001, 200), (60.0, 4)])
def test_the_number_of_calls_follows_from_their_duration(seconds: float, count: int) -> None:
    assert workloads.own_count(seconds) == count


def test_always_includes_the_plain_loop_and_refuses_unknown_systems() -> None:
    assert [variant.name for variant in chosen(["prefork", "ppft"])] == ["plain", "ppft", "prefork"]
    assert chosen([]) == VARIANTS
    with pytest.raises(BadInputError, match="Did you mean 'threading'"):
        chosen(["threadin"])


def test_concurrency_is_auto_unless_given() -> None:
    auto = {variant.name: variant.at_once(2) for variant in VARIANTS}
    assert auto == {
        "plain": 1,
        "threading": 10,
        "multiprocessing": 2,
        "ppft": 2,
        "prefork": 2,
        "threads": 10,
        "asyncio": 100,
        "gevent": 100,
        "eventlet": 100,
        "solo": 1,
    }
    assert {variant.at_once(2, 7) for variant in VARIANTS if variant.kind != "one at a time"} == {7}


def test_the_summary_describes_the_measurements() -> None:
    (text,) = QUIET.reading
    assert "CPU-bound" in text
    assert "Faster than the plain loop in every round: multiprocessing, Celery prefork." in text
    assert "Little or no gain in any round: threading, Celery gevent." in text
    assert "Celery prefork had 0.98 times the rate of multiprocessing (0.96 to 1.00 between" in text
    assert "Celery prefork used 0.7 to 1.3 ms more CPU per call than the plain loop" in text


@pytest.mark.parametrize(("queued", "foreign"), [(1.41, 0.0), (0.0, 0.47)], ids=["no core", "one core"])
def test_draws_no_conclusion_on_a_busy_machine(queued: float, foreign: float) -> None:
    plain, prefork = measurement("plain", 3.0, queued=queued), measurement("prefork", 2.9, processor=0.02)
    assert comparison_of(plain, prefork, foreign=foreign).reading == (
        (
            "primes: No conclusion: the machine was busy, and other programs took 47% of the CPU."
            " Run the comparison again when the machine is idle."
        ),
    )


def test_draws_no_conclusion_from_too_few_rounds() -> None:
    plain, prefork = measurement("plain", 2.0, rates=(50,)), measurement("prefork", 1.0, rates=(100,))
    assert comparison_of(plain, prefork).reading == (
        "primes: No conclusion: that needs at least 3 rounds (--repeats).",
    )


def test_says_so_if_the_rounds_disagree() -> None:
    (text,) = comparison_of(
        measurement("plain", 1.5), measurement("prefork", 1.4, rates=(70, 71, 130))
    ).reading
    assert text.endswith("the rounds disagree or the gain is small: Celery prefork.")


def test_two_runs_with_a_similar_round_never_reach_opposite_verdicts() -> None:
    verdicts: dict[float, set[str]] = {}
    for plain in itertools.combinations_with_replacement((60, 95, 100), 3):
        for rates in itertools.combinations_with_replacement((70, 100, 118, 122, 133, 137, 190), 3):
            result = measurement("prefork", 1.0, rates=rates)
            work = Compared("primes", "cpu", "", (measurement("plain", 1.0, rates=plain), result))
            for rate, baseline in itertools.product(rates, plain):
                verdicts.setdefault(rate / baseline, set()).add(summary.verdict(work, result))
    faster = min(ratio for ratio, seen in verdicts.items() if "faster" in seen)
    no_gain = max(ratio for ratio, seen in verdicts.items() if "no gain" in seen)
    assert faster > 1.1 * no_gain


@pytest.mark.parametrize("processor", [0.0, 0.0149, 0.0152])
def test_reports_no_extra_cpu_time_within_or_below_the_spread(processor: float) -> None:
    (text,) = comparison_of(
        measurement("plain", 1.5), measurement("prefork", 0.8, processor=processor)
    ).reading
    assert "more CPU" not in text
    assert not re.search(r"-\d", text)


def test_the_table_shows_the_slowest_and_the_fastest_round() -> None:
    (work,) = comparison_of(measurement("plain", 1.4, rates=(71, 130, 70))).works
    assert dict(zip(tables.HEAD, tables.cells(work, work.plain), strict=True))["spread"] == "70-130"


@pytest.mark.parametrize(
    ("cores", "count", "calls"), [(2, None, [60, 12, 6]), (8, None, [64, 16, 8]), (2, 5, [5, 5, 5])]
)
def test_the_cpu_workload_has_three_sizes_whose_calls_divide_among_the_cores(
    cores: int, count: int | None, calls: list[int]
) -> None:
    works = workloads.cpu_works(cores, count)
    assert [len(work.calls) for work in works] == calls
    (short,), (medium,), (long,) = ({stop - start for start, stop in work.calls} for work in works)
    assert (medium / short, long / medium) == pytest.approx((10, 10), rel=0.1)


def test_the_chart_plots_the_gain_of_each_system_that_ran_at_every_size() -> None:
    short = (measurement("plain", 0.5), measurement("ppft", 0.3), measurement("prefork", 1.0))
    long = (
        measurement("plain", 50),
        measurement("ppft", 0.0, problem="timed out"),
        measurement("prefork", 26),
        measurement("gevent", 51),
    )
    works = (Compared("short", "cpu", "", short), Compared("long", "cpu", "", long))
    root = ET.fromstring(chart.svg(replace(QUIET, works=works)))  # noqa: S314 - made here
    lines = ["".join(element.itertext()) for element in root if "gain" in element.get("class", "")]
    assert lines == ["Celery prefork: 0.5x, 1.9x"]
    assert {"5 ms", "500 ms"} <= set(root.itertext())


def test_the_crawl_grows_with_the_concurrency_unless_its_size_is_given() -> None:
    for count, expected in ((None, [6, 12, 60]), (7, [7, 7, 7])):
        work = workloads.crawl("http://site", count)
        assert [len(work.calls_for(at_once)) for at_once in (1, 2, 100)] == expected


def test_a_process_that_timed_out_answers_no_later_request() -> None:
    with Child("runner") as child:
        with pytest.raises(ChildError, match="timed out"):
            child.reply(0)
        with pytest.raises(ChildError, match="died"):
            child.request(f"{json.dumps({'variant': 'plain', 'paths': []})}\ndigests", 120)


def test_a_variant_with_other_results_is_a_problem_and_no_winner() -> None:
    found = comparison_of(
        measurement("plain", 1.5),
        measurement("threading", 1.4),
        measurement("ppft", 0.1, problem="3 results differ"),
    )
    assert found.problems == ["primes, Parallel Python: 3 results differ"]
    assert not any("Parallel Python" in sentence for sentence in found.reading)


def test_reports_a_variant_that_failed(tmp_path: Path) -> None:
    found = comparison_of(
        measurement("plain", 1.5), measurement("ppft", 0.0, problem="no response within 60 s")
    )
    report.write(found, tmp_path)
    assert tables.cells(found.works[0], found.works[0].measurements[1])[-1] == "failed"
    assert "no response within 60 s" in (tmp_path / report.PAGE).read_text()


def test_the_report_is_complete_and_self_contained(tmp_path: Path) -> None:
    report.write(QUIET, tmp_path)
    rows = list(csv.DictReader((tmp_path / report.TABLE).open()))
    assert [(row["variant"], row["times_plain"]) for row in rows][2] == ("multiprocessing", "1.875")
    assert len(json.loads((tmp_path / report.DATA).read_text())["works"][0]["measurements"]) == 5
    html = (tmp_path / report.PAGE).read_text()
    assert "&lt;here&gt;" in html
    assert "<here>" not in html
    assert not {"<script", "src=", "href="} & set(html.split())


def test_the_chart_has_a_bar_for_each_variant_and_panel() -> None:
    root = ET.fromstring(chart.svg(QUIET))  # noqa: S314 - made here
    bars = [element for element in root.iter() if element.get("class") in {"plain", "local", "celery"}]
    assert len(bars) == 3 * len(QUIET.works[0].measurements)
    assert "green: Celery's pools" in "".join(root.itertext())


def test_a_celery_pool_keeps_its_colour_without_server_cpu_time() -> None:
    found = chart.svg(comparison_of(measurement("plain", 1.5), measurement("solo", 1.6)))
    assert 'class="celery"' in found
    assert 'class="local"' not in found
    celery = comparison_of(measurement("plain", 1.5), measurement("prefork", 0.8)).works[0].measurements[1]
    assert (celery.celery, measurement("ppft", 0.8).celery) == (True, False)


def test_fewer_results_than_the_plain_loops_are_a_problem() -> None:
    def trial(*digests: str, calls: int = 2) -> measure._Trial:
        child: Any = SimpleNamespace(request=lambda *_: {"digests": list(digests)})
        return measure._Trial(measure.System(VARIANTS[0], 1, child, [], []), calls)

    plain = trial("a", "b")
    problems = []
    for other in (plain, trial("a", "b", "a", calls=3), trial("a"), trial("a", "c")):
        measure._verify_results(other, plain)
        problems.append(other.problem)
    assert problems == [
        "",
        "",
        "1 results of 2 calls",
        "1 of 2 results differ from the plain loop's, starting with call 2",
    ]


def test_the_builtin_workloads_compute_correct_results() -> None:
    assert comparison.count_primes(0, 100) == 25
    assert 'href="/0"' in page(3, 4)


def test_the_worker_calls_nothing_that_make_compare_has_not_allowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLUSTERKIT_HOME", str(tmp_path))
    comparison_app._allow.cache_clear()
    with pytest.raises(PermissionError, match="os:getcwd may not be called here"):
        comparison_app.call("os:getcwd", [])
    allowed = {"functions": ["clusterkit.extras.comparison.calls:count_primes"], "paths": []}
    (tmp_path / comparison_app.ALLOWED_FILE).write_text(json.dumps(allowed))
    assert comparison_app.call("clusterkit.extras.comparison.calls:count_primes", [0, 10]) == 4
    with pytest.raises(PermissionError):
        comparison_app.call("os:getcwd", [])
    comparison_app._allow.cache_clear()


def test_the_async_versions_of_the_workloads_return_the_same_results() -> None:
    with Child("site", "0", "3") as site:
        for work in (workloads.crawl(site.read_line(120), 3), workloads.cpu_works(1, 1)[0]):
            call = work.function, work.calls[0]
            assert asyncio.run(comparison.invoke_async(*call)) == comparison.invoke(*call)


def test_reports_why_the_test_site_did_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "PAGE_DELAY", "not a number")
    with (
        pytest.raises(ComparisonError, match=r"test website .* did not start: .*ValueError"),
        runs._builtin_workloads(runs.Wanted("io"), 2),
    ):
        pass
