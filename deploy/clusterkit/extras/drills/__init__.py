"""Drills (fault-injection tests): cause a fault while tasks run, then check that no task was lost."""
