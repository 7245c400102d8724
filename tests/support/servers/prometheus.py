"""Runs Prometheus and promtool from the distribution's package, which `tests/run.py` unpacks."""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import httpx
import pytest

from tests.support.servers.ports import free_ports

_PLACE = Path(__file__).resolve().parents[3] / ".cluster" / ".prometheus"


def program(name: str) -> str:
    """Return the path of a program of Prometheus or Alertmanager; without it, skip the test (fail in CI)."""
    found = shutil.which(name, path=f"{_PLACE}/usr/bin:{os.environ['PATH']}")
    if found:
        return found
    reason = f"there is no {name}: `make test-integration` fetches it"
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def problems(rules: Path, tests: list[dict[str, Any]]) -> str:
    """Run promtool unit ``tests`` against ``rules``; return the output if they fail, otherwise ""."""
    file = rules.parent / "tests.yml"
    file.write_text(json.dumps({"rule_files": [rules.name], "tests": tests}))  # YAML is much slower to write
    command = [program("promtool"), "test", "rules", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr if done.returncode else ""


def extrapolate(recorded: list[dict[str, Any]], hours: int, *, grows: bool) -> list[dict[str, str]]:
    """Extend recorded metrics by ``hours``, and return them as promtool input series.

    ``recorded`` is the result of a range query with a 30 s step. Each series keeps its last value or, with
    ``grows``, continues at its mean rate. A recovery of the same length follows, in which counters stay
    constant and gauges have their first value. Times are shifted to start at 0, like promtool's clock.
    """
    times = sorted({when for series in recorded for when, _ in series["values"]})
    more = 120 * hours
    series = []
    for candidate in recorded:
        labels = dict(candidate["metric"])
        name = labels.pop("__name__")
        zero = times[0] if name.endswith("_timestamp_seconds") else 0
        values = {when: float(value) - zero for when, value in candidate["values"]}
        if times[-1] not in values:
            continue  # the series disappeared during the recording
        first, last = values[min(values)], values[times[-1]]
        rise = (last - first) / max(len(values) - 1, 1) if grows else 0.0
        end = last + more * rise if name.endswith(("_total", "_bucket")) else first
        matchers = ",".join(f'{label}="{value}"' for label, value in labels.items())
        samples = " ".join(f"{values[when]:f}" if when in values else "_" for when in times)
        series.append(
            {
                "series": f"{name}{{{matchers}}}",
                "values": f"{samples} {last + rise:f}{rise:+f}x{more - 1} {end:f}x{more}",
            }
        )
    return series


class Server:
    """A client of a running Prometheus server."""

    def __init__(self, address: str) -> None:
        self._client = httpx.Client(base_url=f"http://{address}/api/v1/", trust_env=False)

    def get(self, what: str) -> Any:
        """Return the `data` of an HTTP API response, or None if the request fails, as during start-up."""
        try:
            return self._client.get(what).raise_for_status().json()["data"]
        except httpx.HTTPError:
            return None

    def find(self, query: str, **span: float) -> list[dict[str, Any]]:
        """Run an instant query or, given `start` and `end` in ``span``, a range query with a 30 s step."""
        if span:  # align the steps so that the last sample is at `end`
            span["start"] = span["end"] - 30 * math.ceil((span["end"] - span["start"]) / 30)
        parameters = urlencode({"query": query, "step": 30, **span})
        answer = self.get(f"{'query_range' if span else 'query'}?{parameters}")
        return answer["result"] if answer else []


@contextmanager
def serving(configuration: Path) -> Iterator[Server]:
    """Run Prometheus on loopback, with its data directory next to ``configuration``."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = {
        "config.file": configuration,
        "storage.tsdb.path": configuration.parent / "data",
        "web.listen-address": address,
    }
    command = [program("prometheus"), *(f"--{name}={value}" for name, value in options.items())]
    with (configuration.parent / "prometheus.log").open("w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield Server(address)
    finally:
        process.terminate()
        process.wait()
