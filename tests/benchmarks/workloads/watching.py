"""Overhead of task events, log lines and traces on no-op tasks."""

from __future__ import annotations

import functools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http import HTTPStatus

import psutil
from otlp import collecting

from clusterkit.runtime._config.profiles import NO_EVENTS_VARIABLE, PROFILE_VARIABLE
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT_DEFAULT, Kind
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

_NO_EVENTS = {NO_EVENTS_VARIABLE: "1"}
#: Seconds. A quick run can finish before the first export, which OpenTelemetry starts after 5 s.
_EXPORT_TIMEOUT = 60


@contextmanager
def _node(
    variables: dict[str, str], scene: Scene, kind: Kind, *, everything: bool = False
) -> Iterator[list[psutil.Process]]:
    del kind
    with collecting() as (collector, url):
        collector.answer = HTTPStatus.ACCEPTED  # skip parsing: a real collector runs on another host
        more = {"traces": url, "log_format": "json"} if everything else {}
        with scene.variant(KIT_DEFAULT.queue, variables, **more) as started:
            yield started
            deadline = time.monotonic() + _EXPORT_TIMEOUT
            while everything and not collector.headers:
                if time.monotonic() > deadline:
                    raise MeasureError(f"the collector received no trace within {_EXPORT_TIMEOUT} s")
                time.sleep(0.1)


WORKLOAD = Workload(
    name="watching",
    title="No-op tasks with events, logs and traces",
    unit="tasks/s",
    contenders=tuple(
        drain.contender(replace(KIT_DEFAULT, name=name, workers=workers), "noop", 10_000)
        for name, workers in (
            ("kit, all on", functools.partial(_node, {}, everything=True)),
            ("kit, default", functools.partial(_node, {})),
            ("kit, no task events", functools.partial(_node, _NO_EVENTS)),
            ("kit, all off", functools.partial(_node, {**_NO_EVENTS, PROFILE_VARIABLE: "throughput"})),
        )
    ),
    notes=(
        (
            "By default, each task produces three events and two log lines. `all on` logs JSON and adds a"
            " trace. `all off` has no events, log lines or traces. Metrics are always collected."
        ),
        *drain.COUNTED,
    ),
)
