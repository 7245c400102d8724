"""A `concurrent.futures` executor that runs calls on the cluster, in place of `ProcessPoolExecutor`.

```python
with ClusterExecutor() as executor:
    images = list(executor.map(render, pages))
```

Functions are sent by name, so their module must be listed in the Celery setting `clusterkit_callables`.
Arguments and results are sent as JSON that keeps their types. If the inventory allows pickle and cloudpickle
is installed, any function and value can be sent.
"""

from clusterkit.runtime.compute.executor import CallFuture, ClusterExecutor

__all__ = ["CallFuture", "ClusterExecutor"]
