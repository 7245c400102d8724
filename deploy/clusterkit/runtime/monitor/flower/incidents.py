"""Remembers when each of the catalogue's findings began and ended, for the Overview's "What happened".

The record is a file of this monitor, because an incident can be an outage of the broker or the result store.
"""

from __future__ import annotations

import json
import logging
import threading
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract import formats

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from clusterkit.runtime.monitor.catalogue import Finding

logger = logging.getLogger(__name__)

#: The file's name in Flower's working directory.
FILE: Final = "incidents.json"
_KEPT: Final = 500
#: A finding that returns within these seconds continues its incident.
_SAME: Final = 60
#: Seconds between writes of the file while incidents only go on.
_SAVE_INTERVAL: Final = 60


@dataclass
class Incident:
    """A finding that was seen from ``since`` to ``until``, in Unix seconds."""

    id: str
    subject: str
    severity: str
    what: str
    since: float
    until: float


class Incidents:
    """The latest incidents, in the file ``path``. Any thread may call the methods."""

    def __init__(self, path: Path) -> None:
        self._path: Path | None = path.absolute()
        self._incidents: list[Incident] = []
        self._open: set[tuple[str, str]] = set()
        self._saved = 0.0
        self._lock = threading.Lock()
        try:
            stored = json.loads(path.read_bytes())
            formats.INCIDENTS.check(stored["format"], path)
            self._incidents = [Incident(**fields) for fields in stored["incidents"]]
        except FileNotFoundError:
            pass
        except formats.NewerFormatError as error:
            logger.warning("%s; new incidents are kept only in memory", error)
            self._path = None
        except (OSError, ValueError, TypeError, KeyError) as error:
            logger.warning("cannot read %s, so earlier incidents are not listed: %r", path, error)

    def note(self, findings: Iterable[Finding], now: float) -> None:
        """Record that exactly ``findings`` hold at the Unix time ``now``."""
        with self._lock:
            latest = {(incident.id, incident.subject): incident for incident in self._incidents}
            current = {(finding.id, finding.subject): finding for finding in findings}
            for key, finding in current.items():
                if key in self._open or (key in latest and now - latest[key].until <= _SAME):
                    latest[key].until = now
                else:
                    self._incidents.append(Incident(*key, finding.severity, finding.what, now, now))
            has_changed, self._open = self._open != set(current), set(current)
            if has_changed or (current and now - self._saved >= _SAVE_INTERVAL):
                self._forget_oldest()
                self._save(now)

    def since(self, moment: float) -> list[tuple[Incident, bool]]:
        """Return each incident that lasted beyond the Unix time ``moment``, and whether it goes on."""
        with self._lock:
            latest = {(incident.id, incident.subject): incident for incident in self._incidents}
            going_on = [latest[key] for key in self._open]
            return [
                (incident, incident in going_on) for incident in self._incidents if incident.until >= moment
            ]

    def _forget_oldest(self) -> None:
        self._incidents.sort(key=lambda incident: incident.until)
        del self._incidents[: -max(_KEPT, len(self._open))]

    def _save(self, now: float) -> None:
        self._saved = now
        if not self._path:
            return
        stored = {"format": formats.INCIDENTS.version, "incidents": [*map(asdict, self._incidents)]}
        draft = self._path.with_suffix(".new")
        try:
            draft.write_text(json.dumps(stored), encoding="utf-8")
            draft.replace(self._path)
        except OSError as error:  # a full disk is an incident too
            logger.warning("cannot save %s: %s", self._path, error)
