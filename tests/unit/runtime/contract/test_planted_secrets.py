"""No cut leaves a part of a secret, whoever makes the cut, and no output of a command has one."""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable
from urllib.parse import quote

import pydantic
import pytest
from celery.utils.saferepr import saferepr

from clusterkit.ops.state import audit
from clusterkit.runtime.contract import masking, size_limits
from tests.support.inputs import planted
from tests.unit.runtime.contract.test_masking import message

HALF = size_limits.LONGEST_TEXT // 2
#: The ways in which a text names a secret that the masker does not know.
NAMED = (
    *("postgres://app:{}@db", "https://example.org/?token={}&page=2", "{{'password': '{}'}}"),
    *('{{"secretKey": "{}"}}', "Authorization: Bearer {}\n", "password: {}", "--api-key {}"),
)
Cut = Callable[[str, masking.Secrets], str]
#: Name -> the function that cuts and masks, and the characters that it keeps of the start or of the end.
CUTS: dict[str, tuple[Cut, int, int]] = {
    "start": (lambda text, known: masking.masked(text, known, first=2_000), 2_000, 0),
    "end": (lambda text, known: masking.masked(text, known, last=4_096), 0, 4_096),
    "before the middle": (size_limits.masked, HALF - 40, 0),
    "after the middle": (size_limits.masked, 0, HALF - 40),
    "before a stored gap": (lambda text, known: masking.masked(size_limits.shortened(text), known), HALF, 0),
    "after a stored gap": (lambda text, known: masking.masked(size_limits.shortened(text), known), 0, HALF),
    "Celery's": (lambda text, known: masking.masked(saferepr(text, 1_024), known), 1_024, 0),
    "an argument's": (lambda text, known: masking.arguments(*message(text, tokens=list(known)))[0], 1_890, 0),
}


@pytest.fixture
def generator() -> random.Random:
    return random.Random(os.environ.get("TEST_SEED", "0"))  # noqa: S311 - test data


@pytest.mark.parametrize("others", [0, 300])
@pytest.mark.parametrize("name", CUTS)
def test_no_cut_leaves_a_part_of_a_secret(generator: random.Random, name: str, others: int) -> None:
    cut, first, last = CUTS[name]
    tokens = [f"{generator.getrandbits(128):032x}" for _ in range(others)]
    for _ in range(100):
        secret = planted.secret(generator, generator.choice([3, 10, 100, 400]))
        known = masking.Secrets([*tokens, secret])
        if generator.choice([False, "stored" not in name]):
            secret, known = generator.choice(NAMED).format(secret), masking.Secrets(tokens)
        kept = generator.randrange(min(len(secret), 900))
        before, after = (size - kept - 1 if size else 20_000 for size in (first, last))
        shown = cut(f"{'x' * before}/{secret} {'y' * after}".replace("/--", " --"), known)
        assert not planted.leaks({secret: shown})
        assert "x" * 50 in shown or "y" * 50 in shown


def test_the_audit_log_has_no_secret_of_a_command_or_its_error(generator: random.Random) -> None:
    for form in NAMED:
        text = form.format(planted.secret(generator))
        command = audit.without_secrets(["cluster", "exec", "--", "sh", "-c", f"run {text}", "order-7"])
        assert not planted.leaks({"command": command, "error": audit.summary(ValueError(text))})
        assert "order-7" in command


@pytest.mark.parametrize("escape", [str, repr, json.dumps, lambda text: quote(text, safe="")])
def test_a_deployments_output_has_no_part_of_a_variable(
    generator: random.Random, escape: Callable[[str], str]
) -> None:
    class Settings(pydantic.BaseModel):
        signer: str
        port: int

    for _ in range(20):
        secret = generator.choice(["/", " ", "'", "\n", "é"]).join(
            planted.secret(generator, 8) for _ in "abc"
        )
        with pytest.raises(pydantic.ValidationError) as caught:
            Settings.model_validate({"signer": secret})
        shown = masking.masked(f"{caught.value}\nusing {escape(secret)}", [secret])
        assert not planted.leaks({secret: shown})
        assert "port\n  Field required" in shown
