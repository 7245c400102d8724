"""The files of `clusterkit worker export`, from which `clusterkit-worker` runs an external node.

Do not import `errors` here: it imports kombu, which would slow down every start.
"""

from __future__ import annotations

import base64
import json
import zlib
from dataclasses import asdict, dataclass, field
from typing import Final, Literal, TypedDict

from clusterkit.runtime import contract

CLUSTER_FILE: Final = "cluster.json"
NODE_FILE: Final = "node.json"
#: Holds the files (`packed`) where no folder can be mounted.
EXPORT_VARIABLE: Final = "CLUSTERKIT_EXPORT"
#: Has the `NodeFile.digest` in the processes of an external node.
DIGEST_VARIABLE: Final = "CLUSTERKIT_NODE_DIGEST"
#: The top-level keys that the inventory leaves to the app, separated by spaces.
OMITTED_VARIABLE: Final = "CLUSTERKIT_OMITTED_KEYS"
#: ``$CLUSTERKIT_RELEASE`` of an external node that sets none. It does not identify a version of the app.
UNNAMED_RELEASE: Final = "external"


class NodeSettings(TypedDict, total=False):
    """The inventory keys of a worker node that the runtime reads. Empty for a scheduler."""

    name: str
    queues: list[str]
    pool: str
    concurrency: int | Literal["auto"] | dict[str, float]  # a dict has the bounds of autosizing
    prefetch_multiplier: int
    time_limit: int | None
    soft_time_limit: int | None
    max_tasks_per_child: int | None
    max_memory_per_child: str | None
    task_events: bool


class AutoConcurrency(TypedDict, total=False):
    """The formula of ``concurrency: auto``: ``per_core`` x cores + ``plus``. Empty for a scheduler."""

    per_core: int
    plus: int


@dataclass(frozen=True)
class NodeFile:
    """The settings of an external worker node or scheduler. They contain no secrets.

    An older wheel refuses an unknown field, so put a new value into ``settings`` or ``environment``.

    Attributes:
        name: The node's name in the inventory, or ``scheduler``.
        options: The options of ``celery worker`` or ``celery beat``, except the name and the concurrency.
        environment: Variables that apply unless the process already has them.
        secrets: The names of the variables that the process must already have.
        requires: Each optional module that the node imports -> the runtime's extra that installs it.
        version: The version of the contract. A wheel with another one refuses the file.
    """

    name: str
    options: list[str]
    environment: dict[str, str]
    secrets: list[str]
    requires: dict[str, str]
    settings: NodeSettings = field(default_factory=NodeSettings)
    auto: AutoConcurrency = field(default_factory=AutoConcurrency)
    version: str = contract.VERSION

    def digest(self) -> str:
        """Return a checksum of the variables and options, by which the status finds outdated replicas."""
        # That variable changes nothing in a node that has started.
        variables = {name: value for name, value in self.environment.items() if name != OMITTED_VARIABLE}
        parts = [variables, self.secrets, self.options, self.settings.get("concurrency")]
        return f"{zlib.crc32(json.dumps(parts, sort_keys=True).encode()):08x}"

    def text(self) -> str:
        """Return the content of `NODE_FILE`."""
        return json.dumps(asdict(self), indent=1) + "\n"


def packed(files: dict[str, str]) -> str:
    """Return the value of `EXPORT_VARIABLE` for ``files`` (name -> text), in Base64."""
    return base64.b64encode(zlib.compress(json.dumps(files).encode())).decode()


def unpacked(value: str) -> dict[str, str]:
    """Return the files in ``value``, the result of `packed`. Raise `ValueError` or `zlib.error`."""
    return dict(json.loads(zlib.decompress(base64.b64decode(value))))
