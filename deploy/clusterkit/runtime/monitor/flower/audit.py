"""The page on which administrators read who did what on the pages."""

from __future__ import annotations

import asyncio
import contextlib
import json
from datetime import UTC, datetime
from typing import Any

from clusterkit.runtime.contract.store_keys import AUDIT, AUDIT_KEPT, AUDIT_PREFIX
from clusterkit.runtime.monitor.flower.page import Page


class AuditPage(Page):
    """Lists the actions in the result store, to which every monitor adds its own."""

    name, path, tab, is_restricted = "audit", "/audit", "Audit", True

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the newest actions that contain the text `search`, newest first."""
        search = self.get_query_argument("search", "")
        lines: Any = await asyncio.to_thread(self.site.admin_store.lrange, AUDIT, -AUDIT_KEPT, -1)
        actions = []
        for line in reversed(lines):
            with contextlib.suppress(ValueError, TypeError, KeyError):  # `cluster audit` skips it too
                entry = {"error": "", **json.loads(line)}
                action = {name: str(entry[name]) for name in ("who", "command", "outcome", "error")}
                action["command"] = action["command"].removeprefix(AUDIT_PREFIX)
                action["time"] = str(datetime.fromisoformat(entry["since"]).astimezone(UTC))
                if search.lower() in " ".join(action.values()).lower():
                    actions.append(action)
        return {"actions": actions, "search": search, "kept": AUDIT_KEPT}
