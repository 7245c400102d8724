"""A joblib backend that runs `joblib.Parallel`, and so scikit-learn's searches, on the cluster.

```python
with joblib.parallel_config(backend=ClusterBackend()):
    search.fit(samples, labels)
```

The inventory's `serializers` must list `pickle`. The caller and the deployed app both need cloudpickle and
joblib 1.5 or later.
"""

from clusterkit.runtime.compute.joblib_backend import ClusterBackend

__all__ = ["ClusterBackend"]
