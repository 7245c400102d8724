"""Decides whether a task runs now. `step` asks the policies: `pause`, `keys` and `rates`."""
