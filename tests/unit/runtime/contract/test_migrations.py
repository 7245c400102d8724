"""Results, pickles and exports that name modules which have moved."""

import importlib
import pickle
import subprocess
import sys

import pytest
from celery import Celery

from clusterkit.runtime.contract import migrations
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.worker.settle.failures import TaskExitedError

#: TaskExitedError("exit"), as 1.0.0rc3 pickles it.
PICKLED = b"cclusterkit.runtime._worker.settle.failures\nTaskExitedError\np0\n(Vexit\np1\ntp2\nRp3\n."


@pytest.mark.parametrize("stored", migrations.CLASSES)
def test_a_stored_exception_or_pickle_gets_the_current_class(stored):
    module, *names = migrations.CLASSES[stored]
    for name in names:
        current = getattr(importlib.import_module(f"clusterkit.runtime.{module}"), name)
        assert pickle.loads(f"cclusterkit.runtime.{stored}\n{name}\n.".encode()) is current  # noqa: S301


def test_celery_rebuilds_the_exception_of_an_old_result():
    stored = {
        "exc_module": "clusterkit.runtime._worker.settle.failures",
        "exc_type": "TaskExitedError",
        "exc_message": ["exit"],
    }
    backend = Celery(broker="memory://", set_as_current=False).backend
    assert type(backend.exception_to_python(stored)) is TaskExitedError


def test_a_producer_reads_an_old_pickle_without_having_imported_its_module():
    code = f"import pickle, sys, {Backend.__module__}; print(repr(pickle.load(sys.stdin.buffer)))"
    output = subprocess.check_output([sys.executable, "-c", code], input=PICKLED)
    assert output == b"TaskExitedError('exit')\n"


def test_new_results_name_the_current_module():
    assert b"clusterkit.runtime.worker.settle.failures" in pickle.dumps(TaskExitedError("exit"))
