"""An app behaves as on stock Celery with Redis, or `clusterkit check` reports the difference."""

from __future__ import annotations

import contextlib
import functools
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
from keptsettings import EFFECTS

from clusterkit.runtime.release.checks import rules
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.stock.sidebyside import Facts, Kit, Side, documented

pytestmark = [pytest.mark.live_services("flower"), pytest.mark.gate]
LIVE = {"priority_order": "redis"}
ASPECTS = ("runs", "order", "result", "expiry", "signals", "request", "caller", "flower", "times", "log")
PAGE = "differences.md"
#: (A finding's id or `PAGE`, the start of one of its lines) -> patterns for the differences that it reports.
#: A difference reads `ASPECT ID FIELD: STOCK -> KIT`, with `-` for a missing value.
REPORTED = {
    ("priority-levels", "RabbitMQ 4.0 to 4.2"): ["order usual.priorities strict: true -> false"],
    ("overridden-settings", "task_send_sent_event"): [
        # With protocol 1, a worker's events have no arguments.
        r"flower old\.\S+ (args|kwargs|client|exchange): .* -> -$"
    ],
    (PAGE, "crashes"): [
        r"runs usual.crash(.1 count: 1 -> 2| ids)",
        r"(result|expiry|signals|flower|log) usual.crash.1 ",
        r"request usual.crash.1 1\.",
    ],
    (PAGE, "request"): [
        r'request \S+ \d\.delivery_info.exchange: .* -> "celery"$',
        r'(request|result) usual.routes.key \S+: "own.key" -> "default"$',
        r"request \S+ \d\.(headers\.)?(clusterkit|x)-\S+: - -> ",
        r"request \S+ \d\.properties\.(application_headers\.\S+|content_type|content_encoding): - -> ",
        r"request \S+ \d\.properties\.(argsrepr|body_encoding|delivery_(info\.\w+|tag)|origin): .* -> -$",
    ],
    (PAGE, "results"): [
        r"result \S+ clusterkit-\S+: - -> ",
        r"result (rare|old)\.\S+ (name|args|kwargs|worker|retries|queue): - -> ",
        r'result usual.success.hidden args: .* -> "\(\.\.\.\)"',
    ],
    (PAGE, "delays"): [
        r"(flower|times|log|signals) \w+\.(unfinished.waiting|distant.1) .* -> -$",
        r'caller \w+\.distant 0: - -> "DelayTooLongError"',
        r'(request|flower) \w+\.delays.naive \S*eta: "TIME(\+00:00)?" -> "TIME\+',
    ],
    (PAGE, "prefetch"): [
        r"flower \S+ rejected: false -> true",
        r'signals \S+ task_received: \["received"(, "received")*\] -> \["received", "received"',
    ],
    (PAGE, "dead letters"): [
        r"(result|flower) \w+\.undeliverable\.\w+ (?!status|state)",
        r"(signals|log) \w+\.undeliverable.expired (main|received): .* -> -$",
    ],
    (PAGE, "Flower"): [r"flower usual.retries.\w+ retries: (3 -> 2|2 -> 1)$"],
    (PAGE, "Flower's API"): [
        r"flower \S+ (sent: false -> true|(routing_key|uncertain): - -> )",
        r'flower \S+ (eta|expires): "TIME\S+" -> "TIME\+00:00"',
        r'flower \S+ state: "STARTED" -> "IGNORED"',
        r'flower \S+ exception: ("None" -> -|"ExceptionWithTraceback\(\)" -> "TimeLimitExceeded\(3\)")$',
        r'flower (\S+) (parent|parent_id|children): .*"\1".* -> ',
        r'flower (old\.\S+) root(_id)?: - -> "\1"',
        r'flower \w+\.unfinished.waiting (received: true -> false|state: "RECEIVED" -> "PENDING")',
        r'flower rare.rate.2 (eta: - -> |state: "RECEIVED" -> "DEFERRED")',
        r"(flower|times) \w+\.(chains.skipped|failed_chord.body|ignored.2|revoked.1) \w+: - -> ",
    ],
    (PAGE, "idle chords"): [r"expiry \w+\.unfinished\.header\.[djs] hours: 12 -> 180$"],
    (PAGE, "Ignore"): [r"(result|expiry) \w+\.ignored.2 \S+: - -> "],
    (PAGE, "hard time limit"): [
        (
            r'signals \w+\.limits.hard main: .* -> \["errback TimeLimitExceeded", '
            r'"on_failure TimeLimitExceeded", "after_return FAILURE", "task_failure TimeLimitExceeded"\]$'
        )
    ],
    (PAGE, "log"): [
        r'log \S+ received: "(.*)" -> "\1( again)?, N s after \S+ sent it to \w+"$',
        r'log \w+\.success.long succeeded: .* -> ".*x\.\.\."$',
        r'log \S+ printed: "(.*)(printed by.*)" -> "\1\S+\]: \2"$',
    ],
}


