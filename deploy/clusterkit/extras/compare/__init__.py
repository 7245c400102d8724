"""`clusterkit compare`: benchmark one workload in a loop, threads, processes and each Celery pool."""

from typing import Literal

#: The built-in workloads to run.
Selection = Literal["cpu", "io", "all"]
