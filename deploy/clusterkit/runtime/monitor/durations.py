"""Formats durations for commands and pages."""


def duration(seconds: int) -> str:
    """Format ``seconds`` for display, for example as `45s`, `12m`, `3h 20m` or `2d 4h`."""
    minutes, hours, days = seconds // 60, seconds // 3600, seconds // 86_400
    if days:
        return f"{days}d {hours % 24}h"
    if hours:
        return f"{hours}h {minutes % 60}m"
    return f"{minutes}m" if minutes else f"{seconds}s"


def run_time(seconds: float | None) -> str:
    """Format a task's run time in one unit, for example as `2.5 ms` or `1.5 min`."""
    if seconds is None:
        return "unknown"
    for unit, size in (("h", 3600), ("min", 60), ("s", 1)):
        if seconds >= size:
            return f"{seconds / size:,.1f} {unit}"
    return f"{seconds * 1000:.1f} ms"