@dataclass
class Run:
    """What the workload showed on each side."""

    kit: Kit
    of_stock: Facts
    of_kit: Facts

    def differences(self, patterns: list[str]) -> list[str]:
        """Return the differences that start with one of ``patterns``."""
        return [
            difference
            for difference in self._differences
            if any(re.match(pattern, difference) for pattern in patterns)
        ]

    @functools.cached_property
    def _differences(self) -> list[str]:
        return [
            f"{name}: {self.of_stock.get(name, '-')} -> {self.of_kit.get(name, '-')}"
            for name in sorted({*self.of_stock, *self.of_kit})
            if self.of_stock.get(name) != self.of_kit.get(name)
        ]


@pytest.fixture(scope="module")
def run(cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("sides")
    stock, kit = Side(cluster, folder / "stock"), Kit(cluster, folder / "kit")
    with contextlib.closing(stock), ThreadPoolExecutor() as pool:
        for side in (stock, kit):
            side.start_servers()
            side.start_flower()
        return Run(kit, *pool.map(Side.run, (stock, kit)))


@pytest.mark.parametrize("aspect", ASPECTS)
def test_the_app_behaves_as_on_stock_celery_unless_a_finding_says_otherwise(run: Run, aspect: str) -> None:
    assert any(name.startswith(f"{aspect} ") for name in run.of_stock)
    reported = {difference for patterns in REPORTED.values() for difference in run.differences(patterns)}
    found = [difference for difference in run.differences([f"{aspect} "]) if difference not in reported]
    assert not found, "\n".join(found[:40])


def test_check_reports_each_listed_difference_and_each_still_occurs(cluster: LiveCluster, run: Run) -> None:
    # The variant "rare" differs from these in no finding that is listed.
    report = [
        finding
        for name in ("usual", "old")
        for finding in rules.findings(cluster.model, run.kit.manifest(name))
    ]
    lines = [f"{finding.id} {subject}" for finding in report for subject in finding.subjects]
    lines += [f"{PAGE} {line}" for line in documented()]
    assert [key for key in REPORTED if not any(line.startswith(" ".join(key)) for line in lines)] == []
    # These depend on RabbitMQ's version or on timing.
    occasional = {"RabbitMQ 4.0 to 4.2", "Flower", "prefetch"}
    assert {line for (_, line), case in REPORTED.items() if not run.differences(case)} <= occasional


def test_every_kept_setting_takes_effect_on_both_sides(run: Run) -> None:
    for facts in (run.of_stock, run.of_kit):
        text = "\n".join(f"{name}: {value}" for name, value in facts.items())
        assert [name for name, effect in EFFECTS.items() if not re.search(f"(?m)^{effect}", text)] == []


def test_the_workload_runs_with_and_without_the_fast_path(run: Run) -> None:
    assert {name.partition(".")[0] for name in run.kit.progress("fast path")} == {"usual"}


def test_a_node_starts_although_an_earlier_release_had_another_control_queue_ttl(
    cluster: LiveCluster, run: Run, tmp_path: Path
) -> None:
    """The workload's node of the same name has left its control queue behind."""
    with contextlib.closing(Workers(cluster, "default", tmp_path, "heldapp")) as workers:
        workers.wait_until_ready(workers.launch("heldapp", "--concurrency", "1"))
