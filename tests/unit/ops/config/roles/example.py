"""The cluster `example`, with made-up passwords, for tests of the roles' data."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING

from clusterkit.ops.config.roles.app import App
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.credentials.app_environment import AppEnvironment
from clusterkit.ops.state.credentials.secrets import Secrets

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

CLUSTER = loader.load("example", Path(__file__).parents[5])
SECRETS = Secrets(
    broker=defaultdict(lambda: "of-the-broker"),
    results=defaultdict(lambda: "of-the-store"),
    flower={"viewer": "views", "admin": "acts"},
    metrics={"prometheus": "scrapes"},
    erlang_cookie="",
)


def app_of(cluster: Cluster, variables: dict[str, str] | None = None) -> App:
    """Return the release `r1` on ``cluster``, with the environment ``variables`` for every service."""
    return App(cluster, SECRETS, AppEnvironment(defaultdict(lambda: variables or {})), "r1")
