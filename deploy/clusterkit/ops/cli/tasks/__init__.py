"""The commands about tasks: `task`, `failed`, `queue` and `schedule`."""
