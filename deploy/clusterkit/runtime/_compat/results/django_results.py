"""Lets a chord finish with django-celery-results although one of its header tasks ran twice.

Its backend counts down once for each run, not for each task. If the count reaches zero while a header task is
unfinished, the backend deletes the counter and never sends the body (django-celery-results 2.6). The class is
patched, not replaced through a setting, because apps such as Nautobot use their own subclass.
"""

from __future__ import annotations

import sys
from typing import Any


def patch_chord_counter() -> None:
    """Keep a chord's count at 1 until every header task has finished, if the app uses the library."""
    if "django_celery_results.models" not in sys.modules:  # Django imports it for an installed app
        return
    from django.db import router  # noqa: PLC0415 - optional dependencies
    from django.db.models import F  # noqa: PLC0415
    from django_celery_results.backends.database import DatabaseBackend  # noqa: PLC0415
    from django_celery_results.models import ChordCounter  # noqa: PLC0415

    count_down = DatabaseBackend.on_chord_part_return

    def on_chord_part_return(backend: Any, request: Any, *args: Any, **options: Any) -> None:
        counters = ChordCounter.objects.using(router.db_for_write(ChordCounter)).filter(
            group_id=request.group
        )
        if counters.filter(count__gt=1).update(count=F("count") - 1):
            return
        # A task stores its result before this call, so the last task to finish finds all results.
        counter = counters.first()
        if counter and counter.group_result(app=backend.app).ready():
            count_down(backend, request, *args, **options)

    DatabaseBackend.on_chord_part_return = on_chord_part_return
