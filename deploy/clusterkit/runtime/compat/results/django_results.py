"""Lets tasks and chords finish with django-celery-results although a pool process has died.

Its backend counts down once for each run, not for each task. If the count reaches zero while a header task is
unfinished, the backend deletes the counter and never sends the body (django-celery-results 2.6). It also
deletes the counter before it sends the body, so a crash in between loses the body. And it refuses to start a
chord again, as a redelivered step of a chain must. The class is patched, not replaced through a setting,
because apps such as Nautobot use their own subclass.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from celery import signals
from celery.canvas import maybe_signature

#: Django imports this module for an installed app.
_MODELS: Final = "django_celery_results.models"


def patch_inherited_connections() -> None:
    """Close the main process's database connections before each fork, if the app uses the library.

    That process reads or stores the result of a task whose pool process has died. Celery's Django fixup would
    drop the connection in each new process, but is active only with `$DJANGO_SETTINGS_MODULE`.
    """
    if _MODELS in sys.modules:
        signals.worker_before_create_process.connect(_close_connections)


def _close_connections(**_: Any) -> None:
    sys.modules["django.db"].connections.close_all()


def patch_chord_counter() -> None:
    """Keep a chord's count at 1 until its body is sent, if the app uses the library."""
    if _MODELS not in sys.modules:
        return
    from django.db import router  # noqa: PLC0415 - optional dependencies
    from django.db.models import F  # noqa: PLC0415
    from django_celery_results.backends.database import DatabaseBackend, trigger_callback  # noqa: PLC0415
    from django_celery_results.models import ChordCounter  # noqa: PLC0415

    start = DatabaseBackend.apply_chord

    def counters_of(group_id: str) -> Any:
        return ChordCounter.objects.using(router.db_for_write(ChordCounter)).filter(group_id=group_id)

    def apply_chord(backend: Any, header_result_args: Any, *args: Any, **options: Any) -> None:
        counters_of(header_result_args[0]).delete()
        start(backend, header_result_args, *args, **options)

    def on_chord_part_return(backend: Any, request: Any, *_: Any, **__: Any) -> None:
        counters = counters_of(request.group)
        if counters.filter(count__gt=1).update(count=F("count") - 1):
            return
        # A task stores its result before this call, so the last task to finish finds all results.
        # Two tasks can get here only after a duplicate, and may then both send the body. A row lock needs a
        # transaction, which would hide the counter of a body that is a chord while its header already runs.
        counter = counters.first()
        if counter and (header := counter.group_result(app=backend.app)).ready():
            trigger_callback(backend.app, maybe_signature(request.chord, app=backend.app), header)
            counters.delete()

    DatabaseBackend.apply_chord = apply_chord
    DatabaseBackend.on_chord_part_return = on_chord_part_return
