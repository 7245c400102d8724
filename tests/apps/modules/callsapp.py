"""A Celery app that allows remote calls to the functions used by CPython's concurrent.futures tests."""

from __future__ import annotations

import cpython_tests
from celery import Celery

from clusterkit.runtime import configure

app = Celery("calls")
app.conf.clusterkit_callables = [
    "builtins",
    "time",
    "_operator",
    "cpython_tests",
    *(module.__name__ for module in cpython_tests.modules().values()),
]
configure(app)
