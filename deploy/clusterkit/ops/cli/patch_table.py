"""Generates docs/celery-workarounds.md, the list of patches that clusterkit applies to Celery."""

from __future__ import annotations

from clusterkit.runtime._compat.registry import PATCHES

_HEADER = """\
# Patches to Celery

clusterkit applies these process-wide patches to Celery and its libraries. Each process applies only the
patches for its roles; every process that joins a cluster is a producer. A process fails at start-up if a
library lacks a name that a patch relies on. Subclasses and settings are listed in
[Extensions of Celery](celery-extensions.md).

`make reference` generates this page from `deploy/clusterkit/runtime/_compat/registry.py`.

| Without the patch | Seen with | Roles | Function in `_compat` | Upstream issue | Test |
| --- | --- | --- | --- | --- | --- |
"""


def document() -> str:
    """Return the Markdown text of docs/celery-workarounds.md, which lists clusterkit's patches to Celery."""
    rows = []
    for patch in PATCHES:
        roles = ", ".join(str(role.name).lower().replace("_", " ") for role in patch.roles)
        cells = (patch.fixes, patch.versions, roles, f"`{patch.function}`", patch.issue, f"`{patch.test}`")
        rows.append(f"| {' | '.join(cells)} |\n")
    return _HEADER + "".join(rows)
