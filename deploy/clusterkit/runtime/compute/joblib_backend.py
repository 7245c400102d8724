"""Implements `ClusterBackend`, which runs each of joblib's batches as a call of a `ClusterExecutor`."""

from __future__ import annotations

from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from clusterkit.runtime import client
from clusterkit.runtime.compute import call_values, calls
from clusterkit.runtime.compute.executor import ClusterExecutor
from clusterkit.runtime.errors import NotCallableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery


#: The `n_jobs` that -1 stands for. A producer may not ask the workers for their number.
ALL_JOBS: Final = 64


class ClusterBackend(AutoBatchingMixin, ParallelBackendBase):
    """A backend for `joblib.parallel_config` that sends each batch of calls through a `ClusterExecutor`.

    joblib keeps twice `n_jobs` batches in flight. Here `n_jobs` defaults to -1, which stands for 64: pass a
    higher number on a larger cluster. With `n_jobs=1`, joblib runs the calls in the caller's process.

    Args:
        app: As for `ClusterExecutor`.
        queue: The queue for the calls. Default: the cluster's default queue.

    Raises:
        NotCallableError: The inventory does not allow pickle, or cloudpickle is not installed.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, *, app: Celery | None = None, queue: str | None = None) -> None:
        super().__init__()
        self._app, self._queue = client.connected(app), queue
        if call_values.of_sender(self._app) is not call_values.PICKLED:
            raise NotCallableError(
                "the joblib backend sends code to the workers, which needs pickle",
                next_step=calls.pickle_advice(self._app),
            )
        self._executor = ClusterExecutor(app=self._app, queue=queue)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of calls that joblib should expect to run at once."""
        if n_jobs == 0:
            raise ValueError("n_jobs must not be 0")
        n_jobs = n_jobs or self.default_n_jobs
        return n_jobs if n_jobs > 0 else max(ALL_JOBS + 1 + n_jobs, 1)

    def submit(self, func: Any, callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        """Send ``func``, a batch of calls, under the name of its first function."""
        func.__module__, _, func.__qualname__ = calls.label(func.items[0][0]).partition(":")
        future: Future[Any]
        try:
            future = self._executor.submit(func)
        except Exception as error:  # noqa: BLE001 - joblib also submits from callbacks, which cannot raise
            future = Future()
            future.set_exception(error)
        if callback:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        """Return the results of a finished batch, or raise its exception."""
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:  # noqa: ARG002, FBT001, FBT002 - joblib's
        """Cancel the batches that have not started. joblib calls this after an exception or Ctrl-C."""
        self._replace_executor(cancel=True)

    def terminate(self) -> None:
        """Close the connections, and forget the durations. The backend can be used again."""
        self._replace_executor(cancel=False)
        self.reset_batch_stats()

    def _replace_executor(self, *, cancel: bool) -> None:
        used, self._executor = self._executor, ClusterExecutor(app=self._app, queue=self._queue)
        used.shutdown(wait=False, cancel_futures=cancel)
