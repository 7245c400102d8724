"""No cut leaves a part of a secret, whoever makes the cut, and no output of a command has one."""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable
from unittest.mock import MagicMock, Mock
from urllib.parse import quote
from uuid import UUID

import pydantic
import pytest
from celery import Celery
from celery.utils.saferepr import saferepr
from kombu.serialization import dumps

from clusterkit.ops.state import audit
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import notices, parameters, size_limits
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.masking import error_texts, masker, shortening
from clusterkit.runtime.monitor.queues import replay
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
from clusterkit.runtime.monitor.queues.messages import Message, Publisher
from tests.support.inputs import planted
from tests.unit.runtime.masking.test_masking import message

pytestmark = pytest.mark.component
HALF = size_limits.LONGEST_TEXT // 2
#: The ways in which a text names a secret that the masker does not know.
NAMED = (
    *("postgres://app:{}@db", "https://example.org/?token={}&page=2", "{{'password': '{}'}}"),
    *('{{"secretKey": "{}"}}', "Authorization: Bearer {}\n", "password: {}", "--api-key {}"),
)
Cut = Callable[[str, masker.Secrets], str]
#: Name -> the function that cuts and masks, and the characters that it keeps of the start or of the end.
CUTS: dict[str, tuple[Cut, int, int]] = {
    "start": (lambda text, known: masker.masked(text, known, first=2_000), 2_000, 0),
    "end": (lambda text, known: masker.masked(text, known, last=4_096), 0, 4_096),
    "before the middle": (error_texts.masked, HALF - 40, 0),
    "after the middle": (error_texts.masked, 0, HALF - 40),
    "before a stored gap": (lambda text, known: masker.masked(shortening.shortened(text), known), HALF, 0),
    "after a stored gap": (lambda text, known: masker.masked(shortening.shortened(text), known), 0, HALF),
    "Celery's": (lambda text, known: masker.masked(saferepr(text, 1_024), known), 1_024, 0),
    "an argument's": (lambda text, known: masker.arguments(*message(text, tokens=list(known)))[0], 1_890, 0),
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
        known = masker.Secrets([*tokens, secret])
        if generator.choice([False, "stored" not in name]):
            secret, known = generator.choice(NAMED).format(secret), masker.Secrets(tokens)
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
        shown = masker.masked(f"{caught.value}\nusing {escape(secret)}", [secret])
        assert not planted.leaks({secret: shown})
        assert "port\n  Field required" in shown


#: JSON turns this into a dict, so the header `argsrepr` differs from the decoded body.
ACCOUNT = UUID(int=7)
LOGIN = "(user, password, account=..., **more)"
SHAPES = ("call", "uuid", "no reprs", "protocol 1", "pickle", "chain", "starmap", "starmap of uuids")


def stored(shape: str, names: str, secret: str) -> DeadLetter:
    """Return a call of `shop.login` whose parameters are in the place ``names``, if in any."""
    args = ["order-7", secret, *[ACCOUNT][: "uuid" in shape]]
    task, kwargs, options = "shop.login", {} if "uuid" in shape else {"tenant": "tenant-3"}, {}
    if shape == "chain":
        options = {"chain": [{"task": task, "args": args, "kwargs": {"token": secret}, "options": {}}]}
    elif "starmap" in shape:
        task, args, kwargs = "celery.starmap", [], {"task": {"task": task}, "it": [args]}
    amqp = Celery(set_as_current=False).amqp
    sent = (amqp.as_task_v1 if shape == "protocol 1" else amqp.as_task_v2)(
        "id", task, args, kwargs, **options
    )
    headers = {
        name: value for name, value in sent.headers.items() if shape != "no reprs" or "repr" not in name
    }
    headers |= {
        "message": {parameters.HEADER: f"shop.login{LOGIN}"},
        "failure": {FAILURE: {"parameters": LOGIN}, "x-death": []},
    }.get(names, {})
    body = dumps(sent.body, "pickle" if shape == "pickle" else "json")[2]
    raw = Message(body.encode() if isinstance(body, str) else body, {}, headers)
    return DeadLetter.of(raw, {"shop.login": LOGIN} if names == "release" else {})


@pytest.mark.parametrize("names", ["message", "failure", "release", "nowhere"])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_dead_letter_shows_a_positional_secret_only_raw(
    generator: random.Random, shape: str, names: str
) -> None:
    secret = planted.secret(generator)
    dead = stored(shape, names, secret)
    shown = dead.to_json(redact=False, whole=True)
    assert not planted.leaks({"shown": json.dumps(shown)})
    if shape != "pickle" and not ("starmap" in shape and names == "failure"):
        assert ("order-7" in shown["arguments"]) == (names != "nowhere")
        assert "tenant-3" in shown["arguments"] or "starmap" in shape or "uuid" in shape
    assert secret in dead.to_json(redact=False, whole=True, raw=True)["body"]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("names", ["message", "failure", "release", "nowhere"])
@pytest.mark.parametrize("shape", ["call", "uuid", "pickle", "starmap", "starmap of uuids"])
def test_a_retry_sends_the_arguments_unchanged_and_announces_no_secret(
    generator: random.Random, monkeypatch: pytest.MonkeyPatch, shape: str, names: str, force: bool
) -> None:
    dead = stored(shape, names, planted.secret(generator))
    before = dict(dead.message.headers)
    connection, announced = MagicMock(transport_options={notices.OPTION: notices.EXCHANGE}), Mock()
    monkeypatch.setattr(announcer, "send", announced)
    monkeypatch.setattr(replay, "store_client", MagicMock())
    monkeypatch.setattr(replay.Results, "_call", lambda *_: None)
    destination = replay.Destination((), ["cpu"], "cpu", force)
    publisher = Publisher(connection, destination)
    published = Mock(side_effect=lambda *_, **__: publisher._note(1, False, is_accepted=True))
    monkeypatch.setattr("amqp.Channel.basic_publish", published)
    replay.Results(Mock(), print).replay([dead], destination, publisher, Mock(), replay.Replayed(), Mock())
    sent = published.call_args.args[1]
    assert sent.body == dead.message.body
    assert all(sent.headers[name] == before[name] for name in ("argsrepr", "kwargsrepr"))
    assert not planted.leaks({"event": json.dumps(announced.call_args.args[-1])})
