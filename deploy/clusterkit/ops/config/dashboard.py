"""The Grafana dashboard, which is the same for all clusters.

The source is `dashboard.json`, in Grafana 10's classic JSON model, which later versions also import.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from clusterkit.ops.common import resources
from clusterkit.ops.config import alerts


def load() -> dict[str, Any]:
    """Return the Grafana dashboard, with the alert runbook copied into its text panel."""
    dashboard: dict[str, Any] = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
    page = (resources.KIT / alerts.PAGE).read_text(encoding="utf-8")
    (panel,) = (panel for panel in dashboard["panels"] if panel["type"] == "text")
    # Relative links would be broken in Grafana, so only their text is kept.
    panel["options"]["content"] = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", page[page.index("\n## ") :])
    return dashboard
