"""From Python 3.14 on, an app's annotations may name a type that it imports only for the type checker."""

from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery, signals

from clusterkit.runtime.compat.app.call_path import can_change_arguments
from clusterkit.runtime.contract import parameters
from clusterkit.runtime.core.config.task_keys import rules_of

if TYPE_CHECKING:
    from decimal import Decimal


def charge(account: str, amount: Decimal) -> None: ...


def receiver(body: Decimal, **_: Any) -> None: ...


def test_reads_the_parameters_of_such_a_task() -> None:
    app = Celery("unit", broker="memory://", set_as_current=False)
    task = app.task(charge, shared=False, lazy=False, clusterkit_unique_key="{account}")
    assert parameters.of_task(task) == ("(account, amount)", False)
    assert rules_of({"charge": task})["charge"].key("{account}", ["ada", 1], {}) == "ada"


def test_reads_the_parameters_of_such_a_receiver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signals.before_task_publish, "receivers", [])
    signals.before_task_publish.connect(receiver, weak=False)
    assert can_change_arguments(Celery("unit", broker="memory://", set_as_current=False), "charge")
