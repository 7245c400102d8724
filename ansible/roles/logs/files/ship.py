"""Sends what the kit's services log on this host to an OpenTelemetry collector, as JSON over HTTP.

The journal is the buffer. A file has the cursor of the last entry that the collector took, and when it was
away all later ones follow, as far back as the journal goes. So none is lost on the way, and some may arrive
twice. What the collector refuses for good is left out, and this service's log says so.

Run by the role `logs` as a service, in a directory of its own. Reads the environment variables COLLECTOR (a
URL), CLUSTER (its name), and OpenTelemetry's OTEL_EXPORTER_OTLP_HEADERS and OTEL_EXPORTER_OTLP_CERTIFICATE.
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

# What has journalctl read the host's journal, and that of the apps. Each has a cursor of its own: in what
# order two journals are written is not certain.
JOURNALS = {"host": "--unit=clusterkit-*", "apps": "--namespace=clusterkit"}
_FIELDS = "MESSAGE,PRIORITY,UNIT,_SYSTEMD_UNIT"
_UNIT = "clusterkit-"

# Seconds between two looks, and at most while the collector takes nothing; and for its answer.
INTERVAL, LONGEST, ANSWER = 5.0, 60.0, 30.0
# Entries and characters of one request. Servers take 1 MB, if not more.
MOST, MOST_TEXT = 1000, 500_000

# Answers after which the same request must not come again: it is bad, or too large. All others are of a
# collector that is away or not set up yet, and may change.
# https://opentelemetry.io/docs/specs/otlp/#failures-1
_BAD, _TOO_LARGE = 400, 413
# Those that the log has been told of.
_told: set[int] = set()
# What was refused for good last, until the collector takes something.
_refused: list[str] = []
# The file, beside those with the cursors, that says what keeps logs from the collector as long as something
# does. The cluster's status shows it.
TROUBLE = "trouble"

# A level's number, for Python's and for the journal's priorities:
# https://opentelemetry.io/docs/specs/otel/logs/data-model/#field-severitynumber
_SEVERITIES = {"DEBUG": 5, "INFO": 9, "WARNING": 13, "ERROR": 17, "CRITICAL": 21} | dict(
    zip("76543210", (5, 9, 10, 13, 17, 18, 19, 21), strict=True)
)


def attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    """Return names and values as OTLP has them, without what is empty."""
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items() if value]


def text(message: Any) -> str:
    """Return a field. journalctl has one that is no UTF-8 as a list of bytes, and two as a list of both."""
    if not isinstance(message, list):
        return str(message or "")
    if all(isinstance(one, int) for one in message):
        return bytes(message).decode(errors="replace")
    return "\n".join(map(text, message))


def fields(message: str) -> dict[str, str]:
    """Return what a line of JSON says (clusterkit.runtime._config.json_log); another one is a message alone."""
    if message.startswith('{"time"'):
        try:
            return {"message": "", **{key: str(value) for key, value in json.loads(message).items()}}
        except (ValueError, RecursionError):  # the journal cuts what is longer than 48 KB
            pass
    return {"message": message}


def request(entries: Iterable[Entry], cluster: str) -> dict[str, Any]:
    """Return a request with the entries that are the kit's: by service and release, as traces are."""
    found = defaultdict(list)
    for entry in entries:
        # What systemd says of a service has its unit in the first.
        unit = text(entry.get("UNIT") or entry.get("_SYSTEMD_UNIT"))
        if not unit.startswith(_UNIT):
            continue
        said = fields(text(entry.get("MESSAGE")))
        service = said.pop("service", unit.removeprefix(_UNIT).removesuffix(".service"))
        level = said.pop("level", text(entry.get("PRIORITY", "6")))
        about = (service, said.pop("release", ""), said.pop("host", socket.gethostname()))
        record = {
            "timeUnixNano": entry["__REALTIME_TIMESTAMP"] + "000",
            "severityNumber": _SEVERITIES.get(level, 0),
            "body": {"stringValue": said.pop("message")},
            "attributes": attributes({key: value for key, value in said.items() if key != "time"}),
        }
        found[about].append(record)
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
                            # Loki has a stream for each, and refuses what is much older than its last entry.
                            "service.instance.id": f"{service}@{host}",
                        }
                    )
                },
                "scopeLogs": [{"logRecords": records}],
            }
            for (service, release, host), records in found.items()
        ]
    }


