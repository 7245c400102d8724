"""Records a kill for `cluster status`. The watchdog's monitor runs this with NODE, SECONDS and task names."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from redis.exceptions import RedisError

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.core.store import hangs
from clusterkit.runtime.core.store.connection import store_client


def main(node: str, seconds: str, *tasks: str) -> None:
    """Record that ``node`` is killed after ``seconds`` without a keep-alive, while it runs ``tasks``."""
    cluster = ClusterFile.load(Path(os.environ[CONFIG_VARIABLE]))
    try:
        hangs.write(store_client(cluster, retry_for=0), hangs.KILLED, node, tasks, float(seconds))
    except RedisError as error:
        sys.exit(f"watchdog: cannot record the kill in the result store: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
