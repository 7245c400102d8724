"""Hypothesis strategies for the examples that `generatedapp` sends. The app says what each value means.

`python generatedcalls.py COUNT SEED` prints that many different examples as a JSON list. It needs a process
of its own to be repeatable: Hypothesis also draws the constants of every local module that is imported.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st


def record(**fields: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Return dicts of ``fields``, without the empty ones."""
    return st.tuples(*fields.values()).map(
        lambda values: {name: value for name, value in zip(fields, values, strict=True) if value != ""}
    )


def sometimes(words: str, one_in: int = 2) -> st.SearchStrategy[str]:
    """Return one of ``words``, or more often "": most steps must succeed for a workflow to get far."""
    choices = words.split()
    return st.sampled_from([""] * len(choices) * (one_in - 1) + choices)


def calls(one_in: int) -> st.SearchStrategy[dict[str, Any]]:
    """Return single calls, of which one in ``one_in`` has a mistake."""
    return record(
        function=sometimes("optional open"),
        decorator=sometimes("claim claim+supply supply swallow opaque opaque+claim"),
        base=sometimes("Handlers OwnCall Supplier"),
        option=sometimes("autoretry untyped unstored early_ack", 3),
        receiver=sometimes("supply remove raise", 4),
        mistake=sometimes("missing extra keyword keyword misspelt mutable", one_in),
        action=sometimes(
            "raise type_error retry retry_later retry_always retry_wrongly ignore reject replace send", one_in
        ),
        timing=sometimes("countdown expires expires expired", 2 * one_in),
        link=sometimes("task task misspelt", 6),
        errback=ERRBACKS,
        takes_result=sometimes("yes"),
        # The error of an unknown, expired call depends on whether the broker or a worker sees it first.
    ).filter(lambda call: (call.get("mistake"), call.get("timing")) != ("misspelt", "expired"))


def runs_each_step_once(parts: list[dict[str, Any]]) -> bool:
    """Return False for `group | group | group`: stock Celery runs the third for each member of the second."""
    return [part.get("kind") for part in parts] != ["group"] * 3


def canvases(parts: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Return chains, groups and chords of ``parts``. The last part of a chord is its body."""
    several = st.lists(parts, min_size=2, max_size=3)
    # The kit has a shortcut for a run of five or more similar members.
    members = several | st.builds(lambda call, count: [call] * count, STEPS, st.integers(5, 7))
    return st.one_of(
        record(kind=st.just("chain"), parts=several.filter(runs_each_step_once)),
        record(kind=st.just("group"), parts=members),
        record(kind=st.just("chord"), parts=st.builds(lambda header, body: [*header, body], members, STEPS)),
    )


ERRBACKS = sometimes("inline task misspelt", 4)
STEPS = calls(5)
#: Stock Celery both fails and runs the step after this one, so longer workflows would end by chance.
UNSTORABLE = STEPS.map(lambda call: {"kind": "chain", "parts": [call | {"action": "unstorable"}, {}]})
SHAPES = [*[calls(2)] * 6, *[canvases(STEPS)] * 6, *[canvases(STEPS | canvases(STEPS))] * 2, UNSTORABLE]
EXAMPLES = record(
    canvas=st.sampled_from(SHAPES).flatmap(lambda shape: shape),
    sender=st.sampled_from(
        ["", "by_name", "task", "receivers", "Task.apply_async", "Signature.apply_async", "Celery.send_task"]
    ),
    errback=ERRBACKS,
)


def generate(count: int, number: int) -> list[Any]:
    """Return ``count`` different examples for the seed ``number``."""
    examples: dict[str, Any] = {}

    # Short runs, because a long one spends most of its examples on small variations of earlier ones.
    @settings(
        max_examples=10,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=[*HealthCheck],
    )
    @given(EXAMPLES)
    def collect(example: Any) -> None:
        examples[json.dumps(example)] = example

    while len(examples) < count:
        seed(f"{number}.{len(examples)}")(collect)()
    return [*examples.values()][:count]


if __name__ == "__main__":
    json.dump(generate(*map(int, sys.argv[1:])), sys.stdout)
