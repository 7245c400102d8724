"""The outbox in a Django project. It runs in a subprocess, because Django is configured once per process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

SCRIPT = """
import django
from celery import Celery
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

from clusterkit.runtime import configure, outbox

settings.configure(
    INSTALLED_APPS=["clusterkit.runtime.outbox"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "database"}},
)
django.setup()
call_command("makemigrations", check=True, dry_run=True)
call_command("migrate", verbosity=0)
app = configure(Celery("unit", broker="amqp://127.0.0.1:1"))

@app.task(name="unit.take")
def take(number): ...

for number in range(4):
    with transaction.atomic():
        outbox.add(take.s(number))
        transaction.set_rollback(number % 2 == 0)
messages = apps.get_model("clusterkit_outbox", "Message").objects.order_by("id")
print([bytes(message.body)[:3] for message in messages])
"""


def test_django_creates_the_tables_and_keeps_committed_messages(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stderr
    assert done.stdout.splitlines() == ["No changes detected", "[b'[[1', b'[[3']"]
