"""Runs generated programs on stock Celery and on the kit, and reports the differences that are not `LISTED`.

Stock Celery runs one task at a time, which makes it a reference without races. The kit runs them on two
nodes: a busy one with several slots, and one with a single slot.
"""

from __future__ import annotations

import json
import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from clusterkit.ops.remote import session
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from tests.support.harness import WAIT_TIMEOUT
from tests.support.stock.sidebyside import Side

APP = "generatedapp"
#: The kit's busy node.
NODE = "default.z@localhost"
#: A program's number -> "LABEL EFFECT" -> its count, "LABEL order RUN" -> the kinds of a run's effects, and
#: "LABEL state" -> the stored state and result.
Facts = dict[int, dict[str, Any]]


class Listed(NamedTuple):
    """An intended difference."""

    #: The start of its line in docs/reference/differences.md.
    line: str
    #: An effect that a step of the program, not a callback, must have on stock Celery; "" for any.
    cause: str
    #: A regular expression for the lines of `describe` that it explains. TASK is the label of that step.
    difference: str


#: The steps that would wait forever fail, and error callbacks run.
DEPENDENTS = r"[\d.]+ state: - -> (FAILURE|REVOKED) .+|\S+\.errback (state: - -> .*|.* \(more\))"
LISTED = [
    Listed("dead letters", "", r"\S+ state: FAILURE NotRegistered -> FAILURE DeadLetterError"),
    Listed("dead letters", "cause: task_unknown", DEPENDENTS),
    Listed("nested chords", "is a nested chord", rf"{DEPENDENTS}|\S+ errbacks .*|\S+ errback \w+: \d+ -> .*"),
    Listed("dead letters", "cause: task_revoked", f"{DEPENDENTS}|TASK task_revoked: 1 -> -"),
    Listed("workflows", "", r"[\d.]+ state: - -> (FAILURE|REVOKED) .+"),
    Listed("workflows: a step", "cause: task_revoked", r"TASK state: REVOKED \w+ -> FAILURE .+"),
    Listed("Ignore", "cause: Ignore", DEPENDENTS),
    Listed(
        "ignore_result",
        "cause: ignore_result in a chord",
        r"TASK (state: (PROGRESS )?- -> |ignore_result ).*|\S+ reads parent TASK_.*",
    ),
    Listed("argsrepr: a lone surrogate", "", r"\S+ argsrepr .*\\ud83d.*"),
    Listed("argsrepr: a retry", "", r"\S+ argsrepr [1-9] .*"),
    Listed(
        "workflows", "cause: is in a body", r"TASK\.errback (errback( ChordError)?|task_.*|state): - -> .*"
    ),
    Listed(
        "results: one that cannot be stored",
        "cause: EncodeError",
        r"(TASK\.link|\d+\.1) (.* -> -|state: SUCCESS .* -> FAILURE EncodeError)",
    ),
]


def facts_of(side: Side) -> Facts:
    """Return what the programs have observed on ``side`` so far, and their stored results."""
    records = [record for record in side.records() if record[0] != "progress"]
    facts = dict[str, Any](Counter(f"{label} {effect}" for label, effect, _ in records))
    for label, effect, run in records:
        if run is not None and not (label.endswith("errback") or effect.startswith(("cause:", "finds"))):
            name = f"{label} order {run}"
            facts[name] = f"{facts.get(name, '')} {effect.partition(' ')[0]}".lstrip()
    with side.store() as store:
        keys = [*store.scan_iter("celery-task-meta-*_", 10_000)]
        for meta in map(json.loads, filter(None, store.mget(keys))):
            result = meta["result"]
            kind = None if meta["status"] == "SUCCESS" else (result or {}).get("exc_type", "-")
            # The messages of other errors name whichever task has failed first.
            outcome = ascii(result) if kind in {None, "ValueError"} else kind
            facts[f"{meta['task_id'].rstrip('_')} state"] = f"{meta['status']} {outcome}"
    by_program: Facts = defaultdict(dict)
    for name, value in facts.items():
        by_program[int(re.split(r"\D", name)[0])][name] = value
    return by_program


def describe(name: str, stock: Any, kit: Any) -> str:
    """Return a difference as `LABEL EFFECT: STOCK -> KIT`, with `-` for nothing."""
    is_more = isinstance(kit, int) and kit > (stock or 0)
    return f"{name}: {stock or '-'} -> {kit or '-'}{' (more)' if is_more else ''}"


