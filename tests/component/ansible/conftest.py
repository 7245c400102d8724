"""The fixtures of the unit tests in the same folder."""

from tests.unit.ansible.conftest import broker, call, home, on_h1, supervised

__all__ = ["broker", "call", "home", "on_h1", "supervised"]
