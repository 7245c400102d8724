"""Arguments are shortened one by one, and secrets are masked wherever a text has them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from celery import Celery
from pydantic import BaseModel

from clusterkit.runtime.contract import parameters, size_limits
from clusterkit.runtime.contract.attempts import LONGEST_VALUE
from clusterkit.runtime.masking import error_texts, masker, secret_patterns

SECRET = "s3cret/'\"\\ é"


def message(*args: Any, **kwargs: Any) -> tuple[dict[str, Any], Any]:
    """Return the headers and the body that a worker gets from stock Celery."""
    sent = Celery(set_as_current=False).amqp.as_task_v2(str(uuid4()), "task", args, kwargs)
    return sent.headers, json.loads(json.dumps(sent.body))


@pytest.mark.parametrize(
    "args",
    [
        ("x" * 9_000, "cus_1"),
        (["\n" * 900] * 900, "cus_1"),
        (list(range(9_000)), "cus_1"),
        ({"items": [{"customer": "cus_1"}]},),
        ({"items": [{"note": "x" * 9_000, "customer": {"id": "cus_1"}}] * 90},),
        ({**{f"field{number}": "x" * 900 for number in range(90)}, "customer": "cus_1"},),
    ],
    ids=["text", "escapes", "numbers", "nested", "records", "fields"],
)
def test_an_id_that_celery_cuts_off_is_shown(args: tuple[Any, ...]) -> None:
    headers, body = message(*args)
    shown, _ = masker.arguments(headers, body)
    assert "cus_1" not in headers["argsrepr"]
    assert "'cus_1'" in shown
    assert len(shown) <= LONGEST_VALUE


def test_ordinary_arguments_and_a_callers_own_text_are_unchanged() -> None:
    headers, body = message(1, "a", max_tokens=5, tokenizer="b")
    assert masker.arguments(headers, body) == ("(1, 'a')", "{'max_tokens': 5, 'tokenizer': 'b'}")
    headers, body = message("x" * 9_000, "cus_1", password=SECRET, user="ann")
    assert masker.arguments(headers | {"argsrepr": "(...)", "kwargsrepr": "{}"}, body) == ("(...)", "{}")


@pytest.mark.parametrize(
    "key",
    [
        "password",
        "DB_PASSWORD",
        "accessToken",
        "X-Api-Key",
        "apikey",
        "password2",
        "db_pass",
        "stripe_key",
        "encryptionKey",
        "webhook_url",
    ],
)
@pytest.mark.parametrize("value", [SECRET, 7, {"a": [SECRET, 7]}, SECRET * 900])
@pytest.mark.parametrize("has_body", [True, False])
def test_masks_a_value_by_its_key(key: str, value: Any, has_body: bool) -> None:
    headers, body = message(user="ann", options={key: value})
    _, shown = masker.arguments(headers, body if has_body else None)
    assert shown.startswith(f"{{'user': 'ann', 'options': {{'{key}': '***'")
    assert not {"7", "3"} & set(shown)


@pytest.mark.parametrize("key", ["API Key", "private key", "ACCESSKEYID", "APIKEYLIVE"])
def test_masks_a_compound_name_with_a_space_or_within_a_word(key: str) -> None:
    assert masker.arguments(*message(**{key: SECRET}))[1] == f"{{'{key}': '***'}}"


def test_masks_a_positional_argument_by_its_parameter() -> None:
    headers, body = message("ann", "123", "last")
    headers[parameters.HEADER] = "task(user, /, password, more=..., *, token=...)"
    assert masker.arguments(headers, body)[0] == "('ann', '***', 'last')"
    assert masker.arguments(headers, None)[0] == "(***)"


@pytest.mark.parametrize(
    "repeat",
    [str, repr, json.dumps, lambda text: repr(ValueError(repr(text))), lambda text: urlencode({"q": text})],
)
def test_masks_a_secret_that_a_text_repeats(repeat: Any) -> None:
    known = masker.secrets(*message([{"credentials": {"key": SECRET, "pin": 1}}]))
    text = masker.masked(f"1 of {repeat(SECRET)}", known)
    assert text.startswith("1 of ")
    assert "***" in text
    assert "s3cret" not in text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Error('GET /?api_key=abc&page=2')", "Error('GET /?api_key=***&page=2')"),
        ("Error('GET /?token=abc')", "Error('GET /?token=***')"),
        ("Login(password=Text('a, b'), user='ann')", "Login(password=***, user='ann')"),
        ('{"token": "a\\"b", "n": 1}', '{"token": "***", "n": 1}'),
        ("'{\\'token\\': \\'a b\\', \\'n\\': 1}'", "'{\\'token\\': \\'***\\', \\'n\\': 1}'"),
        ("invalid token: expired, token==1", "invalid token: expired, token==1"),
    ],
)
def test_masks_an_assignment_in_any_text(text: str, expected: str) -> None:
    assert masker.masked(text) == masker.masked(expected) == expected


@pytest.mark.parametrize("count", [1, 30])
def test_finds_the_secrets_of_records_with_different_keys(count: int) -> None:
    records = [{"id": number, f"token{number % count}": f"value{number}"} for number in range(60)]
    assert masker.secrets(*message([{"id": 0}, *records])) == {f"value{number}" for number in range(60)}


def test_the_list_of_keys_can_be_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masker, "_names", secret_patterns.Names(secret_patterns.KEYS))
    assert masker.secrets(*message(tax_id="1", token="2")) == {"2"}
    masker.extend(["tax-id"])
    assert set(masker.secrets(*message(tax_id="1", token="2"))) == {"1", "2"}


def test_accepts_objects_that_only_pickle_can_send() -> None:
    class Array:
        def __bool__(self) -> bool:
            raise ValueError

        def __repr__(self) -> str:
            raise ValueError

    token = uuid4()
    sent = Celery(set_as_current=False).amqp.as_task_v2("id", "task", (Array(),), {"token": token})
    assert masker.secrets(sent.headers, sent.body) == {str(token)}
    assert masker.arguments(sent.headers, sent.body)[1] == "{'token': '***'}"


def test_accepts_malformed_and_circular_bodies() -> None:
    circle: dict[str, Any] = {}
    circle["token"] = circle["next"] = circle
    for body in (None, 1, "text", [], [1], [1, 2], {"args": 1}, [[circle], circle]):
        masker.arguments({"task": [], "argsrepr": "(...)", "kwargsrepr": 1}, body)


@pytest.mark.parametrize("key", ["tokens", "refreshTokens", "access_tokens", "api_keys", "cookies"])
def test_masks_a_plural_key(key: str) -> None:
    assert masker.arguments(*message(**{key: [SECRET]}))[1] == f"{{'{key}': '***'}}"
    assert masker.masked(f"{key}=[1, 2] total_tokens=3") == f"{key}=*** total_tokens=3"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("sent Authorization: Bearer abc\nnext", "sent Authorization: ***\nnext"),
        ("Error('authorization: Basic YQ==')", "Error('authorization: ***')"),
        ("authorization=Bearer abc", "authorization=***"),
        (r"b'Cookie: a=1; b=2\r\nHost: c'", r"b'Cookie: ***\r\nHost: c'"),
        ('Set-Cookie: a="1"; b=2', "Set-Cookie: ***"),
        ("curl -H 'X-Api-Key: abc' url", "curl -H 'X-Api-Key: ***' url"),
        ("no authorization: ask Ann", "no authorization: ask Ann"),
        ("AuthorizationError: expired", "AuthorizationError: expired"),
    ],
)
def test_masks_an_http_header_in_any_text(text: str, expected: str) -> None:
    assert masker.masked(text) == masker.masked(expected) == expected


@pytest.mark.parametrize("value", [SECRET, 7, SECRET * 900], ids=["text", "short", "long"])
def test_masks_a_value_in_a_list_of_pairs(value: Any) -> None:
    pairs = [("Accept", "json"), ("Authorization", value), ("Your password", "Dear Ann")]
    headers, body = message(pairs, ["token", "name"])
    assert masker.secrets(headers, body) == {str(value)}
    assert masker.arguments(headers, body)[0] == (
        "([['Accept', 'json'], ['Authorization', '***'], ['Your password', 'Dear Ann']], ['token', 'name'])"
    )


@pytest.mark.parametrize("value", [SECRET, 7, SECRET * 900], ids=["text", "short", "long"])
@pytest.mark.parametrize("name", ["celery.map", "celery.starmap", "celery.chunks"])
def test_masks_the_items_of_a_map_by_the_parameters_of_its_task(name: str, value: Any) -> None:
    is_map = name == "celery.map"
    headers, body = message(task={"task": "login"}, it=[value if is_map else ("ann", value)])
    headers |= {"task": name, parameters.HEADER: "login(password)" if is_map else "login(user, password)"}
    assert masker.secrets(headers, body) == {str(value)}
    shown = "'***'" if is_map else "['ann', '***']"
    assert masker.arguments(headers, body)[1] == f"{{'task': {{'task': 'login'}}, 'it': [{shown}]}}"
    assert masker.arguments(headers, None)[1] == "{***}"
    headers[parameters.HEADER] = "login(user, page)"
    headers["id"] = str(uuid4())  # another message
    assert not masker.secrets(headers, body)
    assert masker.arguments(headers, None)[1] == headers["kwargsrepr"]


@pytest.mark.parametrize("items", [None, 1, [1, [], {"a": 1}]])
@pytest.mark.parametrize("task", [None, "login", {"task": []}, {"task": "login"}])
def test_accepts_a_malformed_map(task: Any, items: Any) -> None:
    headers, body = message(task=task, it=items)
    headers |= {"task": "celery.starmap", parameters.HEADER: "login(password)"}
    assert masker.arguments(headers, body)[1] == headers["kwargsrepr"]


@pytest.mark.parametrize("repeat", [repr, lambda value: repr(ValueError(f"{value}"))])
def test_masks_bytes_that_a_text_repeats(repeat: Any) -> None:
    value = b"s3cret\xff\xc3\xa9"
    assert "s3cret" not in masker.masked(repeat(value), masker.secrets({}, ((), {"token": value})))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("no postgres://app:s3cret@db:5432/shop", "no postgres://app:***@db:5432/shop"),
        ("'x+y://:a@b/c@db', 'ann@example.org'", "'x+y://:***@b/c@db', 'ann@example.org'"),
        ("mysql://app:a/b@c@db/shop", "mysql://app:***@db/shop"),
        ("postgres://app:2024.Winter@db/shop", "postgres://app:***@db/shop"),
        ("postgres://app:2024#Winter@db/shop", "postgres://app:***@db/shop"),
        ("https://app:2024?Winter@example.org", "https://app:***@example.org"),
        ("postgresql+psycopg://app:7/Kq@db:5432/shop", "postgresql+psycopg://app:***@db:5432/shop"),
        ("amqp://a:5672;amqp://app:7;Kq@b", "amqp://a:5672;amqp://app:***@b"),
        ("a://b:c,d://app:s3cret@db", "a://b:c,d://app:***@db"),
        (
            "[db]\npassword = x\napi_key   = a/b+c=\nuser = ann",
            "[db]\npassword = ***\napi_key   = ***\nuser = ann",
        ),
        ("Error('password = x')", "Error('password = ***')"),
        ('{"password" : "x", "user" : "ann"}', '{"password" : "***", "user" : "ann"}'),
        ("bad: ('password', 'x')", "bad: ('password', '***')"),
        (r"a='(\'password\', \'x y\')'", r"a='(\'password\', \'***\')'"),
        ("a=[(b'host', b'a'), (b'x-api-key', b'x')]", "a=[(b'host', b'a'), (b'x-api-key', b'***')]"),
        ("https://s3cret@example.org/1", "https://***@example.org/1"),
        ("https://s3cret0123456789abcdef:x@example.org", "https://***@example.org"),
        ("('amqp://app:s3c...',)", "('amqp://app:***...',)"),
        ("GET /maps?key=s3cret&zoom=2 key=name", "GET /maps?key=***&zoom=2 key=name"),
        ("/a?X-Amz-Signature=s3cret", "/a?X-Amz-Signature=***"),
        ("secretkey=a pwd=b auth=c jwt=d", "secretkey=*** pwd=*** auth=*** jwt=***"),
        ("password: sesame\ntoken: s3cret1, user: ann", "password: ***\ntoken: ***, user: ann"),
        ("password = 'a b'", "password = ***"),
        ("https://app:7/Kq@host", "https://app:***@host"),
        ("refused Bearer abc.DEF-123 twice", "refused Bearer *** twice"),
        ("with url: /services/T01/B02/example (refused)", "with url: /services/T01/B02/*** (refused)"),
        ("https://example.org/bot12:example/sendMessage", "https://example.org/bot***/sendMessage"),
        (
            f"https://example.org/api/webhooks/1/{'ab1' * 9}?wait=1",
            "https://example.org/api/webhooks/***?wait=1",
        ),
        ("stripe_key=a DB_PASS=b", "stripe_key=*** DB_PASS=***"),
        ("İ TOKEN=a", "İ TOKEN=***"),
        ("[input_value={'a': 's3c...ret'}, input_type=dict]", "[input_value=***, input_type=dict]"),
    ],
)
def test_masks_what_a_text_identifies(text: str, expected: str) -> None:
    assert masker.masked(text) == masker.masked(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "http://host:8080/a@b http://host:80?to=ann@example.org ssh://git@host http://[::1]:80/@ann",
        "('http://host:8080...', 'http://host:80.', 'ann@example.org')",
        "author=ann AUTHOR=ann auth_method=ldap jwt_algorithm=HS256 max_tokens=5 tokenizer=a",
        "TokenError: 401000, invalid password: too short, the token is gone, password = read()",
        "key=a {'key': 1, 'keys': 2} cache_key=b routingKey=c sort_keys=True bypass=1 passenger=d",
        "Bearer authentication failed: https://example.org/webhooks/stripe",
        "webhook_id=3 in app/hooks/after_migration_0001_done.py",
        "[input_value='abc', input_type=str]",
        "postgres://db:5432/shop?user=ann@srv docker://registry:5000/app@sha256 http://host:80,ann@b",
        "  File 'a.py', line 1\n    self.password = password\n    token = other\nKeyError",
        "token = None, token = self.token, token = row[0], max_tokens = 5, token = %s, token = $1",
        "a=('reset_password', 'ann') ('token', 'name') get('password', 'a') ('password', 'a', 'b')",
        "120456 2045-01-01 1.2045 cus_2045 8a-2045-4b customers order-123",
    ],
)
def test_changes_no_unrelated_value(text: str) -> None:
    known = masker.secrets(*message(next_token=2045, tokens=["customer", "order-12"]))
    assert masker.masked(text, known) == text
    assert masker.masked("2045, customer\\norder-12.", known) == "***, ***\\n***."


@pytest.mark.parametrize("others", [0, 300])
@pytest.mark.parametrize(
    "text",
    [
        *("Deploying to production...", "Error('Deploying to production...')", "production... done"),
        *("Connecting to postgres...", "Resolving db.example.org...", "Waiting...db.example.org is up"),
        "Retrying in 30...",
    ],
)
def test_an_ellipsis_in_prose_is_not_a_cut(text: str, others: int) -> None:
    url = "postgres://app:s3cretpassword@db.example.org/production"
    known = masker.Secrets([url, "30f1c2d4e5", *(f"other{number}" for number in range(others))])
    assert masker.masked(text, known) == text
    assert masker.masked(f"'{url[:14]}...{url[-30:]}'", known) == "'***...***'"


def test_masks_a_cut_secret_that_is_escaped_among_many() -> None:
    known = masker.Secrets(["a/s3cretpassword/b", *(f"other{number}" for number in range(300))])
    assert masker.masked("q=a%2Fs3cretpass...", known) == "q=a%2F***..."


def test_masks_a_urls_password_that_an_error_repeats() -> None:
    known = masker.secrets(*message("postgres://app:p%40ssw0rd@db"))
    assert masker.masked("p@ssw0rd is wrong for app", known) == "*** is wrong for app"


@pytest.mark.parametrize("form", ["tok{:029x}", "{:016x}:APA/+=", "Bearer {:016x}", "Push[{:016x}]"])
def test_finds_each_of_many_secrets(form: str) -> None:
    tokens = [form.format(number * 7_919**3) for number in range(1, 5_000)]
    known = masker.secrets(*message(tokens=tokens))
    text = f"cus_1 {tokens[-2:]} /bot{tokens[9]}/ {urlencode({'q': tokens[5]})}"
    assert masker.masked(text, known) == "cus_1 ['***', '***'] /bot***/ q=***"


def test_searches_a_received_message_once_and_a_sent_one_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    searches, search = [], masker._search
    monkeypatch.setattr(masker, "_search", lambda *call: searches.append(call) or search(*call))
    headers, body = message(token="first", note="second")
    headers[parameters.HEADER] = "task(token, note)"
    masker.described(headers, "default", body)
    assert masker.secrets(dict(headers), json.loads(json.dumps(body))) == {"first"}
    assert len(searches) == 1
    body[1]["token"], headers["kwargsrepr"] = "second", "{'token': 'second', 'note': 'second'}"
    assert "second" not in masker.described(headers, "default", body, is_received=False)["kwargs"]


def test_searches_only_the_parts_of_an_error_that_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    lengths, spans = [], masker._names.spans
    monkeypatch.setattr(masker._names, "spans", lambda text: lengths.append(len(text)) or spans(text))
    tokens = [f"s3cret{number:020}" for number in range(20_000)]
    text = error_texts.masked(
        ", ".join(f"{token}:" for token in tokens), masker.secrets({}, ((), {"tokens": tokens}))
    )
    assert 0 < sum(lengths) < 2 * size_limits.LONGEST_TEXT
    assert set(text.partition("\n")[0] + text.rpartition("\n")[2]) <= set("*:, ")


def test_a_process_without_the_tasks_code_reports_no_positional_arguments() -> None:
    headers, body = message("ann", "s3cret", note="a")
    assert masker.announced(headers, body, is_received=False) == ("", "{'note': 'a'}")
    assert masker.announced(headers, None, is_received=False)[0] == ""
    assert masker.announced(headers | {"argsrepr": "(own)"}, body, is_received=False)[0] == "(own)"
    headers[parameters.HEADER] = "task(user, password, note=...)"
    assert masker.announced(headers, body, is_received=False)[0] == "('ann', '***')"
    assert masker.announced(*message("s3cret", note="s3cret"), is_received=False) == ("", "{'note': '***'}")
    headers, body = message(task={"task": "login"}, it=["s3cret"])
    assert masker.announced(headers | {"task": "celery.map"}, body, is_received=False) == ("()", "")


def test_masks_the_values_of_the_inventorys_secrets(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("first line\nsecond line\n")
    monkeypatch.setattr(masker, "_variables", masker.NO_SECRETS)
    monkeypatch.setattr(masker, "_variable_names", {})
    variables = {"A": "s3cret", "B": str(tmp_path / "key"), "C": "plain", masker.VARIABLE: "A @B UNSET"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    masker.read_variables()
    assert masker.masked("s3cret, second line, plain") == "***<A>, ***<B>, plain"


def test_names_a_masked_variable_and_leaves_the_paths_of_frames() -> None:
    text = 'File "/app/shop/settings.py", line 3\nKeyError: shop, hidden, token=shop'
    expected = 'File "/app/shop/settings.py", line 3\nKeyError: ***<S3_KEY>, ***, token=***'
    assert masker.masked(text, {"shop": "S3_KEY", "hidden": ""}) == masker.masked(expected) == expected


@dataclass
class _Login:
    user: str
    password: str


@dataclass(slots=True)
class _Account:
    login: _Login


class _Form(BaseModel):
    user: str
    password: str


class _Row(NamedTuple):
    user: str
    password: str


def pickled(signature: str, *args: Any, **kwargs: Any) -> tuple[dict[str, Any], Any]:
    sent = Celery(set_as_current=False).amqp.as_task_v2(str(uuid4()), "task", args, kwargs)
    return sent.headers | {parameters.HEADER: f"task{signature}"}, sent.body


@pytest.mark.parametrize(
    "value",
    [Decimal("4111.25"), 4111.25, {"4111.25"}, _Login("4111.25", ""), True, None, range(4111)],
    ids=repr,
)
@pytest.mark.parametrize("is_received", [True, False])
def test_masks_a_sensitive_parameter_whatever_its_type(value: Any, is_received: bool) -> None:
    def shown(*call: Any, **keywords: Any) -> tuple[str, str]:
        return masker.announced(*pickled(*call, **keywords), is_received=is_received)

    assert shown("(user, card_number)", "ann", value) == ("('ann', '***')", "{}")
    assert shown("(user, *api_keys, page=...)", "ann", value, value) == ("('ann', '***', '***')", "{}")
    assert shown("(user, **credentials)", user="ann", pin=value) == ("()", "{'user': 'ann', 'pin': '***'}")
    assert masker.arguments(pickled("(**credentials)", pin=value)[0], None) == ("()", "{***}")
    if "4111.25" in repr(value):
        assert masker.masked("no 4111.25", masker.secrets(*pickled("(*cookies)", 1, value))) == "no ***"


@pytest.mark.parametrize(
    "value",
    [
        _Account(_Login("anne", "s3cret")),
        *(kind(user="anne", password="s3cret") for kind in (_Login, _Form, _Row)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_finds_a_secret_inside_an_object(value: Any) -> None:
    assert masker.secrets(*pickled("(logins)", [value])) == {"s3cret"}
    assert masker.secrets(*pickled("(credentials)", value)) == {"anne", "s3cret"}


@pytest.mark.parametrize("name", ["args", "kwargs"])
def test_a_long_text_of_the_caller_hides_the_arguments(name: str) -> None:
    def call(note: str) -> tuple[dict[str, Any], Any]:
        records = [{"id": number, "note": note if number == 20 else "a b"} for number in range(900)]
        return message(records) if name == "args" else message(records=records)

    headers, body = call("private")
    assert "private" in "".join(masker.arguments(headers, body))
    assert "private" not in "".join(masker.arguments(call("hidden")[0], body))
