"""The executor and the joblib backend: calls, their values, and the task that runs them on a worker."""
