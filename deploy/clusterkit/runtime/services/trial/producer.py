"""Import the app with a producer's `celery.env`, and send a task to each queue. Nothing consumes the tasks.

    python -m clusterkit.runtime.services.trial.producer APP TASK QUEUE...

The process runs stock Celery, as the user's web process does.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys

from celery.app.utils import find_app
from redis.exceptions import NoPermissionError

from clusterkit.runtime._config.app_setup import enter_flask_context, set_up
from clusterkit.runtime.services import trial


def _raise_refusal(record: logging.LogRecord) -> bool:
    """Raise what the result store has refused to a signal receiver. Celery would only log it."""
    if record.exc_info and isinstance(error := record.exc_info[1], NoPermissionError):
        raise error
    return True


def main(name: str, task: str, *queues: str) -> None:
    """Send ``task`` to ``queues`` with the app ``name``, and wait for the broker's confirms."""
    broker = os.environ["CELERY_BROKER_URL"]
    set_up()
    enter_flask_context()
    app = find_app(name)
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        importlib.import_module("django").setup()
    app.loader.import_default_modules()
    app.finalize()
    if app.conf.broker_write_url != broker:
        sys.exit("the app overrides the broker in celery.env, so it would send no task to the cluster")
    signal_log = logging.getLogger("celery.utils.dispatch.signal")
    signal_log.disabled = False  # by the app's logging configuration
    signal_log.addFilter(_raise_refusal)
    for queue in queues:
        app.send_task(task, queue=queue)
    trial.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
