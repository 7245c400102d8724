"""Remembers when each of the catalogue's findings began and ended, for the Overview's "What happened".

The record is a file of this monitor, because an incident can be an outage of the broker or the result store.
"""

from __future__ import annotations

import json
import logging
import math
import threading
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract import formats
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.catalogue import Finding, Severity, activity
from clusterkit.runtime.remedies import Heals

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from clusterkit.runtime.contract.counters import Report

logger = logging.getLogger(__name__)

#: The file's name in Flower's working directory.
FILE: Final = "incidents.json"
_KEPT: Final = 500
#: A finding that returns within these seconds continues its incident.
_SAME: Final = 60
#: Seconds between writes of the file while incidents only go on.
_SAVE_INTERVAL: Final = 60
#: Seconds for which a deployment or a restart excuses a problem that begins meanwhile.
_EXCUSED: Final = 60
#: The `Incident.id` of a node that has died, and was restarted before any finding could show it.
CRASH: Final = "node-restarted"


@dataclass
class Incident:
    """A finding that was seen from ``since`` to ``until``, in Unix seconds."""

    id: str
    subject: str
    severity: str
    what: str
    since: float
    until: float


class Excuses:
    """Tells the interruptions that a deployment or a restart causes from problems."""

    def __init__(self) -> None:
        #: Whether such a command runs. It keeps its value while the result store does not answer.
        self.is_planned = False
        self._began: dict[tuple[str, str], float] = {}

    def apply(self, findings: list[Finding], now: float) -> list[Finding]:
        """Return ``findings``, with one remark in place of those that are excused at the time ``now``."""
        began = now if self.is_planned else -math.inf
        self._began = {key: self._began.get(key, began) for key in map(_key, findings)}
        excused = [
            finding
            for finding in findings
            if (finding.severity is Severity.PROBLEM or finding.entry is activity.node_without_heartbeat)
            and self.is_planned
            and now - self._began[_key(finding)] < _EXCUSED
        ]
        if not excused:
            return findings
        what = f"a deployment or a restart is running, and for now {excused[0].what}"
        remark = Finding(what, Heals("wait for it to finish"), "deployment", entry=activity.PLANNED_CHANGE)
        return [*(finding for finding in findings if finding not in excused), remark]


def _key(finding: Finding) -> tuple[str, str]:
    """Return the `id` and the `subject` of the finding's incident. Each pause is one of its own."""
    is_pause = finding.entry is activity.queue_paused
    return finding.id, f"{finding.subject} {finding.seen}" if is_pause else finding.subject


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
            current = {_key(finding): finding for finding in findings}
            for key, finding in current.items():
                if key in self._open or (key in latest and now - latest[key].until <= _SAME):
                    latest[key].until = now
                    continue
                # A cause continues the incident of its first symptom, as when a silent node turns out dead.
                symptoms = {(name, finding.subject) for name in finding.entry.explains}
                earlier = [latest[each] for each in symptoms & self._open - current.keys()]
                self._open -= symptoms - current.keys()
                self._incidents = [incident for incident in self._incidents if incident not in earlier]
                since = min((incident.since for incident in earlier), default=now)
                self._incidents.append(Incident(*key, finding.severity, finding.what, since, now))
            has_changed, self._open = self._open != set(current), set(current)
            if has_changed or (current and now - self._saved >= _SAVE_INTERVAL):
                self._forget_oldest()
                self._save(now)

    def note_crashes(self, reports: Mapping[str, Report], now: float) -> None:
        """Record each node whose process has replaced one that died, once."""
        with self._lock:
            known = {(each.subject, each.since) for each in self._incidents if each.id == CRASH}
            for node, report in reports.items():
                if report.restarts and (node, report.started) not in known:
                    what = f"worker node {logical(node)} died, and was restarted"
                    self._incidents.append(
                        Incident(CRASH, node, Severity.REMARK, what, report.started, report.started)
                    )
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
