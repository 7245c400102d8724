"""Which failures have the same cause."""

from __future__ import annotations

import pytest

from clusterkit.runtime.monitor import causes


def traceback(
    *frames: tuple[str, int, str, str], root: str = "/srv/releases/1f0c/venv/lib/site-packages"
) -> str:
    frames = (("celery/app/trace.py", 1, "trace_task", "R = fun()"), *frames)
    lines = [
        f'  File "{root}/{file}", line {line}, in {name}\n    {code}\n' for file, line, name, code in frames
    ]
    return f"Traceback (most recent call last):\n{''.join(lines)}Error\n"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (RuntimeError("order 17 failed after 2.5 s"), RuntimeError("order 1042 failed after 30 s")),
        (LookupError("no user ann@example.org"), LookupError("no user bob@example.com")),
        (ValueError("invalid literal: 'abc'"), ValueError("invalid literal: 'x y'")),
        (ValueError("can't read \"a\" or 'b'"), ValueError("can't read \"c\" or 'd'")),
        (OSError("cannot open /data/a.csv"), OSError("cannot open /data/b.csv")),
        (KeyError(17), KeyError(18)),
    ],
)
def test_ignores_the_variable_parts_of_a_message(first: Exception, second: Exception) -> None:
    assert causes.key("shop.pay", repr(first), "") == causes.key("shop.pay", repr(second), "")
    assert "*" in causes.common(repr(first))


@pytest.mark.parametrize(
    ("error", "common"),
    [
        ("S3Error('gateway returned 401')", "S3Error('gateway returned *')"),
        ("KeyError('vat_id')", "KeyError('vat_id')"),
        ("OSError('HTTP 503 for /a/b')", "OSError('HTTP 503 for *')"),
    ],
)
def test_a_cause_shows_only_what_its_errors_share(error: str, common: str) -> None:
    assert causes.common(error) == common


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (RuntimeError("mail server is down"), RuntimeError("customer was deleted")),
        (RuntimeError("it isn't up, won't retry"), RuntimeError("it isn't known, won't retry")),
        (RuntimeError("HTTP 503"), RuntimeError("HTTP 404")),
        (KeyError("vat_id"), KeyError("name")),
        (KeyError("a"), IndexError("a")),
    ],
)
def test_tells_messages_apart(first: Exception, second: Exception) -> None:
    assert causes.key("shop.pay", repr(first), "") != causes.key("shop.pay", repr(second), "")


@pytest.mark.parametrize("task_name", ["shop.tasks.pay", "a name of its own"])
def test_the_place_is_the_innermost_frame_of_the_app(task_name: str) -> None:
    task, library = ("shop/tasks.py", 5, "pay", "charge()"), ("httpx/_api.py", 9, "get", "raise error")
    text = traceback(task, ("shop/bank.py", 12, "charge", "httpx.get(url)"), library)
    assert str(causes.place(task_name, text)) == "shop/bank.py:12 in charge"
    moved = traceback(task, ("shop/bank.py", 40, "charge", "httpx.get(url)"), root="/srv/releases/77aa/app")
    elsewhere = traceback(task, ("shop/mail.py", 12, "send", "httpx.get(url)"), library)
    keys = [causes.key(task_name, "Timeout()", each) for each in (text, moved, elsewhere)]
    assert keys[0] == keys[1] != keys[2]


def test_a_librarys_decorator_is_not_the_app() -> None:
    text = traceback(("sentry_sdk/celery.py", 3, "inner", "f()"), ("shop/tasks.py", 5, "pay", "1 / 0"))
    assert str(causes.place("shop.tasks.pay", text)) == "shop/tasks.py:5 in pay"
