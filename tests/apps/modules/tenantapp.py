"""A Django project with django-tenants, in one module. Its PostgreSQL listens on `$DATABASE_PORT`.

Run it to create the tenant `acme`, and send as many chords for it as the argument says.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import django
from celery import chord, signals
from django.conf import settings
from django.db import connection

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django_tenants.postgresql_backend",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": "127.0.0.1",
            "PORT": os.environ["DATABASE_PORT"],
        }
    },
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    INSTALLED_APPS=["django_tenants", "django.contrib.contenttypes"],
    SHARED_APPS=["django_tenants"],
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_MODEL="django_tenants.Customer",
    TENANT_DOMAIN_MODEL="django_tenants.Domain",
)
django.setup()

# These need Django's settings, and only the test installs them.
from django_tenants.models import TenantMixin  # type: ignore[import-not-found]  # noqa: E402
from django_tenants.utils import schema_context  # type: ignore[import-not-found]  # noqa: E402
from tenant_schemas_celery.app import CeleryApp  # type: ignore[import-not-found]  # noqa: E402

app = CeleryApp("tenantapp")


class Customer(TenantMixin):
    """A tenant."""

    auto_create_schema = False

    class Meta:
        """The project has no Django app of its own."""

        app_label = "django_tenants"


@app.task(name="where")  # type: ignore[untyped-decorator]
def where(*_: Any, number: int | None = None) -> None:
    """Ask PostgreSQL for the schema. A body records it."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        (schema,) = cursor.fetchone()
    if number is not None:
        with Path(os.environ["RUNS"]).open("a") as runs:
            runs.write(f"{number} {schema}\n")


@signals.before_task_publish.connect  # type: ignore[untyped-decorator]
def _delay_body(**_: Any) -> None:
    """Make it likely that a kill falls between a chord's count and its body."""
    if app.current_worker_task:
        time.sleep(0.1)


def _main(count: int) -> None:
    from clusterkit.runtime.configuration import configure  # noqa: PLC0415 - a worker's entry point calls it

    with connection.schema_editor() as editor:
        editor.create_model(Customer)
        editor.execute("CREATE SCHEMA acme")
    Customer.objects.create(schema_name="acme")
    configure(app)
    with schema_context("acme"):
        for number in range(count):
            chord([where.s(), where.s()], where.s(number=number))()


if __name__ == "__main__":
    _main(int(sys.argv[1]))
