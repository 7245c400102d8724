"""Generates docs/celery-workarounds.md, the list of patches that clusterkit applies to Celery."""

from __future__ import annotations

from pathlib import Path

from clusterkit.runtime._compat.registry import PATCHES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "celery-workarounds.md"
_HEADER = """\
# Patches to Celery

clusterkit applies these monkey patches to Celery and its libraries. If an installed library lacks a function
or attribute that a patch relies on, the process fails at start-up. Workarounds that use subclasses or
settings instead are listed in [Extensions of Celery](celery-extensions.md). With a Celery version that
is not [supported](support.md), only the patches of the app launcher and the Django worker are applied.

The "Applied in" column names the processes that apply each patch. "Producer" means every process that
connects to a cluster, including workers. "Consumer" means every worker, unless its cluster runs stock Celery
for comparison. "Scheduler" is `celery beat`. A "dead letter reader" reads the dead-letter queue. A "Django
worker" has the inventory key `keep_db_connections`.

`make reference` generates this page from `deploy/clusterkit/runtime/_compat/registry.py`. Each patch is a
function in that directory, shown as `module:function`.

The repository's folder <a href="../findings/">findings/</a> has scripts that reproduce bugs of Celery, its
libraries, RabbitMQ and Ansible without clusterkit.

| Without the patch | Seen with | Applied in | Function | Upstream issue | Test |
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


if __name__ == "__main__":
    PAGE.write_text(document(), encoding="utf-8")
