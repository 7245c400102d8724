"""Loads the runtime's pytest plugin, unless the runtime's own distribution has already loaded it.

The entry point needs a top-level module. Without one, pytest 9.2 mistakes `clusterkit/__main__.py` for its
own `__main__`, and warns in every session that it cannot rewrite that module's assertions.
"""

pytest_plugins = ["clusterkit.runtime.testing"]
