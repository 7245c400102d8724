"""The explanation of a dead pool process."""

from __future__ import annotations

import pytest
from billiard.exceptions import Terminated, WorkerLostError

from clusterkit.runtime.compat.profiling import pool_probes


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
