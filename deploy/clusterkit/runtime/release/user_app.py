"""Configures the user's Celery app from outside, so that the app's code need not mention clusterkit."""

from __future__ import annotations

import contextlib
import json
import logging
import sys

from celery import Celery, signals
from celery.app.utils import find_app
from kombu.utils.encoding import bytes_to_str

from clusterkit.runtime import contract
from clusterkit.runtime.compat import registry, versions
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.core.config.app_setup import set_up
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.release.launch import EXPORT_AGAIN


def load(name: str) -> Celery:
    """Import and return the app `name` as `celery -A` does. Apply clusterkit's settings if it lacks them.

    The release's `app_setup` function is called first. A Django app is connected at once, so that its
    `AppConfig.ready()` reaches the cluster. It gets clusterkit's tasks and final settings after that method.

    Raises:
        BadInputError: `name` is not a Celery app, importing it exits the process, or `app_setup` is invalid.
    """
    try:
        set_up()
        app = find_app(name)
        versions.require_eager_imports()
    except SystemExit as error:
        raise BadInputError(
            f"importing the app {name} exits the process (exit {error.code})",
            next_step="check the app's modules for code that calls sys.exit() or parses arguments on import."
            " If the app needs environment variables, set them in the inventory: docs/howto/secrets.md",
        ) from error
    if not isinstance(app, Celery):
        raise BadInputError(
            f"celery_app: {name} is a {type(app).__name__} object, not a Celery app",
            next_step="name the module and the Celery instance, as in celery_app: mycompany.worker:celery",
        )
    # After the app, which may monkey-patch or instrument the libraries that this import loads.
    from clusterkit.runtime.configuration import attach, configure, is_configured  # noqa: PLC0415

    if is_configured(app):
        return app
    if not apps.awaits_django(app):
        return configure(app)

    def after_django(**_: object) -> None:
        signals.import_modules.disconnect(after_django, sender=app)
        configure(app)

    # Celery's receiver runs first. A `django.setup()` here would make Celery's call reset the app's loggers.
    signals.import_modules.connect(after_django, sender=app, weak=False)
    return attach(app)


def check_settings(app: Celery, node: str) -> None:
    """Log the overridden settings of ``app`` on the external ``node`` (`launch.EXTERNAL`).

    Exit if one of them loses data or gives a wrong result. For nodes on hosts, the deployment does both.
    """
    from clusterkit.runtime.release.checks import review, rules  # noqa: PLC0415 - as in `load`
    from clusterkit.runtime.release.checks.collect import settings  # noqa: PLC0415 - as in `load`

    cluster = review.exported(app.conf.clusterkit_cluster_file, **json.loads(node))
    for finding in rules.of_settings(cluster, settings.of(app, {})):
        if finding.id in cluster.accepted_findings:
            continue
        text = "\n  ".join([f"{finding.id}: {finding.title}", *finding.subjects])
        if finding.harm:
            sys.exit(report(BadInputError(text, next_step=f"{finding.fix}; then {EXPORT_AGAIN}")))
        logging.getLogger(__name__).warning("%s", text)


def check_cluster_version(app: Celery) -> None:
    """Exit unless the cluster was deployed with this version of the contract.

    A node must be able to start while the result store is down, so an error of the store is only logged.
    """
    from redis.exceptions import RedisError  # noqa: PLC0415 - as in `load`

    from clusterkit.runtime.core.store.connection import store_client  # noqa: PLC0415

    own = contract.VERSION
    try:
        with contextlib.closing(
            store_client(app.conf.clusterkit_cluster_file, retry_for=0, timeout=2)
        ) as store:
            deployed = bytes_to_str(store.get(store_keys.VERSION) or own)
    except (RedisError, OSError, ClusterkitError) as error:
        logging.getLogger(__name__).warning("cannot check the cluster's version: %s", error)
        return
    if deployed != own:
        problem = f"the cluster has contract version {deployed}, but this node has {own}"
        sys.exit(report(BadInputError(problem, next_step=EXPORT_AGAIN)))


def configure_new_apps() -> None:
    """Apply clusterkit's settings to every Celery app that this process creates from now on.

    Deployment hooks need this: a command such as `flask db upgrade` may create its own instance of the app.
    """

    def configure(app: Celery) -> None:
        from clusterkit.runtime.configuration import attach  # noqa: PLC0415 - as in `load`

        attach(app)
        # Again, to override what the app assigns in between, as `load` does.
        app.on_after_configure.connect(lambda **_: attach(app), weak=False)

    apps.on_new_app.append(configure)
    registry.apply(registry.Role.APP_LAUNCHER)


def connect_other_apps(main: Celery) -> None:
    """Connect this process's other Celery apps to the cluster, if they have the same broker URL as `main`.

    This includes apps created later, for example by a task that sends other tasks.
    """
    from clusterkit.runtime.configuration import join  # noqa: PLC0415 - as in `load`

    def connect(app: Celery) -> None:
        cluster = main.conf.get("clusterkit_cluster_file")
        brokers = (apps.own(main).broker_write_url, main.conf.broker_url)
        if cluster and app.conf.broker_write_url in brokers and not app.conf.get("clusterkit_cluster_file"):
            join(app, cluster)

    for app in apps.existing():
        if app is not main:
            apps.when_loaded(app, connect)
    apps.on_new_app.append(lambda app: apps.when_loaded(app, connect))
    registry.apply(registry.Role.APP_LAUNCHER)