def read(journal: str, place: str) -> Iterator[list[Entry]]:
    """Yield the entries of a journal in parts, from `place` on, which is an option of journalctl."""
    command = ["journalctl", journal, "--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}"]
    with subprocess.Popen([*command, *filter(None, [place])], stdout=subprocess.PIPE) as reading:
        try:
            entries: list[Entry] = []
            length = 0
            for line in reading.stdout or ():
                entry = json.loads(line)
                if place == _after(entry):
                    continue
                entries.append(entry)
                length += len(line)
                if len(entries) == MOST or length > MOST_TEXT:
                    yield entries
                    entries, length = [], 0
            if entries:
                yield entries
        finally:
            # It keeps files open that the journal has deleted, and so their room on the disk.
            reading.terminate()


def _after(entry: Entry) -> str:
    # Not --after-cursor: it leaves out an entry too many when the journal has the cursor's own no more.
    return f"--cursor={entry['__CURSOR']}"


def ship(directory: Path, cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    """Send what is new in the journals, and note in `directory` how far that is.

    Raises:
        OSError, HTTPException: the collector did not take it.
    """
    troubles = []
    for name, journal in JOURNALS.items():
        try:
            _ship(journal, directory / name, cluster, send)
        except Exception as trouble:  # noqa: BLE001 - whatever it is, the other journal has its turn
            troubles.append(trouble)
    waits = f"takes no logs, which wait on the host: {troubles[0]}" if troubles else ""
    lost = f"refuses entries for good, and gets them no more: {_refused[0]}" if _refused else ""
    _note(directory / TROUBLE, waits or lost)
    if troubles:
        raise troubles[0]


def _note(file: Path, trouble: str) -> None:
    if trouble:
        file.write_text(" ".join(trouble.split()), encoding="utf-8")
    else:
        file.unlink(missing_ok=True)


def _ship(journal: str, file: Path, cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    if not file.exists():
        file.write_text(f"--since=@{int(time.time())}", encoding="utf-8")
    for entries in read(journal, file.read_text(encoding="utf-8")):
        _hand_over(entries, cluster, send)
        new = file.with_suffix(".new")
        new.write_text(_after(entries[-1]), encoding="utf-8")
        new.replace(file)


def _hand_over(entries: list[Entry], cluster: str, send: Callable[[dict[str, Any]], None]) -> None:
    """Send the entries, in parts if they are too large together, without what is refused for good."""
    content = request(entries, cluster)
    if not content["resourceLogs"]:
        return
    try:
        send(content)
        _refused.clear()
    except HTTPError as error:
        if error.code not in {_BAD, _TOO_LARGE}:
            raise
        if error.code == _TOO_LARGE and len(entries) > 1:
            middle = len(entries) // 2
            _hand_over(entries[:middle], cluster, send)
            _hand_over(entries[middle:], cluster, send)
            return
        _refused[:] = [str(error)]
        if error.code not in _told:
            # Once: this line is sent, too, and may be refused.
            _told.add(error.code)
            sys.stderr.write(f"the collector refuses entries for good, and gets them no more: {error}\n")


class Direct(urllib.request.HTTPRedirectHandler):
    """Follows no redirection: it would lead to a page that takes anything, and keeps nothing."""

    def redirect_request(self, *_: Any) -> None:
        """Have it count as an error."""


def sender(environment: dict[str, str]) -> Callable[[dict[str, Any]], None]:
    """Return what posts to the collector; a server with `https` has to show a certificate that is trusted."""
    given = environment.get("OTEL_EXPORTER_OTLP_HEADERS", "").split(",")
    pairs = (pair.partition("=") for pair in given if "=" in pair)
    headers = {name.strip(): unquote(value.strip()) for name, _, value in pairs}
    trusted = ssl.create_default_context(cafile=environment.get("OTEL_EXPORTER_OTLP_CERTIFICATE"))
    opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=trusted), Direct)

    def send(content: dict[str, Any]) -> None:
        asked = urllib.request.Request(  # noqa: S310 - the inventory takes http and https alone
            f"{environment['COLLECTOR']}/v1/logs",
            # An app may log half a character ("\\ud83d"), which is no UTF-8.
            json.dumps(content, ensure_ascii=False).encode(errors="replace"),
            {**headers, "Content-Type": "application/json"},
        )
        opener.open(asked, timeout=ANSWER).close()

    return send


def main(environment: dict[str, str]) -> None:
    """Send for ever; while the collector takes nothing, try again after ever longer pauses."""
    send, pause = sender(environment), INTERVAL
    while True:
        try:
            ship(Path.cwd(), environment["CLUSTER"], send)
        except (OSError, HTTPException) as error:
            if pause == INTERVAL:
                sys.stderr.write(f"{environment['COLLECTOR']} takes no logs, which wait here: {error}\n")
            pause = min(2 * pause, LONGEST)
        else:
            if pause > INTERVAL:
                sys.stderr.write("the collector takes logs again\n")
            pause = INTERVAL
        time.sleep(pause)


if __name__ == "__main__":
    main(dict(os.environ))
