"""Generates docs/celery-workarounds.md, the list of patches that clusterkit applies to Celery."""

from __future__ import annotations

from pathlib import Path

from clusterkit.runtime._compat.registry import PATCHES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "celery-workarounds.md"
_HEADER = """\
# Patches to Celery

These monkey patches complement the [extensions](celery-extensions.md). A process fails at start-up if a
library lacks a name that a patch needs. [Degraded mode](support.md#degraded-mode) patches only the app
launcher. "Producer" includes workers; "consumer" excludes
stock workers.

A script in `findings/` shows a bug without clusterkit. Raise its pinned versions: it fails once the bug is
fixed. Delete a patch when no supported version needs it.

`make reference` generates this page from `deploy/clusterkit/runtime/_compat/registry.py`.

| Without the patch | Seen with | Applied in | Function | Evidence | Test |
| --- | --- | --- | --- | --- | --- |
"""


def _link(evidence: str) -> str:
    if "#" in evidence:  # GitHub redirects if the number is that of a pull request
        return f"[{evidence.partition('/')[2]}](https://github.com/{evidence.replace('#', '/issues/')})"
    return f"`{evidence}`" if evidence.startswith("findings/") else evidence


def document() -> str:
    """Return the Markdown text of docs/celery-workarounds.md, which lists clusterkit's patches to Celery."""
    rows = []
    for patch in PATCHES:
        roles = ", ".join(str(role.name).lower().replace("_", " ") for role in patch.roles)
        evidence = ", ".join(map(_link, patch.evidence))
        cells = (patch.fixes, patch.versions, roles, f"`{patch.function}`", evidence, f"`{patch.test}`")
        rows.append(f"| {' | '.join(cells)} |\n")
    return _HEADER + "".join(rows)


if __name__ == "__main__":
    PAGE.write_text(document(), encoding="utf-8")
