"""The settings that Celery reads for every publish have the same values as in a stock app."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery

from clusterkit.runtime.compat.app import apps


@pytest.mark.parametrize("namespace", [None, "CELERY"])
@pytest.mark.parametrize("key", ["task_always_eager", "CELERY_ALWAYS_EAGER", "CELERY_TASK_ALWAYS_EAGER", "x"])
def test_setting_follows_changes_to_every_source(namespace: str | None, key: str) -> None:
    def values(app: Celery) -> list[object]:
        source = SimpleNamespace(**{key: "loaded"})
        app.config_from_object(source, namespace=namespace)
        seen = [app.conf.task_always_eager]
        delattr(source, key)
        seen.append(app.conf.task_always_eager)
        setattr(source, key, "changed")
        seen.append(app.conf.task_always_eager)
        app.add_defaults({key: "default"})
        seen.append(app.conf.task_always_eager)
        app.conf.task_always_eager = "assigned"
        return [*seen, app.conf.task_always_eager]

    app = Celery(set_as_current=False)
    apps.ignore_environment(app)
    assert values(app) == values(Celery(set_as_current=False))
