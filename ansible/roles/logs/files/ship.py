"""Ships the logs of the cluster's services on this host to an OpenTelemetry collector (OTLP, JSON over HTTP).

Delivery is at least once. A file holds the journal cursor of the last accepted entry, and shipping resumes
there after an outage. Entries that the collector rejects permanently are dropped and reported.

The Ansible role `logs` runs this script as a service. Environment variables: COLLECTOR (a URL), CLUSTER
(the cluster's name), OTEL_EXPORTER_OTLP_HEADERS and OTEL_EXPORTER_OTLP_CERTIFICATE.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.error import HTTPError
from urllib.parse import unquote

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    Entry = dict[str, Any]

# journalctl options for the host's journal and the apps' journal. Each has its own cursor, because the order
# of writes across journals is undefined.
JOURNALS = {"host": "--unit=clusterkit-*", "apps": "--namespace=clusterkit"}
_FIELDS = "MESSAGE,PRIORITY,UNIT,_SYSTEMD_UNIT"
_UNIT = "clusterkit-"

# Seconds between polls, the longest retry delay, and the request timeout.
INTERVAL, MAX_INTERVAL, REQUEST_TIMEOUT = 5.0, 60.0, 30.0
# Limits per request. Collectors accept at least 1 MB.
MAX_ENTRIES, MAX_BYTES = 1000, 500_000

# Statuses after which a request must not be retried. Any other status may mean that the collector is down or
# not configured yet.
# https://opentelemetry.io/docs/specs/otlp/#failures-1
_BAD, _TOO_LARGE = 400, 413
# Statuses that have already been logged.
_logged_statuses: set[int] = set()
# The last permanent rejection, until the collector accepts a request.
_last_rejection: list[str] = []
# This file, next to the cursor files, describes the current shipping problem. The cluster's status shows it.
PROBLEM_FILE = "trouble"

# OTLP severity numbers for Python's log levels and the journal's priorities:
# https://opentelemetry.io/docs/specs/otel/logs/data-model/#field-severitynumber
_SEVERITIES = {"DEBUG": 5, "INFO": 9, "WARNING": 13, "ERROR": 17, "CRITICAL": 21} | dict(
    zip("76543210", (5, 9, 10, 13, 17, 18, 19, 21), strict=True)
)


def attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    """Convert a dict to OTLP attributes, omitting empty values."""
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items() if value]


def text(message: Any) -> str:
    """Return a journal field as text. The field may be a string, a list of bytes or a list of values."""
    if not isinstance(message, list):
        return str(message or "")
    if all(isinstance(byte, int) for byte in message):
        return bytes(message).decode(errors="replace")
    return "\n".join(map(text, message))


def fields(message: str) -> dict[str, str]:
    """Return the fields of a JSON log line. For any other line, return {"message": message}."""
    if message.startswith('{"time"'):
        try:
            return {"message": "", **{key: str(value) for key, value in json.loads(message).items()}}
        except (ValueError, RecursionError):  # the journal splits lines longer than 48 KB
            pass
    return {"message": message}


def request(entries: Iterable[Entry], cluster: str) -> dict[str, Any]:
    """Build an OTLP request body from journal `entries`, grouped by service, app release and host."""
    by_resource = defaultdict(list)
    for entry in entries:
        # systemd's own messages about a service name it in UNIT.
        unit = text(entry.get("UNIT") or entry.get("_SYSTEMD_UNIT"))
        if not unit.startswith(_UNIT):
            continue
        parsed = fields(text(entry.get("MESSAGE")))
        # A worker node has one name in every slot: `clusterkit-worker-cpu.b.service` is `cpu`.
        service = parsed.pop("service", unit.removeprefix(_UNIT).partition(".")[0].removeprefix("worker-"))
        level = parsed.pop("level", text(entry.get("PRIORITY", "6")))
        resource = (service, parsed.pop("release", ""), parsed.pop("host", socket.gethostname()))
        record = {
            "timeUnixNano": entry["__REALTIME_TIMESTAMP"] + "000",
            "severityNumber": _SEVERITIES.get(level, 0),
            "body": {"stringValue": parsed.pop("message")},
            "attributes": attributes({key: value for key, value in parsed.items() if key != "time"}),
        }
        by_resource[resource].append(record)
    return {
        "resourceLogs": [
            {
                "resource": {
                    "attributes": attributes(
                        {
                            "service.namespace": cluster,
                            "service.name": service,
                            "service.version": release,
                            "host.name": host,
                            # Loki has a stream per instance, and rejects entries far behind its newest.
                            "service.instance.id": f"{service}@{host}",
                        }
                    )
                },
                "scopeLogs": [{"logRecords": records}],
            }
            for (service, release, host), records in by_resource.items()
        ]
    }


def read(journal: str, position: str) -> Iterator[list[Entry]]:
    """Yield batches of journal entries, starting at `position` (a journalctl option)."""
    command = ["journalctl", journal, "--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}"]
    with subprocess.Popen([*command, *filter(None, [position])], stdout=subprocess.PIPE) as process:
        try:
            entries: list[Entry] = []
            length = 0
            for line in process.stdout or ():
                entry = json.loads(line)
                if position == _after(entry):
                    continue
                entries.append(entry)
                length += len(line)
                if len(entries) == MAX_ENTRIES or length > MAX_BYTES:
                    yield entries
                    entries, length = [], 0
            if entries:
                yield entries
        finally:
            # journalctl keeps deleted journal files open, which holds on to their disk space.
            process.terminate()


def _after(entry: Entry) -> str:
    # Not --after-cursor, which skips an entry if the cursor's own entry has been rotated away.
    return f"--cursor={entry['__CURSOR']}"


def ship(directory: Path, cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    """Send new journal entries to the log collector. Save the position in each journal under `directory`.

    Raises:
        OSError, HTTPException: The collector did not accept a request.
    """
    errors = []
    for name, journal in JOURNALS.items():
        try:
            _ship(journal, directory / name, cluster, send)
        except Exception as problem:  # noqa: BLE001 - still ship the other journal
            errors.append(problem)
    buffered = f"is not accepting logs, which are buffered on the host: {errors[0]}" if errors else ""
    lost = (
        f"permanently rejects log entries, which are dropped: {_last_rejection[0]}" if _last_rejection else ""
    )
    _record_problem(directory / PROBLEM_FILE, buffered or lost)
    if errors:
        raise errors[0]


def _record_problem(file: Path, problem: str) -> None:
    if problem:
        file.write_text(" ".join(problem.split()), encoding="utf-8")
    else:
        file.unlink(missing_ok=True)


def _ship(journal: str, file: Path, cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    if not file.exists():
        file.write_text(f"--since=@{int(time.time())}", encoding="utf-8")
    for entries in read(journal, file.read_text(encoding="utf-8")):
        _send_batch(entries, cluster, send)
        new = file.with_suffix(".new")
        new.write_text(_after(entries[-1]), encoding="utf-8")
        new.replace(file)


def _send_batch(entries: list[Entry], cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    """Send `entries`. Split a batch that is too large, and drop a batch that is permanently rejected."""
    content = request(entries, cluster)
    if not content["resourceLogs"]:
        return
    try:
        send(content)
        _last_rejection.clear()
    except HTTPError as error:
        if error.code not in {_BAD, _TOO_LARGE}:
            raise
        if error.code == _TOO_LARGE and len(entries) > 1:
            middle = len(entries) // 2
            _send_batch(entries[:middle], cluster, send)
            _send_batch(entries[middle:], cluster, send)
            return
        _last_rejection[:] = [str(error)]
        if error.code not in _logged_statuses:
            # Log only once, because this line is shipped too and may also be rejected.
            _logged_statuses.add(error.code)
            sys.stderr.write(f"the collector permanently rejects log entries, which are dropped: {error}\n")


class NoRedirects(urllib.request.HTTPRedirectHandler):
    """Disables HTTP redirects, because a redirect target might accept the logs without storing them."""

    def redirect_request(self, *_: Any) -> None:
        """Return None, so that urllib raises HTTPError."""


def sender(environment: dict[str, str]) -> Callable[[dict[str, Any]], None]:
    """Return a function that posts an OTLP request to the collector that `environment` configures."""
    given = environment.get("OTEL_EXPORTER_OTLP_HEADERS", "").split(",")
    pairs = (pair.partition("=") for pair in given if "=" in pair)
    headers = {name.strip(): unquote(value.strip()) for name, _, value in pairs}
    trusted = ssl.create_default_context(cafile=environment.get("OTEL_EXPORTER_OTLP_CERTIFICATE"))
    opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=trusted), NoRedirects)

    def send(content: dict[str, Any]) -> None:
        post = urllib.request.Request(  # noqa: S310 - the inventory allows only http and https
            f"{environment['COLLECTOR']}/v1/logs",
            # An app may log a lone surrogate ("\\ud83d"), which UTF-8 cannot encode.
            json.dumps(content, ensure_ascii=False).encode(errors="replace"),
            {**headers, "Content-Type": "application/json"},
        )
        opener.open(post, timeout=REQUEST_TIMEOUT).close()

    return send


def main(environment: dict[str, str]) -> None:
    """Ship logs forever, with exponential backoff while the collector is failing."""
    send, pause = sender(environment), INTERVAL
    while True:
        try:
            ship(Path.cwd(), environment["CLUSTER"], send)
        except (OSError, HTTPException) as error:
            if pause == INTERVAL:
                sys.stderr.write(f"{environment['COLLECTOR']} is not accepting logs; retrying: {error}\n")
            pause = min(2 * pause, MAX_INTERVAL)
        else:
            if pause > INTERVAL:
                sys.stderr.write("the collector is accepting logs again\n")
            pause = INTERVAL
        time.sleep(pause)


if __name__ == "__main__":
    main(dict(os.environ))
