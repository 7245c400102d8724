"""The evidence that a stack dump is safe, and the explanation of a dead pool process."""

from __future__ import annotations

import pytest
from billiard.exceptions import Terminated, WorkerLostError

from clusterkit.runtime._asyncio import event_loop
from clusterkit.runtime._profiling import pool_probes
from clusterkit.runtime._worker.execute import coroutines


@pytest.mark.parametrize(
    ("wakeups", "ticks", "is_held"),
    [
        pytest.param(95, [50, 0, 1], True, id="C code computes"),
        pytest.param(95, [0, 0, 0], True, id="C code waits"),
        pytest.param(1, [50, 0, 0], False, id="the helper has no CPU"),
        pytest.param(95, [17, 16, 17], False, id="busy threads take turns"),
        pytest.param(30, [2, 2, 2], False, id="they take turns on a busy host"),
    ],
)
def test_dumps_only_while_no_python_code_can_run(wakeups: int, ticks: list[int], is_held: bool) -> None:
    before = 1_000, dict.fromkeys("abc", 500)
    after = 1_000 + wakeups, {thread: 500 + more for thread, more in zip("abc", ticks, strict=True)}
    assert pool_probes.is_gil_held(before, after) == is_held


@pytest.mark.parametrize("method", ["start", "wait"])
def test_an_async_task_has_the_event_loops_stack_as_soon_as_it_is_scheduled(method: str) -> None:
    dump = (
        "Thread 0x0002 (most recent call first):\n"
        '  File "/app/tasks.py", line 7 in resize\n'
        f'  File "{event_loop.__file__}", line 1 in _run\n\n'
        "Thread 0x0001 (most recent call first):\n"
        f'  File "{event_loop.__file__}", line 2 in {method}\n'
        f'  File "{coroutines.__file__}", line 3 in _wait\n'
    )
    assert pool_probes.parse_dump(dump.encode(), 1)[-1] == ("/app/tasks.py", 7, "resize")


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (WorkerLostError("Worker exited prematurely: signal 11 (SIGSEGV) Job: 3."), "was killed by SIGSEGV"),
        (WorkerLostError("Worker exited prematurely: exitcode 1 Job: 3."), "exited"),
        (SystemExit(-241), "was killed by SIGTERM"),
        (SystemExit(1), "exited"),
        (Terminated(9), "was killed by SIGKILL"),
        (Terminated(-1), "exited"),
    ],
)
def test_names_the_signal_of_a_dead_process(error: BaseException, cause: str) -> None:
    assert pool_probes.explain_exit(1, error) == f"Pool process 1 {cause}. Its last memory size is unknown."
