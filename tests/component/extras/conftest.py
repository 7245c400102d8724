"""The extras build on `ops`, and use its fixtures."""

from tests.unit.ops.conftest import inventory, state_hosts

__all__ = ["inventory", "state_hosts"]
