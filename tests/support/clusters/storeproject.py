"""The deployment for the tests of Django: `tests/apps/store` on PostgreSQL."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.harness import ROOT, LocalCluster
from tests.support.servers.postgres import Postgres

SETTINGS: Final[dict[str, Any]] = {
    "celery_app": "store",
    "environment": {"DJANGO_SETTINGS_MODULE": "store.settings"},
    "secrets": {"DATABASE_URL": {"file": "secrets.yml"}, "SECRET_KEY": {"file": "secrets.yml"}},
    "hooks": {"before_release": ["python manage.py migrate --noinput"]},
    "result_backend": "cluster",  # instead of the app's `django-db`
    "system_packages": ["libpq5"],
    "queues": {"default": {}},
    "worker_nodes": [{"name": "main", "queues": ["default"], "concurrency": 2, "task_events": False}],
}


def deploy(cluster: LocalCluster, database: Postgres, writable: Path) -> LocalCluster:
    """Deploy the project to ``cluster``, unless it already runs there."""
    source = cluster.directory.with_name("store")
    if not source.exists():
        shutil.copytree(ROOT / "tests" / "apps" / "store", source)
        with (source / "requirements.txt").open("a") as requirements:
            requirements.write("eventlet\ngevent\npsutil\n")
    secrets = cluster.directory / "secrets.yml"
    secrets.touch(0o600)
    secrets.write_text(yaml.safe_dump({"DATABASE_URL": database.url, "SECRET_KEY": "of a test"}))
    cluster.ensure_deployed(
        **SETTINGS, app_source=str(source), writable=[str(writable / "reports" / "daily")]
    )
    return cluster
