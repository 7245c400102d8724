"""Generated calls have the same effects and final states as on stock Celery, except for `LISTED`.

All examples are in flight at once, so Hypothesis does not shrink them. A failure shows the shortest ones.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from clusterkit.runtime.contract.queues import DELAY_PREFIX
from tests.support.clusters import everypool, livecluster
from tests.support.harness import ROOT, WAIT_TIMEOUT
from tests.support.stock.sidebyside import Kit, Side, documented

pytestmark = pytest.mark.live_services()
APP = "generatedapp"
#: An example's number -> "LABEL EFFECT" -> its count, and "LABEL state" -> the stored state and result.
Facts = dict[int, dict[str, Any]]


class Listed(NamedTuple):
    """An intended difference."""

    #: The start of its line in docs/reference/differences.md.
    line: str
    #: An effect that a step of the example, not a callback, must have on stock Celery; "" for any.
    cause: str
    #: A regular expression for the lines of `describe` that it explains. TASK is the label of that step.
    difference: str


#: The steps that would wait forever fail, and error callbacks run.
DEPENDENTS = r"[\d.]+ state: - -> (FAILURE|REVOKED) \w+|\S+\.errback (state: - -> .*|.* \(more\))"
LISTED = [
    Listed("dead letters", "", r"\S+ state: FAILURE NotRegistered -> FAILURE DeadLetterError"),
    Listed("dead letters", "task_unknown", DEPENDENTS),
    Listed("nested chords", "is a nested chord", DEPENDENTS),
    Listed("dead letters", "task_revoked", f"{DEPENDENTS}|TASK task_revoked: 1 -> -"),
    Listed("workflows", "", r"[\d.]+ state: - -> (FAILURE|REVOKED) \w+"),
    Listed("Ignore", "raises Ignore", DEPENDENTS),
    Listed("ignore_result", "has ignore_result in a chord", "TASK state: - -> .*"),
    Listed(
        "results: one that cannot be stored",
        "task_failure EncodeError",
        r"(TASK\.link|\d+\.1) (.*: 1 -> -|state: SUCCESS \S+ -> FAILURE EncodeError)",
    ),
]


def facts_of(side: Side) -> Facts:
    facts = dict[str, Any](Counter(" ".join(record) for record in side.records() if record[0] != "progress"))
    with side.store() as store:
        keys = [*store.scan_iter("celery-task-meta-*_", 10_000)]
        for meta in map(json.loads, store.mget(keys)):
            result = meta["result"]
            outcome = result["exc_type"] if isinstance(result, dict) else result
            facts[f"{meta['task_id'].rstrip('_')} state"] = f"{meta['status']} {outcome}"
    by_example: Facts = defaultdict(dict)
    for name, value in facts.items():
        by_example[int(re.split(r"\D", name)[0])][name] = value
    return by_example


def describe(name: str, stock: Any, kit: Any) -> str:
    """Return a difference as `LABEL EFFECT: STOCK -> KIT`, with `-` for nothing."""
    is_more = isinstance(kit, int) and kit > (stock or 0)
    return f"{name}: {stock or '-'} -> {kit or '-'}{' (more)' if is_more else ''}"


def unlisted(stock: dict[str, Any], kit: dict[str, Any]) -> list[str]:
    """Return the differences between the facts of one example that `LISTED` does not explain."""
    patterns = [
        listed.difference.replace("TASK", re.escape(label))
        for label, effect in (name.split(" ", 1) for name in stock if stock != kit)
        for listed in LISTED
        if listed.cause in {effect, ""} and label[-1].isdigit()
    ]
    differences = [
        describe(name, stock.get(name), kit.get(name))
        for name in sorted({*stock, *kit})
        if stock.get(name) != kit.get(name)
    ]
    return [line for line in differences if not any(re.fullmatch(pattern, line) for pattern in patterns)]


def report(examples: list[Any], stock: Facts, kit: Facts) -> list[str]:
    """Return each example that differs, with its differences. The shortest is first."""
    texts = [
        "\n  ".join([json.dumps(example), *lines])
        for number, example in enumerate(examples)
        if (lines := unlisted(stock[number], kit[number]))
    ]
    return sorted(texts, key=len)


def reaches(side: Side, condition: Callable[[], bool]) -> bool:
    """Return whether ``condition`` holds before ``side`` has had no new kind of effect for `WAIT_TIMEOUT`."""
    count, deadline = 0, time.monotonic() + WAIT_TIMEOUT
    while (started := time.monotonic()) < deadline:
        assert [name for name, process in side.processes.items() if process.poll()] == []
        if side.processes["producer"].poll() == 0 and condition():
            return True
        if (distinct := len({*(side.folder / "runs").read_bytes().splitlines()})) > count:
            count, deadline = distinct, time.monotonic() + WAIT_TIMEOUT
        time.sleep(0.5 + 3 * (time.monotonic() - started))
    return False


def has_handled_all(stock: Side) -> bool:
    """Return whether the worker has handled as many messages as were published, each with one LPUSH."""
    handled = stock.records().count(["progress", "handled"])
    with stock.store() as store:
        return bool(handled == store.info("commandstats")["cmdstat_lpush"]["calls"])


def final_facts(side: Side) -> Facts:
    """Return the facts after a warm shutdown, which waits for whatever still runs."""
    side.processes["worker"].terminate()
    side.processes["worker"].wait(WAIT_TIMEOUT)
    return facts_of(side)


def compare(stock: Side, kit: Side, examples: list[Any], pool: str, replaced: str) -> list[str]:
    """Run ``examples`` on both sides, and return their `report`."""
    # With two processes, a task's state RETRY could overwrite the outcome of its next run.
    options = f"worker --pool {pool} --concurrency {1 if pool == 'prefork' else 10} --queues default"
    options += " --hostname default.z@localhost --without-gossip --without-mingle --task-events -l INFO"
    for side in (stock, kit):
        (side.folder / "examples.json").write_text(json.dumps(examples))
        side.start_servers()
        side.celery("worker", "worker", options, replaced)
        command = [side.live.release_bin / "python", "-m", APP]
        side.spawn("producer", command, replaced, **side.variables("producer"))
    assert reaches(stock, lambda: has_handled_all(stock))
    expected = final_facts(stock)
    assert len(expected) == len(examples)
    queues = ["default", f"{DELAY_PREFIX}0"]
    reaches(
        kit, lambda: not (any(map(kit.live.waiting, queues)) or report(examples, expected, facts_of(kit)))
    )
    return report(examples, expected, final_facts(kit))


@pytest.mark.parametrize(
    ("pool", "count", "replaced"),
    [
        ("prefork", 150, ""),
        pytest.param("prefork", 2_000, "", marks=pytest.mark.long),
        pytest.param("prefork", 300, "Task.apply_async", marks=pytest.mark.long),
        pytest.param("gevent", 300, "", marks=pytest.mark.long),
    ],
)
def test_generated_calls_behave_as_on_stock_celery(
    tmp_path: Path, pool: str, count: int, replaced: str
) -> None:
    script, seed = ROOT / "tests/support/stock/generatedcalls.py", os.environ.get("TEST_SEED", "0")
    examples = json.loads(subprocess.check_output([sys.executable, script, str(count), seed], cwd=tmp_path))
    with (
        livecluster.running(tmp_path, **everypool.LIVE) as live,
        contextlib.closing(Side(live, tmp_path / "stock", APP)) as stock,
        contextlib.closing(Kit(live, tmp_path / "kit", APP)) as kit,
    ):
        live.start()
        differing = compare(stock, kit, examples, pool, replaced)
    assert not differing, "\n".join([f"{len(differing)} of {count} examples differ", *differing[:10]])
    lines = documented()
    assert [listed for listed in LISTED if not any(line.startswith(listed.line) for line in lines)] == []
