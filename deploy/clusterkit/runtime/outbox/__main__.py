"""Publish the tasks in an outbox table until SIGTERM or SIGINT. Set CLUSTERKIT_CONFIG, e.g. to client.json.

Examples:
  python -m clusterkit.runtime.outbox mycompany.database:engine    a SQLAlchemy engine
  python -m clusterkit.runtime.outbox django                       Django's default database
  python -m clusterkit.runtime.outbox django:orders                Django's database "orders"
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import threading

from celery.app.utils import find_app

from clusterkit.runtime._config.app_setup import set_up
from clusterkit.runtime.app import app
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.outbox import backlog
from clusterkit.runtime.outbox.database import find
from clusterkit.runtime.outbox.relay import Relay


def main() -> int:
    """Publish the tasks in the outbox table until SIGTERM or SIGINT, then return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m clusterkit.runtime.outbox",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("database", help="MODULE:ENGINE for SQLAlchemy, or django[:ALIAS]")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="[%(asctime)s: %(levelname)s/outbox] %(message)s")
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    try:
        if not os.environ.get(CONFIG_VARIABLE):
            raise BadInputError(
                f"{CONFIG_VARIABLE} is not set, so the relay cannot find its cluster",
                next_step=f"export {CONFIG_VARIABLE}=<a cluster's client.json>",
            )
        cluster = app.conf.clusterkit_cluster_file
        set_up()
        if options.database.startswith("django") and "DJANGO_SETTINGS_MODULE" not in os.environ:
            find_app(cluster.celery_app)  # importing the app sets DJANGO_SETTINGS_MODULE
        database = find(options.database)
        if not cluster.producer:  # a producer may not write the backlog key
            threading.Thread(target=backlog.report, args=(cluster, database, stop), daemon=True).start()
        Relay(app, database, stop).run()
    except ClusterkitError as error:
        return report(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
