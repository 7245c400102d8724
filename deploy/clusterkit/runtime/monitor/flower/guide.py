"""The page behind the help icon. A cluster may be offline, so the deployment brings the guide."""

from __future__ import annotations

import asyncio
from typing import Any

from clusterkit.runtime.monitor.flower.page import Page


class GuidePage(Page):
    """Shows docs/howto/pages.md, which the role `flower` has converted to HTML."""

    name, path = "guide", "/guide"

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the guide's HTML."""
        return {"html": await asyncio.to_thread((self.site.folder / "guide.html").read_text, "utf-8")}
