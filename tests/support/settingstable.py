"""Generates docs/reference/celery-settings.md: what a cluster does with each Celery setting of an app."""

from __future__ import annotations

import textwrap

from clusterkit.runtime._config import celery_settings as rules

_PAGE = """\
# Celery settings

Your app's value of a Celery setting applies, unless it breaks a guarantee. `clusterkit check` lists each
overridden setting, with both values and the reason. The [guide](../howto/app-settings.md) explains
the effects. `make reference` generates this page from `runtime/_config/celery_settings.py`.

## Mapped

The app's value is the default of an [inventory key](inventory.md). A value in the inventory has precedence.

| Setting | Inventory key | Why the app's value may not apply |
| --- | --- | --- |
{mapped}

## Overridden

| Setting | Value on a cluster | Reason |
| --- | --- | --- |
{overridden}

## Kept

{kept}
"""


def document() -> str:
    """Return the Markdown text of the page."""
    overridden = {
        name: (f"`{override.value}`", override.reason) for name, override in rules.OVERRIDES.items()
    }
    kept = [*sorted(rules.UNCHANGED.split()), *(f"{prefix}*" for prefix in rules.OTHER_BACKENDS)]
    return _PAGE.format(
        mapped=_rows({name: (f"`{key}`", reason) for name, (key, reason) in rules.MAPPED.items()}),
        overridden=_rows(overridden | rules.REPLACED),
        kept=textwrap.fill(", ".join(f"`{name}`" for name in kept), 120),
    )


def _rows(rows: dict[str, tuple[str, str]]) -> str:
    """Return one row for all settings that have the same value and reason."""
    names: dict[tuple[str, str], list[str]] = {}
    for name, cells in sorted(rows.items()):
        names.setdefault(cells, []).append(f"`{name}`")
    return "\n".join(f"| {', '.join(same)} | {what} | {reason} |" for (what, reason), same in names.items())
