"""The catalogue's facts as JSON, recorded by the live tests of remedies and replayed by unit tests."""

from __future__ import annotations

import dataclasses
import importlib
import json
from datetime import datetime, timedelta
from enum import Enum
from pathlib import Path
from typing import Any

from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.monitor.catalogue import Facts
from clusterkit.runtime.monitor.catalogue.observations import Queues, Reports, StoreInfo
from clusterkit.runtime.monitor.queues.statistics import Samples

FOLDER = Path(__file__).parents[2] / "unit/runtime/monitor/catalogue/recorded"
_PACKAGE = "clusterkit.runtime."


def _shortened(fact: object) -> object:
    """Drop the bulk that no replay needs: samples, empty delay queues, tasks' counters and most of `INFO`."""
    match fact:
        case Queues(queues):
            return Queues(
                {
                    name: dataclasses.replace(queue, samples=Samples())
                    for name, queue in queues.items()
                    if queue.messages or not name.startswith(DELAY_PREFIX)
                }
            )
        case Reports(reports):
            return Reports({node: dataclasses.replace(report, tasks={}) for node, report in reports.items()})
        case StoreInfo(info):
            return StoreInfo({key: info[key] for key in ("used_memory", "maxmemory")})
    return fact


def _encode(value: Any) -> Any:
    kind = f"{type(value).__module__.removeprefix(_PACKAGE)}:{type(value).__name__}"
    if dataclasses.is_dataclass(value):
        fields = (field for field in dataclasses.fields(value) if getattr(value, field.name) != field.default)
        return {"@": kind} | {field.name: _encode(getattr(value, field.name)) for field in fields}
    if isinstance(value, Enum):
        return {"@": kind, "value": value.value}
    if isinstance(value, datetime | timedelta):
        return (
            {"@time": value.isoformat()}
            if isinstance(value, datetime)
            else {"@seconds": value.total_seconds()}
        )
    if isinstance(value, dict):
        return {key: _encode(item) for key, item in value.items()}
    return [*map(_encode, value)] if isinstance(value, list | tuple) else value


def _decode(fields: dict[str, Any]) -> Any:
    fields = {key: tuple(value) if isinstance(value, list) else value for key, value in fields.items()}
    if "@" in fields:
        module, _, name = fields.pop("@").partition(":")
        return getattr(importlib.import_module(_PACKAGE + module), name)(**fields)
    if "@time" in fields:
        return datetime.fromisoformat(fields["@time"])
    return timedelta(seconds=fields["@seconds"]) if "@seconds" in fields else fields


def write(name: str, facts: Facts, replacements: dict[str, str]) -> None:
    """Record ``facts`` for the entry ``name``, one a line, with ``replacements`` for this machine's paths."""
    text = "".join(json.dumps(_encode(_shortened(fact)), separators=(",", ":")) + "\n" for fact in facts)
    for old, new in replacements.items():
        text = text.replace(old, new)
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{name}.jsonl").write_text(text)


def read(name: str) -> Facts:
    """Return the facts that were recorded for the entry ``name``."""
    lines = (FOLDER / f"{name}.jsonl").read_text().splitlines()
    return Facts(*(json.loads(line, object_hook=_decode) for line in lines))
