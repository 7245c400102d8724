"""Import the app with a producer's `celery.env`, and send a task to each queue. Nothing consumes the tasks.

    python -m clusterkit.runtime.release.trial.producer APP TASK QUEUE...

The process has only the export and the app's own dependencies, as the user's web process does.
"""

from __future__ import annotations

import importlib.metadata
import logging
import os
import re
import sys
from pathlib import Path

from celery.app.utils import find_app

from clusterkit.runtime.core.config.app_setup import enter_flask_context, installed, set_up
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.release import trial


def _hide(packages: list[str]) -> None:
    """Replace site-packages on `sys.path` with a folder that links to everything but ``packages``."""
    site_packages = installed()
    hidden: set[str] = set()
    kept: set[str] = set()
    for distribution in importlib.metadata.distributions(path=[str(site_packages)]):
        name = re.sub(r"[-_.]+", "-", distribution.name).lower()
        entries = hidden if name in packages else kept
        entries.update(file.parts[0] for file in distribution.files or ())
    links = Path.cwd() / "site-packages"
    links.mkdir()
    for entry in site_packages.iterdir():
        if entry.name in kept or entry.name not in hidden:  # a namespace package may be in both
            (links / entry.name).symlink_to(entry)
    sys.path[sys.path.index(str(site_packages))] = str(links)


def _raise_refusal(record: logging.LogRecord) -> bool:
    """Raise what the result store has refused to a signal receiver. Celery would only log it."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, NotAllowedError):
        raise error
    return True


def main(name: str, task: str, *queues: str) -> None:
    """Send ``task`` to ``queues`` with the app ``name``, and wait for the broker's confirms."""
    broker = os.environ["CELERY_BROKER_URL"]
    added = os.environ[trial.ADDED_VARIABLE].split()
    if "celery" not in added:  # otherwise, the app's requirements do not describe a working environment
        _hide(added)
    set_up()
    enter_flask_context()
    app = find_app(name)
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        importlib.import_module("django").setup()
    app.loader.import_default_modules()
    app.finalize()
    if not app.conf.get("clusterkit_cluster_file") and app.conf.broker_write_url != broker:
        sys.exit("the app overrides the broker in celery.env, so it would send no task to the cluster")
    signal_log = logging.getLogger("celery.utils.dispatch.signal")
    signal_log.disabled = False  # by the app's logging configuration
    signal_log.addFilter(_raise_refusal)
    for queue in queues:
        app.send_task(task, queue=queue)
    trial.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
