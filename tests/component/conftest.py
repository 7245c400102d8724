"""The fixtures of the unit tests: these tests also run the kit's code in the test process."""

from tests.unit.conftest import _own_memory_broker, _restore_after_file, _restore_after_test

__all__ = ["_own_memory_broker", "_restore_after_file", "_restore_after_test"]