def unlisted(stock: dict[str, Any], kit: dict[str, Any]) -> list[str]:
    """Return the differences between the facts of one program that `LISTED` does not explain."""
    names = sorted(name for name in {*stock, *kit} if stock.get(name) != kit.get(name))
    # Which results are forgotten depends on the schedule, but they must be gone.
    forgotten = {name.split()[0] for name in (*stock, *kit) if name.endswith(" is forgotten")}
    differences = [
        describe(name, stock.get(name), kit.get(name))
        for name in names
        if not name.endswith(" is forgotten")
        and " cause: " not in name
        and name.removesuffix(" state") not in forgotten
    ]
    differences += [
        f"{label} state: forgotten -> {kit[f'{label} state']}"
        for label in forgotten
        if {f"{label} is forgotten", f"{label} state"} <= kit.keys()
    ]
    patterns = {
        listed.difference.replace("TASK", re.escape(label))
        for label, effect in (name.split(" ", 1) for name in stock if differences)
        for listed in LISTED
        if listed.cause in {effect, ""} and label[-1].isdigit()
    }
    return [line for line in differences if not any(re.fullmatch(pattern, line) for pattern in patterns)]


def report(stock: Facts, kit: Facts) -> dict[int, list[str]]:
    """Return the unlisted differences of each program that has any."""
    return {number: lines for number in sorted(stock) if (lines := unlisted(stock[number], kit[number]))}


def _reaches(side: Side, condition: Callable[[], bool], timeout: float = WAIT_TIMEOUT) -> bool:
    """Return whether ``condition`` holds before ``side`` has had no new effect for ``timeout`` seconds."""
    size, deadline = 0, time.monotonic() + timeout
    while (started := time.monotonic()) < deadline:
        assert [name for name, process in side.processes.items() if process.poll()] == []
        if (current := (side.folder / "runs").stat().st_size) > size:
            size, deadline = current, time.monotonic() + timeout
        elif condition():
            return True
        time.sleep(0.5 + 3 * (time.monotonic() - started))
    return False


def _has_handled_all(stock: Side) -> bool:
    """Return whether the worker has handled as many messages as were published, each with one LPUSH."""
    handled = (stock.folder / "runs").read_bytes().count(b'["progress", "handled"')
    with stock.store() as store:
        return bool(handled == store.info("commandstats")["cmdstat_lpush"]["calls"])


def _start(side: Side, programs: list[Any], variant: str, nodes: dict[str, str]) -> None:
    """Send ``programs``, and start the ``nodes`` on that backlog."""
    (side.folder / "programs.json").write_text(json.dumps(programs))
    side.start_servers()
    side.spawn(
        "producer", [side.live.release_bin / "python", "-m", APP], variant, **side.variables("producer")
    )
    assert _reaches(side, lambda: side.processes["producer"].poll() == 0)
    for name, options in nodes.items():
        common = f"--hostname {name} --without-gossip --without-mingle --task-events --loglevel INFO"
        side.celery(name, "worker", f"worker {options} {common}", variant)


def _final_facts(side: Side) -> Facts:
    """Return the facts after a warm shutdown, which waits for whatever still runs."""
    nodes = [process for name, process in side.processes.items() if "@" in name]
    for node in nodes:
        node.terminate()
    for node in nodes:
        node.wait(WAIT_TIMEOUT)
    return facts_of(side)


def compare(
    stock: Side, kit: Side, programs: list[Any], pool: str, variant: str
) -> tuple[dict[int, list[str]], dict[str, Any]]:
    """Run ``programs`` on both sides. Return their `report`, and ``inspect stats`` of the kit's busy node."""
    _start(stock, programs, variant, {NODE: f"--pool {pool} --concurrency 1 --queues default,io"})
    slots = 2 if pool == "prefork" else 10
    nodes = {NODE: f"--pool {pool} --concurrency {slots} --queues default"}
    _start(kit, programs, variant, nodes | {"io.z@localhost": f"--pool {pool} --concurrency 1 --queues io"})
    assert _reaches(stock, lambda: _has_handled_all(stock))
    expected = _final_facts(stock)
    assert len(expected) == len(programs)
    queues = ["default", "io", f"{DELAY_PREFIX}0"]
    assert _reaches(kit, lambda: not any(map(kit.live.waiting, queues)))
    _reaches(kit, lambda: not report(expected, facts_of(kit)))
    with session.operator_app(kit.live.model) as operator:
        stats = operator.control.inspect([NODE], timeout=WAIT_TIMEOUT, limit=1).stats()[NODE]
    return report(expected, _final_facts(kit)), stats
