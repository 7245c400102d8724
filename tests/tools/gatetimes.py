"""Prints where the time of `.ci/run` went, and saves it in the format of tests/gate-times.json.

Standard input has a line for each part: its name, outcome, start, end and CPU time, in seconds.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

from tests.support.suite.cputime import FOLDER

RECORDED = Path(__file__).resolve().parents[1] / "gate-times.json"
MEASURED = FOLDER.with_name(RECORDED.name)
LISTED_FILES = 10


def _times(cpu: float, wall: float) -> dict[str, float]:
    return {"cpu": round(cpu, 1), "wall": round(wall, 1)}


def _files(part: str) -> dict[str, dict[str, float]]:
    path = FOLDER / f"{part}.json"
    files = json.loads(path.read_bytes()) if path.exists() else {}
    return {file: _times(*files[file]) for file in sorted(files)}


def main() -> None:
    """Print a table of the parts, and one of the files with the most CPU time."""
    rows = [line.split() for line in sys.stdin]
    parts: dict[str, Any] = {
        name: _times(int(cpu), int(end) - int(start)) | {"files": _files(name)}
        for name, _, start, end, cpu in rows
    }
    recorded = json.loads(RECORDED.read_bytes())
    total = sum(part["cpu"] for part in parts.values()) or 1

    def columns(times: dict[str, float], before: dict[str, float]) -> str:
        recorded_cpu = f"{before['cpu']:.0f}" if before else "-"
        return f"{times['wall']:6.0f} {times['cpu']:6.0f} {times['cpu'] / total:6.0%} {recorded_cpu:>9}"

    heading = "wall s  CPU s  share  recorded"
    files = [(times, name, file) for name, part in parts.items() for file, times in part["files"].items()]
    files.sort(key=lambda row: row[0]["cpu"], reverse=True)
    lines = ["", f"{heading}  file"]
    for times, name, file in files[:LISTED_FILES]:
        lines.append(f"{columns(times, recorded.get(name, {}).get('files', {}).get(file, {}))}  {file}")
    lines += ["", f"{heading}  start  outcome  part"]
    for name, outcome, start, *_ in rows:
        lines.append(f"{columns(parts[name], recorded.get(name, {}))}  {start:>5}  {outcome:7}  {name}")
    print("\n".join(lines))  # noqa: T201

    # One line for each file keeps the diffs readable.
    text = re.sub(r'\{\s+("cpu": \S+)\s+("wall": [\d.]+)\s+\}', r"{\1 \2}", json.dumps(parts, indent=1))
    MEASURED.parent.mkdir(exist_ok=True)
    MEASURED.write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
