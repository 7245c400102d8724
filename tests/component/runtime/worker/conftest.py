"""The fixtures of the unit tests in the same folder."""

from tests.unit.runtime.worker.conftest import start_worker

__all__ = ["start_worker"]
