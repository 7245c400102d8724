"""Support for inventory keys and values that have been renamed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.rules import Finding, RawSettings

#: Old name -> new name.
NODE_KEYS: Final = {"most_wait": "max_wait"}
PROFILES: Final = {"latency": "default"}


def conflicts(settings: RawSettings) -> Iterator[Finding]:
    """Yield an error for each key that is set under both its old and its new name."""
    for path, node in settings.nodes():
        for old, new in NODE_KEYS.items():
            if old in node and new in node:
                yield (*path, old), f"is the old name of `{new}`, which is also set: remove `{old}`"


def migrate(settings: RawSettings) -> list[Finding]:
    """Rename the deprecated keys and values in ``settings.raw`` in place. Return a warning for each."""
    warnings: list[Finding] = []
    for path, node in settings.nodes():
        for old, new in NODE_KEYS.items():
            if old in node:
                node.setdefault(new, node.pop(old))
                warnings.append(((*path, old), f"is deprecated: rename it to `{new}`"))
    for name, queue in (settings.queues or {}).items():
        for old, new in PROFILES.items():
            if isinstance(queue, dict) and queue.get("profile") == old:
                queue["profile"] = new
                warnings.append((("queues", name, "profile"), f"`{old}` is deprecated: rename it to `{new}`"))
    return warnings
