"""The fixtures of the unit tests in the same folder."""

from tests.unit.ops.conftest import inventory, state_hosts

__all__ = ["inventory", "state_hosts"]
