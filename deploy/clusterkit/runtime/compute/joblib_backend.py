"""Implements `ClusterBackend`, which runs each of joblib's batches as a call of a `ClusterExecutor`."""

from __future__ import annotations

import copy
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import Any, Final

from celery import Celery
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from clusterkit.runtime import client
from clusterkit.runtime.compute import call_values, calls
from clusterkit.runtime.compute.executor import ClusterExecutor
from clusterkit.runtime.compute.large_values import ArgumentsTooLargeError
from clusterkit.runtime.errors import BadInputError, NotCallableError, ResultTooLargeError

#: The `n_jobs` that -1 stands for. A producer may not ask the workers for their number.
ALL_JOBS: Final = 64


class ClusterBackend(AutoBatchingMixin, ParallelBackendBase):
    """A backend for `joblib.parallel_config` that sends each batch of calls through a `ClusterExecutor`.

    joblib keeps twice `n_jobs` batches in flight. Here `n_jobs` defaults to -1, which stands for 64: pass a
    higher number on a larger cluster. With `n_jobs=1`, joblib runs the calls in the caller's process.

    To choose it by name, call `joblib.register_parallel_backend("cluster", ClusterBackend)` first.

    Args:
        app: As for `ClusterExecutor`.
        queue: The queue for the calls. Default: the cluster's default queue.
        nesting_level: The depth of nested `Parallel` calls, which joblib passes.
        **options: The other options of `parallel_config`, if the backend is chosen by name.

    Raises:
        NotCallableError: The inventory does not allow pickle, or cloudpickle is not installed.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(
        self,
        *,
        app: Celery | None = None,
        queue: str | None = None,
        nesting_level: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(nesting_level=nesting_level, **options)
        self._app, self._queue = client.connected(app), queue
        if call_values.of_sender(self._app) is not call_values.PICKLED:
            raise NotCallableError(
                "the joblib backend sends code to the workers, which needs pickle",
                next_step=calls.pickle_advice(self._app),
            )
        self._executor = ClusterExecutor(app=self._app, queue=queue)

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        """Return the number of concurrent calls for ``parallel``. Options of memory maps have no effect.

        Raises:
            BadInputError: `Parallel` has an `initializer`, which would never run.
        """
        if (self.backend_kwargs | options).get("initializer"):
            raise BadInputError(
                "the cluster's processes are running already, so an initializer would never run",
                next_step="call it at the start of the function, or from Celery's signal worker_process_init",
            )
        return int(super().configure(n_jobs, parallel))

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of calls that joblib should expect to run at once."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        n_jobs = n_jobs or self.default_n_jobs
        return n_jobs if n_jobs > 0 else max(ALL_JOBS + 1 + n_jobs, 1)

    def submit(self, func: Any, callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        """Send ``func``, a batch of calls, under the name of its first function."""
        future: Future[Any] = Future()
        self._send(self._executor, func, future)
        if callback:
            future.add_done_callback(callback)
        return future

    def _send(self, executor: ClusterExecutor, batch: Any, future: Future[Any]) -> None:
        """Pass the outcome of ``batch`` to ``future``. joblib sizes batches by time, so halve a large one."""

        def settle(sent: Future[Any]) -> None:
            error = CancelledError() if sent.cancelled() else sent.exception()
            if error is None:
                future.set_result(sent.result())
            elif isinstance(error, (ArgumentsTooLargeError, ResultTooLargeError)) and len(batch.items) > 1:
                self._send_halves(executor, batch, future)
            else:
                future.set_exception(error)

        batch.__module__, _, batch.__qualname__ = calls.label(batch.items[0][0]).partition(":")
        sent: Future[Any]
        try:
            sent = executor.submit(batch)
        except Exception as error:  # noqa: BLE001 - joblib also submits from callbacks, which cannot raise
            sent = Future()
            sent.set_exception(error)
        sent.add_done_callback(settle)

    def _send_halves(self, executor: ClusterExecutor, batch: Any, future: Future[Any]) -> None:
        halves, middle = (copy.copy(batch), copy.copy(batch)), len(batch.items) // 2
        halves[0].items, halves[1].items = batch.items[:middle], batch.items[middle:]
        first, second = Future[Any](), Future[Any]()

        def join(_: Future[Any]) -> None:
            if error := first.exception() or second.exception():
                future.set_exception(error)
            else:
                future.set_result(first.result() + second.result())

        first.add_done_callback(lambda _: second.add_done_callback(join))
        self._send(executor, halves[0], first)
        self._send(executor, halves[1], second)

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
