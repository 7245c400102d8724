"""The first example. Run it with `clusterkit submit tasks.hello.add '[1, 2]'`."""

from tasks.app import app


@app.task
def add(x: int, y: int) -> int:
    """Return the sum of two numbers."""
    return x + y
