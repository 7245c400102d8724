"""The modules that earlier versions of the runtime library had, and what an app that uses one must do."""

from __future__ import annotations

from typing import Final

PACKAGE: Final = "clusterkit.runtime"
#: Module of `PACKAGE` -> the next step.
MODULES: Final = {
    "outbox": (
        "send tasks with delay_on_commit, and let the running cluster empty the table clusterkit_outbox"
        " before you upgrade (docs/howto/upgrade.md#replace-the-outbox)"
    ),
}
