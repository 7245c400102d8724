"""Reads the stacks and the memory use of running tasks, for `task stack` and `task show`."""
