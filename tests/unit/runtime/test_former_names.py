"""The module names that 1.0.0rc2 has written into service definitions, exports, messages and results."""

from __future__ import annotations

import importlib
import os
import pickle
import subprocess
import sys

import pytest
from celery import Celery

from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.former_names import MOVED
from clusterkit.runtime.worker.settle.failures import TaskExitedError

#: TaskExitedError("exit"), as 1.0.0rc2 pickles it.
PICKLED = b"cclusterkit.runtime._worker.settle.failures\nTaskExitedError\np0\n(Vexit\np1\ntp2\nRp3\n."


@pytest.mark.parametrize("former", MOVED)
def test_a_former_name_gives_the_current_module_and_no_copy(former: str) -> None:
    assert importlib.import_module(former) is importlib.import_module(MOVED[former])


def test_a_name_that_nothing_stores_is_gone() -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("clusterkit.runtime._worker.consumer")


def test_celery_finds_the_asyncio_pool_of_an_old_export() -> None:
    pool = {"CELERY_CUSTOM_WORKER_POOL": "clusterkit.runtime._worker.execute.asyncio_pool:TaskPool"}
    code = "from celery import concurrency; print(concurrency.get_implementation('custom').__module__)"
    output = subprocess.check_output([sys.executable, "-c", code], env=os.environ | pool, text=True)
    assert output == "clusterkit.runtime.worker.execute.asyncio_pool\n"


def test_a_new_process_reads_an_old_pickle() -> None:
    code = "import pickle, sys; print(repr(pickle.load(sys.stdin.buffer)))"
    assert (
        subprocess.check_output([sys.executable, "-c", code], input=PICKLED) == b"TaskExitedError('exit')\n"
    )


def test_results_and_pickles_name_modules_that_an_old_release_has() -> None:
    assert pickle.dumps(TaskExitedError("exit"), protocol=0) == PICKLED
    assert b"clusterkit.runtime._store.backend" in pickle.dumps(Backend)
    backend = Celery(set_as_current=False).backend
    stored = backend.prepare_exception(TaskExitedError("exit"), "json")
    assert stored["exc_module"] == "clusterkit.runtime._worker.settle.failures"
    assert type(backend.exception_to_python(stored)) is TaskExitedError
