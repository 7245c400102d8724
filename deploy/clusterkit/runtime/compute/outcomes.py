"""Turns what a worker has published for a chunk into its calls' values, exceptions and warnings."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any

from clusterkit.runtime.compute import attachments, call_values, calls, raised

if TYPE_CHECKING:
    from clusterkit.runtime.compute.chunks import Chunk, Outcomes, Work


def parsed(result: Any) -> Any:
    """Return a worker's outcome as a dict. It may have been stored as text, or with attachments."""
    if isinstance(result, bytes):
        text, attached = attachments.unpacked(result)
        return call_values.parse(text, attachments.Reader(attached))
    return call_values.parse(result) if isinstance(result, str) else result


class Reader:
    """Reads the outcomes of one executor, which sends ``work`` in ``encoding``."""

    def __init__(self, work: Work, encoding: call_values.Encoding) -> None:
        self._work, self._encoding = work, encoding
        #: Module -> the hashes of its deployed source that were compared, or None after a warning.
        self._compared: dict[str, set[str] | None] = {}

    def read(self, chunk: Chunk, outcome: dict[str, Any]) -> Outcomes:
        """Return the values and errors in the `parsed` ``outcome`` of ``chunk``, and raise its warnings."""
        if outcome.get("error"):
            return chunk.failed(raised.rebuilt(outcome["error"], self._encoding))
        self._compare_source(chunk.function, outcome.get("source", ""))
        values = self._encoding.restore(outcome["values"])
        self._work.measured(chunk.timed_as or chunk.function, len(values), outcome["seconds"])
        errors = {
            int(number): raised.rebuilt(error, self._encoding) for number, error in outcome["errors"].items()
        }
        return values, errors | raised.warn_again(outcome.get("warnings", []), self._encoding)

    def _compare_source(self, function: str, deployed: str) -> None:
        """Warn once if the caller has other source for the module of ``function`` than a worker."""
        module = function.partition(":")[0]
        compared = self._compared.setdefault(module, set())
        if compared is None or not deployed or deployed in compared or call_values.has_sent_code(function):
            return
        compared.add(deployed)
        if calls.source_digest(module) not in {"", deployed}:
            self._compared[module] = None
            warnings.warn(
                f"the workers run another version of the module {module} than this program has, so {function}"
                " may give other results there. Release the app, or use clusterkit dev",
                RuntimeWarning,
                stacklevel=1,
            )
