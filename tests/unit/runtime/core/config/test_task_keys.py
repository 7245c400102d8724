"""The task options that group calls by a key."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass, field
from typing import Any

import pytest
from celery import Celery, Task

from clusterkit.runtime.core.config.task_keys import Rules, TaskKeyError, rules_of
from clusterkit.runtime.errors import BadInputError


def export(self: Any, tenant: Any, kind: str = "csv") -> None:
    pass


def rules(function: Any = export, **options: Any) -> dict[str, Rules]:
    app = Celery("unit", set_as_current=False)
    options = {f"clusterkit_{option}": value for option, value in options.items()}
    app.task(function, name="export", bind=True, shared=False, autoretry_for=(OSError,), **options)
    return rules_of({"export": app.tasks["export"]})


def identity(function: Any = export, **options: Any) -> Any:
    """Return a function that takes the arguments of a call without headers, and returns its unique key."""
    found = rules(function, **options)["export"]
    return lambda *args, **kwargs: found.identity(args, kwargs, {})


def test_a_task_without_options_has_no_rules() -> None:
    assert rules() == rules(run_returns="coroutine", awaits=True) == {}


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"concurrency_limit": 0}, "at least 1, not 0"),
        ({"concurrency_limit": "2"}, "at least 1, not '2'"),
        ({"concurrency_limit": True}, "at least 1, not True"),
        ({"concurrency_key": "{tenant}"}, "needs clusterkit_concurrency_limit"),
        ({"concurrency_limit": 1, "concurrency_key": "{tennant}"}, "'tennant'. Did you mean 'tenant'?"),
        ({"concurrency_limit": 1, "concurrency_key": "{self}"}, "unknown argument 'self'"),
        ({"concurrency_limit": 1, "concurrency_key": "{0}"}, "must name an argument"),
        ({"concurrency_limit": 1, "concurrency_key": "{tenant"}, "not a format string"),
        ({"concurrency_limit": 1, "concurrency_key": ["tenant"]}, "must be a string"),
        ({"unique_key": "{user}"}, "unique_key '{user}' names the unknown argument"),
        ({"unique_key": "tenant"}, "put each argument's name in braces"),
        ({"unique_key": "tenant[id], kind"}, "put each argument's name in braces"),
        ({"unique_key": "{tenant!z}"}, "not a format string"),
        ({"unique_key": "{tenant:{width}}"}, "unknown argument 'width'"),
        ({"uniq_key": "{tenant}"}, "clusterkit_uniq_key is unknown. Did you mean 'clusterkit_unique_key'?"),
        ({"concurrency_limit": 2, "key": "{tenant}"}, "clusterkit_key is unknown"),
        ({"limit": 2}, "clusterkit_limit is unknown"),
        ({"rate_limit_per_cluster": "yes"}, "must be True or False"),
        ({"unique_key": "{tenant.id}"}, "JSON arguments have no attribute 'id'; write [id]"),
        ({"unique_key": "{tenant[a].upper}"}, "JSON arguments have no attribute 'upper'"),
        ({"unique_key": "{tenant.}"}, "must name an argument"),
        ({"unique_key": "{tenant[a]b}"}, "must name an argument"),
        ({"unique_key": "{tenant:id}"}, "has the invalid format 'id'"),
        ({"rate_limit_key": "bank"}, "needs rate_limit"),
        ({"rate_limit_key": "{tennant}"}, "unknown argument 'tennant'"),
        ({"rate_limit_key": "bank", "rate_limit_per_cluster": False}, "always applies to all workers"),
        ({"debounce": 0}, "above 0"),
        ({"debounce": "5"}, "not '5'"),
        ({"debounce_max_wait": 5}, "needs clusterkit_debounce"),
        ({"debounce": 6, "debounce_max_wait": 5}, "must not be less than clusterkit_debounce"),
    ],
)
def test_refuses_an_invalid_option_with_the_tasks_name(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadInputError, match=f"export: .*{re.escape(problem)}"):
        rules(**options)


@pytest.mark.parametrize("key", ["{args[tenant]}", "{kwargs[0]}"])
def test_refuses_an_item_that_variable_arguments_never_have(key: str) -> None:
    def ship(self: Any, *args: Any, **kwargs: Any) -> None:
        pass

    with pytest.raises(BadInputError, match="can never be filled in"):
        rules(ship, unique_key=key)


@pytest.mark.parametrize(
    "key", ["{tenant.year}", "{tenant.hex}", "{tenant:%F}", "{tenant:05d}", "{tenant:{kind}}"]
)
def test_accepts_a_key_that_some_json_argument_can_fill_in(key: str) -> None:
    assert rules(unique_key=key)


def test_a_key_may_name_any_attribute_of_a_pickled_argument() -> None:
    app = Celery("unit", set_as_current=False, changes={"accept_content": ["json", "pickle"]})
    task = app.task(export, bind=True, shared=False, lazy=False, clusterkit_unique_key="{tenant.id}")
    assert rules_of({"export": task})["export"].key("{tenant.id}", [Tenant(7)], {}) == "7"


class Plain:
    """An argument whose `repr` is its address."""


@pytest.mark.parametrize("template", ["{tenant}", "{tenant!r}", None])
@pytest.mark.parametrize(
    ("value", "equal", "other"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}),
        ([{"a": 1, 2: {"x": 1, "y": 2}}], [{2: {"y": 2, "x": 1}, "a": 1}], [{"a": 1}]),
        ({0, 8}, {8, 0}, {0}),
        (Plain(), Plain(), 7),
    ],
)
def test_equal_arguments_give_the_same_key(template: str | None, value: Any, equal: Any, other: Any) -> None:
    key = identity(unique_key=template, debounce=1)
    assert key(value) == key(equal) != key(other)


def test_refuses_different_rates_for_one_shared_quota() -> None:
    app = Celery("unit", set_as_current=False)
    keys = {"a": "bank:{tenant}", "b": "bank:{kind}", "c": "{tenant}"}

    def check(**rates: str) -> None:
        options = {
            name: {"rate_limit": rates[name], "clusterkit_rate_limit_key": keys[name]} for name in rates
        }
        new = functools.partial(app.task, export, bind=True, shared=False, lazy=False)
        rules_of({name: new(name=f"{name} {rates}", **options[name]) for name in rates})

    check(a="60/m", b="1/s", c="5/s")
    with pytest.raises(BadInputError, match=r"b: shares the quota 'bank:' with a, whose rate_limit differs"):
        check(a="60/m", b="2/s")


def test_accepts_a_constant_key() -> None:
    assert rules(unique_key="all tenants")["export"].key("all tenants", [7], {}) == "all tenants"


def test_key_is_the_same_for_positional_keyword_and_default_arguments() -> None:
    key = rules(concurrency_limit=1)["export"].key
    calls = [([7], {}), ([7, "csv"], {}), ([], {"kind": "csv", "tenant": 7})]
    assert {key("{tenant}/{kind}", *call) for call in calls} == {"7/csv"}  # type: ignore[arg-type]


def test_key_may_name_an_item_or_any_keyword_argument() -> None:
    def ship(self: Any, **details: Any) -> None:
        pass

    found = rules(ship, concurrency_limit=1, concurrency_key="{order[shop]}")
    assert found["export"].key("{order[shop]}", [], {"order": {"shop": 3}}) == "3"


@pytest.mark.parametrize("args", [[], [{}], [7]])
def test_arguments_that_do_not_fit_the_key_are_an_error(args: list[Any]) -> None:
    with pytest.raises(TaskKeyError, match=r"tenant\[id\]"):
        rules(concurrency_limit=1)["export"].key("{tenant[id]}", args, {})


def test_debounce_without_a_key_compares_all_arguments() -> None:
    key = identity(debounce=1)
    assert key(7) == key(tenant=7, kind="csv") != key(7, "pdf")


def test_a_unique_key_keeps_its_arguments_apart() -> None:
    key = identity(unique_key="{tenant}:{kind}")
    assert key("a:b", "c") != key("a", "b:c")
    assert key(7) == key("7")


def test_a_decorator_may_supply_an_argument() -> None:
    @functools.wraps(export)
    def with_tenant(self: Any, kind: str) -> None:
        export(self, 7, kind)

    key = rules(with_tenant, concurrency_limit=1)["export"].key
    assert (key("", [], {"kind": "pdf"}), key("{kind}", [], {"kind": "pdf"})) == ("", "pdf")


def with_database(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        return function(self, "database", *args, **kwargs)

    return wrapper


@pytest.mark.parametrize("kind", ["decorator", "base class"])
def test_refuses_a_call_whose_positional_arguments_a_wrapper_may_shift(kind: str) -> None:
    def report(self: Any, database: Any, tenant: Any, name: str) -> None:
        pass

    class Base(Task):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return self.run("database", *args, **kwargs)

    function, base = (with_database(report), Task) if kind == "decorator" else (report, Base)
    app = Celery("unit", set_as_current=False)
    task = app.task(
        function, base=base, bind=True, shared=False, lazy=False, clusterkit_unique_key="{tenant}"
    )
    found = rules_of({"report": task})["report"]
    with pytest.raises(TaskKeyError, match=r"no value for 'name'.*as keywords"):
        found.identity(["acme", "sales"], {}, {})
    with pytest.raises(TaskKeyError, match="no value for 'name'"):
        found.key("{tenant}", ["acme", "sales"], {})  # as for a concurrency limit or a rate limit
    assert found.key("{tenant}", [], {"tenant": "acme", "name": "sales"}) == "acme"
    assert found.key("{name}", ["acme"], {"name": "sales"}) == "sales"


def test_calls_share_no_run_if_an_optional_parameter_can_hide_a_shift() -> None:
    def report(self: Any, database: Any, tenant: Any, name: str = "all") -> None:
        pass

    key = identity(with_database(report), unique_key="{tenant}")
    assert key("acme", "sales") == key("acme", "sales") != key("globex", "sales")
    assert key(tenant="acme", name="sales") == key(tenant="acme", name="costs")


def test_other_arguments_do_not_count_if_a_wrapper_cannot_have_shifted_them() -> None:
    def report(self: Any, tenant: Any, name: str, *, database: Any, pages: int = 1) -> None:
        pass

    @functools.wraps(report)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        report(self, *args, database="database", **kwargs)

    for key in (identity(wrapper, unique_key="{tenant}"), identity(unique_key="{tenant}")):
        assert key("acme", "sales") == key("acme", "costs") != key("globex", "sales")


@dataclass
class Tenant:
    """An argument whose `repr` hides its value."""

    id: int = field(repr=False)


def test_debounce_compares_the_values_of_arguments() -> None:
    key = identity(debounce=1)
    assert key({"a": 1, "b": 2}) == key({"b": 2, "a": 1})
    assert key(Tenant(1)) == key(Tenant(1)) != key(Tenant(2))


@pytest.mark.parametrize("rate_limit", ["10/min", "ten"])
@pytest.mark.parametrize("options", [{}, {"clusterkit_rate_limit_key": "bank"}])
def test_refuses_a_rate_limit_that_would_crash_the_worker(rate_limit: str, options: dict[str, str]) -> None:
    app = Celery("unit", set_as_current=False)
    app.task(export, name="export", bind=True, shared=False, rate_limit=rate_limit, **options)
    with pytest.raises(BadInputError, match=f"export: rate_limit must be .*, not '{rate_limit}'"):
        rules_of(app.tasks)
