"""A schedule entry that the scheduler would drop fails the deployment."""

from __future__ import annotations

import json
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.beat import Scheduler
from celery.schedules import BaseSchedule, crontab

from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.release.checks.collect.schedule import check
from tests.support.servers.resultstore import running

REDBEAT, CELERY = "redbeat:RedBeatScheduler", "celery.beat:PersistentScheduler"


def app_with(**entry: Any) -> Celery:
    app = Celery("unit", set_as_current=False)
    app.conf.redbeat_redis_url = "redis://127.0.0.1:1"
    app.conf.beat_schedule = {
        "good": {"task": "work", "schedule": crontab(minute=0)},
        "other": {"task": "work", "schedule": 5} | entry,
    }
    return app


@pytest.mark.parametrize(
    ("choice", "entry", "reason"),
    [
        ("", {"schedule": "0 4 * * *"}, "not '0 4 * * *'"),
        ("", {"schedule": None}, "not None"),
        ("", {"task": None}, "a task's name"),
        ("", {"argz": [1]}, "argz"),
        ("", {"args": [1j]}, "complex"),
        (REDBEAT, {"schedule": BaseSchedule()}, "BaseSchedule"),
        (CELERY, {"enabled": True}, "enabled"),
    ],
)
def test_names_each_entry_that_cannot_be_loaded(choice: str, entry: dict[str, Any], reason: str) -> None:
    with pytest.raises(BadInputError) as raised:
        check(app_with(**entry), choice)
    _, line = str(raised.value).splitlines()
    assert line.startswith("  other: ")
    assert reason in line


@pytest.mark.parametrize(
    ("choice", "entry"),
    [
        ("", {"schedule": BaseSchedule(), "options": {"starting_deadline": 60}}),
        ("", {"schedule": timedelta(hours=1), "relative": True, "enabled": False}),
        (CELERY, {"args": [1j]}),
    ],
)
def test_accepts_what_the_scheduler_loads(choice: str, entry: dict[str, Any]) -> None:
    check(app_with(**entry), choice)


class Offset(Scheduler):
    """Like Alliance Auth's: it removes a key of its own from each entry."""

    def merge_inplace(self, entries: Any) -> None:
        for entry in entries.values():
            entry.pop("apply_offset", None)
        super().merge_inplace(entries)


class Quiet(Scheduler):
    """Loads entries as Celery does."""

    def sync(self) -> None: ...


def test_a_class_that_converts_entries_may_have_its_own_keys() -> None:
    check(app_with(apply_offset=True), f"{__name__}:Offset")
    with pytest.raises(BadInputError, match="apply_offset"):
        check(app_with(apply_offset=True), f"{__name__}:Quiet")


#: Like Saleor: django-celery-beat, a custom schedule class, and a scheduler that can store it.
DJANGO_APP = """
import django, django.conf
from celery import Celery, schedules

django.conf.settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
)
django.setup()
from django_celery_beat import schedulers

class Dirty(schedules.BaseSchedule): pass
class Weekdays(schedules.crontab):
    def is_due(self, last_run_at): ...
class Entry(schedulers.ModelEntry):
    model_schedules = (*schedulers.ModelEntry.model_schedules, (Dirty, None, "custom"))
class Own(schedulers.DatabaseScheduler):
    Entry = Entry

app = Celery("shop")
@app.task(name="work")
def work(): pass
app.conf.beat_schedule = {
    "plain": {"task": "work", "schedule": 5, "description": "a column", "options": {"expires": 9}},
    "index": {"task": "work", "schedule": Dirty()},
    "report": {"task": "work", "schedule": Weekdays()},
}
"""


#: The table's constraint rejects a negative priority.
START = """
import sys
from django.core.management import call_command
from clusterkit.runtime.scheduler.database_scheduler import DatabaseScheduler

call_command("migrate", verbosity=0)
app.conf.update(redbeat_redis_url=sys.argv[1], redbeat_redis_options={})
class Skipping(DatabaseScheduler):
    def update_from_dict(self, entries): pass
assert not Skipping(app).Model.objects.exists()
for name, priority in (("a", 1), ("a", -1), ("b", -1)):
    app.conf.beat_schedule = {name: {"task": "work", "schedule": 5, "options": {"priority": priority}}}
    print(DatabaseScheduler(app).schedule[name].options["priority"])
"""


@pytest.mark.long
def test_django_celery_beat_needs_the_apps_scheduler_for_a_custom_schedule(tmp_path: Path) -> None:
    packages = ["django-celery-beat", "django-timezone-field", "python-crontab", "cron-descriptor"]
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "--no-deps", "-t", tmp_path, *packages], check=True
    )

    def run(choice: str, more: str = "") -> list[str]:
        (tmp_path / "shop.py").write_text(DJANGO_APP + more)
        command = [sys.executable, "-B", "-m", "clusterkit.runtime.release.manifest", "shop:app"]
        variables = {"CLUSTERKIT_APP_SCHEDULER": choice}
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        lines = json.loads(done.stdout)["defects"].get("schedule", {}).get("subjects", ())
        return [
            name for name in ("plain", "index", "report") if any(o.startswith(f"{name}: ") for o in lines)
        ]

    assert run("") == ["index", "report"]
    assert run("shop:Own") == []
    assert run("shop.Own", "app.conf.beat_schedule['plain']['argz'] = []") == ["plain"]
    assert run("shop:Own", "app.conf.beat_schedule['plain']['name'] = 'other'") == ["plain"]

    (tmp_path / "store").mkdir()
    with running(tmp_path / "store", replicated=False) as store:
        command = [sys.executable, "-B", "-c", DJANGO_APP + START, store.file("operator").result_url]
        started = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (started.returncode, started.stdout) == (1, "1\n1\n"), started.stderr
    assert "IntegrityError" in started.stderr.splitlines()[-1]
