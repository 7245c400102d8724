"""The values in the inventory's `environment` that stand for the cluster's URLs.

Each process replaces them from its own cluster file, so it gets its own user and permissions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

BROKER: Final = "$CLUSTERKIT_BROKER_URL"
RESULTS: Final = "$CLUSTERKIT_RESULT_URL"
#: Placeholder -> its key in a cluster file.
KEYS: Final = {BROKER: "broker_url", RESULTS: "result_url"}
#: Stands in for a cluster file while an image's app is checked.
NO_CLUSTER: Final = {"broker_url": "amqp://cluster.invalid", "result_url": "redis://cluster.invalid"}


def resolved(variables: Mapping[str, str], cluster_file: Mapping[str, Any]) -> dict[str, str]:
    """Return those ``variables`` whose value is a placeholder, with the URLs in ``cluster_file``."""
    return {name: cluster_file[KEYS[value]] for name, value in variables.items() if value in KEYS}
