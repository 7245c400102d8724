"""Runs a relay of the outbox until it is told to stop.

    python -m clusterkit.runtime.outbox mycompany.database:engine
    python -m clusterkit.runtime.outbox django
    python -m clusterkit.runtime.outbox django:orders

The first is where SQLAlchemy's engine is. Of Django's databases it is `default` unless another is named.
`CLUSTERKIT_CONFIG` names the cluster file, such as `client.json`.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import threading

from celery.app.utils import find_app

from clusterkit.runtime._config.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.app import app
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.outbox import backlog
from clusterkit.runtime.outbox.database import find
from clusterkit.runtime.outbox.relay import Relay


def main() -> int:
    """Run a relay; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m clusterkit.runtime.outbox",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("database", help="module:engine, or django")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="[%(asctime)s: %(levelname)s/outbox] %(message)s")
    ended = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: ended.set())
    try:
        if not os.environ.get(CONFIG_VARIABLE):
            raise BadInputError(
                f"{CONFIG_VARIABLE} is not set: it names the cluster",
                next_step=f"export {CONFIG_VARIABLE}=<a cluster's client.json>",
            )
        cluster = app.conf.clusterkit_cluster_file
        if options.database.startswith("django") and "DJANGO_SETTINGS_MODULE" not in os.environ:
            find_app(cluster.celery_app)  # a Django project's names them
        database = find(options.database)
        if not cluster.producer:  # which may write nothing there
            threading.Thread(target=backlog.tell, args=(cluster, database, ended), daemon=True).start()
        Relay(app, database, ended).run()
    except ClusterkitError as error:
        return report(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
