"""Results in the app's serializer stay readable for processes that accept only JSON."""

from __future__ import annotations

from fractions import Fraction
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.utils.serialization import UnpickleableExceptionWrapper

from clusterkit.runtime.client import ScriptApp
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.core.config.celery_settings import weakened
from clusterkit.runtime.release.checks import rules
from clusterkit.runtime.release.checks.collect import facts
from tests.support.servers.resultstore import cluster_file

THIRD = Fraction(1, 3)


def joined(role: str = "worker", kind: type = Celery, serializer: str = "pickle") -> Celery:
    app = kind(set_as_current=False, task_serializer="pickle", result_serializer=serializer)
    return join(configure(app), cluster_file(role, serializers=("pickle",)))


@pytest.mark.parametrize(
    ("role", "kind"), [("operator", Celery), ("flower", Celery), ("producer", ScriptApp)]
)
@pytest.mark.parametrize(
    ("value", "preview"),
    [({"result": {1j: THIRD}}, {"result": {"1j": "Fraction(1, 3)"}}), ([1, THIRD], [1, "Fraction(1, 3)"])],
)
def test_only_the_app_unpickles(role: str, kind: type, value: Any, preview: Any) -> None:
    app, tool = joined(), joined(role, kind)
    stored = app.backend.encode(value)
    assert app.backend.decode(stored) == value
    assert tool.backend.decode(stored) == preview
    assert tool.conf.accept_content == ["json"]
    assert weakened(app) == {}


def test_pickled_arguments_do_not_prevent_storing_a_json_result() -> None:
    backend = joined(serializer="json").backend
    backend.app.conf.result_extended = True
    meta = backend.result_meta(1, "SUCCESS", None, Context(args=(THIRD,), kwargs={}))
    assert backend.decode(backend.encode(meta))["args"] == ["Fraction(1, 3)"]


def test_an_exception_keeps_its_class_for_a_reader_of_json() -> None:
    backend = joined().backend
    stored = backend.encode({"status": "FAILURE", "result": backend.prepare_exception(LookupError(THIRD))})
    assert backend.decode_result(stored)["result"].args == (THIRD,)
    assert repr(joined("operator").backend.decode_result(stored)["result"]) == "LookupError('Fraction(1, 3)')"


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_an_unpicklable_exception_is_unwrapped_as_in_celery(serializer: str) -> None:
    stock = Celery(set_as_current=False, backend="cache+memory://", result_serializer=serializer).backend
    wrapper = UnpickleableExceptionWrapper("app", "OwnError", ("x",))
    found = joined(serializer=serializer).backend.exception_to_python(wrapper)
    assert type(found).__name__ == type(stock.exception_to_python(wrapper)).__name__


@pytest.mark.parametrize("stored", [b"application/x-gzip\x00corrupt", b"application/x-unknown\x00{}"])
def test_a_result_that_cannot_be_decompressed_is_a_value_error(stored: bytes) -> None:
    with pytest.raises(ValueError, match="cannot decompress"):
        stored_results.decode(b"\x00celery-compressed\x00" + stored)


@pytest.mark.parametrize(
    ("method", "backend", "count"), [("bzip2", "cluster", 1), ("zlib", "cluster", 0), ("bzip2", "app", 0)]
)
def test_another_method_of_compression_is_reported(method: str, backend: str, count: int) -> None:
    manifest = facts.of(configure(Celery(set_as_current=False, result_compression=method)), [])
    (rule,) = (rule for rule in rules.every() if rule.id == "result-compression")
    assert len(list(rule.check(SimpleNamespace(result_backend=backend), manifest))) == count
