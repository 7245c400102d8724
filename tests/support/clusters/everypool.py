"""Settings for a cluster with one worker node and one queue per execution pool.

Test files with these settings run consecutively, so the cluster is redeployed only once for them. The app is
`tests/apps/promises`.
"""

from __future__ import annotations

from typing import Any, Final

from tests.support.harness import PORT_BASE

#: Node and queue name -> pool. `batches` sends several tasks to a pool process at a time.
POOLS: Final = {
    "default": "prefork",
    "batches": "prefork",
    "threads": "threads",
    "gevent": "gevent",
    "eventlet": "eventlet",
    "solo": "solo",
}
#: Seconds allowed for a warm shutdown: long enough for a test to detect a stop that waits for the timeout.
STOP_TIMEOUT: Final = 900
#: Memory limit per pool process. Only tasks that are meant to exceed it do so.
MEMORY: Final = "500M"
#: Port of the OpenTelemetry collector. Only `test_traces` starts one; in other tests it is unreachable.
COLLECTOR: Final = PORT_BASE + 1_900

SETTINGS: Final[dict[str, Any]] = {
    "celery_app": "promises.app:app",
    "app_source": "tests/apps/promises",
    "stop_timeout": STOP_TIMEOUT,
    "traces": f"http://127.0.0.1:{COLLECTOR}",
    "queues": {name: {} for name in POOLS}
    | {"batches": {"profile": "throughput"}, "solo": {"profile": "long-tasks"}},
    "worker_nodes": [
        {
            "name": name,
            "queues": [name],
            "pool": pool,
            "concurrency": 1 if pool == "solo" else 2,
            **({"soft_time_limit": 300} if name == "default" else {}),
            **({} if pool == "solo" else {"watchdog_timeout": 40}),  # tests outlast it
            # The profile's limit would raise the broker's `consumer_timeout`, which needs a restart.
            **({"time_limit": 3_600} if name == "solo" else {}),
            **({"max_memory_per_child": MEMORY} if pool == "prefork" else {}),
        }
        for name, pool in POOLS.items()
    ],
}
#: Settings for a `live` cluster of the example app whose release has gevent and eventlet.
LIVE: Final[dict[str, Any]] = {
    "worker_nodes": [
        {"name": pool, "queues": ["default", "cpu", "io"], "pool": pool} for pool in ("gevent", "eventlet")
    ]
}
