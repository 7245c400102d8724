"""A Celery loader that connects every app of a process to a cluster, selected with ``$CELERY_LOADER``.

`producer export` copies this file and those it imports into a package, next to a generated module `settings`.
It runs in programs that have only Celery, so it may import only the files in `plain_celery._COPIED`. No
clusterkit process imports it.

A broker URL alone could neither enable confirms nor name a Sentinel master. The producer would also need
permissions that let it delete queues and control workers.
"""

from __future__ import annotations

import copy
import functools
import importlib
import os
import time
import weakref
from typing import Any

from amqp import Channel
from celery import VERSION, signals
from celery.app import amqp, base, control, routes
from celery.app.utils import Settings
from celery.loaders.app import AppLoader
from celery.utils.collections import lpmerge
from celery.utils.serialization import get_pickled_exception
from kombu import Producer, pools, serialization
from kombu.transport import pyamqp
from kombu.utils import json
from kombu.utils.url import parse_url

from clusterkit.runtime.compat.app import priority_converter
from clusterkit.runtime.compat.monitoring import announcer, inspector
from clusterkit.runtime.contract import (
    custom_properties,
    inspection,
    message_size,
    notices,
    parameters,
    priority_order,
    stored_results,
)

from .bindings import DESTINATION, Bindings, UnroutableError
from .refusals import patch_access_refused
from .targets import is_met

#: What `Loader` replaces (docs/celery-workarounds.md).
TARGETS = [
    "amqp:Channel.queue_declare(self, queue, passive)",
    "amqp.channel:error_for_code(code, text)",
    "celery.app.amqp:AMQP.Producer",
    "celery.app.amqp:AMQP.Queues(self, queues)",
    "celery.app.amqp:AMQP._create_task_sender(self)",
    "celery.app.control:Control.broadcast(self, command, arguments, destination, connection)",
    "celery.app.routes:Router.route(self, options, name, args, kwargs, task_type)",
    "kombu.pools:ProducerPool.Producer",
    "kombu.transport.pyamqp:Channel.prepare_message(self, body, priority, content_type, content_encoding)",
]
if VERSION >= (5, 5):
    TARGETS.append("celery.app.base:calculate_routing_key(countdown, routing_key)")
for _target in TARGETS:
    if not is_met(_target):
        raise RuntimeError(
            f"the cluster's Celery loader needs {_target}, which the installed library does not have;"
            " install Celery 5.4 to 5.7, or export this producer again with a newer clusterkit"
        )

#: The number of the broker's delay queues. kombu has this constant only from 5.5 on.
_DELAY_BITS = 28
_stock_route = routes.Router.route
_stock_broadcast = control.Control.broadcast
_stock_declare = Channel.queue_declare
_stock_prepare = pyamqp.Channel.prepare_message
_stock_queues = amqp.AMQP.Queues
_stock_sender = amqp.AMQP._create_task_sender
_apps: weakref.WeakSet[Any] = weakref.WeakSet()


def _forget_connections() -> None:
    """Keep a forked process off its parent's connections, on which it would read the parent's confirms."""
    for app in _apps:
        app._pool = None  # not closed: the parent still uses them
        if "amqp" in vars(app):
            app.amqp._producer_pool = None
    pools.connections.clear()
    pools.producers.clear()


# Celery 5.7 detects only the forks of multiprocessing, but servers such as gunicorn call os.fork().
os.register_at_fork(after_in_child=_forget_connections)


class Loader(AppLoader):
    """Gives the cluster's settings precedence over the app's own, whenever and however the app sets those."""

    def __init__(self, app: Any, **options: Any) -> None:
        super().__init__(app, **options)
        module = importlib.import_module(f"{__package__}.settings")
        self._settings = {name: getattr(module, name) for name in module.__all__}
        #: Task name -> route in the deployed release. The app's own routes come first.
        self.deployed_routes = self._settings.pop("task_routes")
        self.queues = self._settings.pop("task_queues")
        self.has_redis_order = module.priority_order == "redis"
        self.confirming_replicas, self.chord_kept = module.confirming_replicas, module.chord_kept
        if "result_backend" in self._settings:  # otherwise the app keeps its own backend
            classes = {"redis": "RedisBackend", "rediss": "RedisBackend", "sentinel": "SentinelBackend"}
            self.override_backends = {
                scheme: f"{__package__}.exported_backends:{name}" for scheme, name in classes.items()
            }
        _apps.add(app)
        signals.before_task_publish.connect(_add_publish_time)
        routes.Router.route = _route  # not a subclass: Celery may be creating the router right now
        base.calculate_routing_key = _delayed_key  # unused before Celery 5.5, where workers do the waiting
        control.Control.broadcast = _broadcast
        pyamqp.Channel.prepare_message = functools.partialmethod(_prepare, module.max_message_size)
        # Only in the export is that module beside this one.
        timed = importlib.import_module(f"{__package__}.deadline").TimedProducer
        timed = functools.partial(timed, deadline=module.publish_deadline, is_balanced=module.is_balanced)
        create = staticmethod(functools.partial(_create_producer, timed))
        pools.ProducerPool.Producer = amqp.AMQP.Producer = create
        amqp.AMQP._create_task_sender = _create_sender
        amqp.AMQP.Queues = _create_queues
        patch_access_refused()
        if self.confirming_replicas:  # RedBeat keeps its client in this attribute
            base.Celery.redbeat_redis = property(
                lambda app: vars(app).get("redbeat_redis"), _keep_schedule_client
            )
        user = parse_url(module.broker_url.partition(";")[0])["userid"]
        Channel.queue_declare = functools.partialmethod(_declare, user, module.task_queues)

    @property
    def conf(self) -> Any:
        """The app's own Celery configuration.

        Reading this property connects an ``on_after_configure`` receiver, which overrides the app's settings
        with the cluster's settings.
        """
        # Not in `__init__`: Celery's Django fixup creates the loader before the app has signals.
        self.app.on_after_configure.connect(self._override, weak=False)
        return super().conf

    def _override(self, source: Any, **_: Any) -> None:
        settings = {name: copy.copy(value) for name, value in self._settings.items()}
        if "result_serializer" in settings and (
            source.result_serializer != "json" or source.result_compression
        ):
            name = _result_serializer(source.result_serializer)
            settings |= {"result_serializer": name, "result_accept_content": [name]}
        # Before Celery 5.7, a name with a namespace, as in Django's settings, wins in whichever layer it is.
        names = {source._to_keys(name)[0]: value for name, value in settings.items()}
        source.maps.insert(0, {**settings, **names})

    @property
    def own_settings(self) -> Any:
        """The app's settings without the cluster's."""
        conf = self.app.conf
        return Settings(conf.changes, conf.defaults, conf._keys, conf.prefix)

    @functools.cached_property
    def bindings(self) -> Bindings:
        """The exchanges and routing keys in the app's own settings."""
        return Bindings(self.own_settings, self.app.amqp.queues)


def _route(  # noqa: PLR0913, PLR0917 - Celery's signature
    router: Any, options: Any, name: str, args: Any = (), kwargs: Any = None, task_type: Any = None
) -> Any:
    """Replace Celery's ``Router.route``: return the publish options for a call of the task ``name``.

    Raise `QueueNotFound` if the route does not lead to one of the cluster's known queues.
    """
    if not isinstance(router.app.loader, Loader):  # the app names its own loader
        return _stock_route(router, options, name, args, kwargs, task_type)
    route = router.lookup_route(name, args, kwargs or {}, options, task_type)
    route = route or router.app.loader.deployed_routes.get(name, {})
    queue = router.app.loader.bindings.resolve(options, route) or router.app.conf.task_default_queue
    if queue not in router.queues:
        raise UnroutableError(
            f"queue {queue!r} is not among this program's configured queues ({', '.join(router.queues)})",
            "correct the name, or add the queue to the cluster's inventory and regenerate the settings"
            " with `clusterkit producer export`",
        )
    merged = lpmerge({} if isinstance(route, str) else dict(route), options)  # merges in place
    return {
        # `send_task` would use priority 0, which waits behind all other tasks from RabbitMQ 4.3 on.
        "priority": None if router.app.loader.has_redis_order else router.app.conf.task_default_priority,
        **{key: value for key, value in merged.items() if key not in DESTINATION},
        "queue": router.queues[queue],
        "mandatory": True,  # otherwise the broker confirms a message that no queue receives
    }


def _create_queues(publisher: Any, queues: Any, *args: Any, **options: Any) -> Any:
    """Return the cluster's queues in place of `task_queues`, which the app may still change."""
    loader = publisher.app.loader
    return _stock_queues(publisher, loader.queues if isinstance(loader, Loader) else queues, *args, **options)


def _leads_to_cluster(connection: Any) -> bool:
    return notices.OPTION in getattr(connection, "transport_options", ())


def _create_producer(timed: Any, channel: Any, *args: Any, **options: Any) -> Any:
    """Return a ``timed`` producer if ``channel`` is a connection to the cluster, and otherwise kombu's."""
    return (timed if _leads_to_cluster(channel) else Producer)(channel, *args, **options)


def _create_sender(publisher: Any) -> Any:
    """Return the function that publishes a task message, with the tasks' parameters and `priority_order`."""
    send, loader = _stock_sender(publisher), publisher.app.loader
    if not isinstance(loader, Loader):
        return send
    if loader.has_redis_order:
        steps = priority_order.steps_of(loader.own_settings.broker_transport_options)
        send = priority_converter.converting(send, steps)

    def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
        if described := parameters.of_message(publisher.app._tasks, name, message.body, {}):
            message.headers[parameters.HEADER] = parameters.to_header(described)
        return send(producer, name, message, **options)

    return announcer.announcing(send_task_message, publisher.app._tasks)


def _broadcast(
    sender: Any, command: str, arguments: Any = None, destination: Any = None, *args: Any, **options: Any
) -> Any:
    """Replace ``Control.broadcast``: send revokes and read-only commands through the task exchange.

    They take this route because a producer's broker user may not publish to Celery's control exchange.
    """
    is_ours = isinstance(sender.app.loader, Loader)
    if is_ours and command in inspection.COMMANDS and options.get("reply"):
        with sender.app.connection_or_acquire(args[0] if args else options.pop("connection", None)) as used:
            return inspector.ask(sender.app, used, command, arguments, destination, **options)
    if command not in {"revoke", "revoke_by_stamped_headers"} or not is_ours:
        return _stock_broadcast(sender, command, arguments, destination, *args, **options)
    with sender.app.producer_or_acquire() as producer:
        producer.publish(
            {"method": command, "arguments": arguments, "destination": destination},
            exchange=sender.app.conf.task_default_exchange,
            routing_key="clusterkit.revokes",
            serializer="json",
            retry=True,
            retry_policy=sender.app.conf.task_publish_retry_policy,
        )
    return None


def _declare(channel: Any, user: str, queues: list[Any], queue: str = "", *args: Any, **options: Any) -> Any:
    """Declare ``queue``, passively if it is one of ``queues`` and ``channel`` is logged in as ``user``.

    Apps declare a queue to read its length, but a producer's broker user may only declare passively.
    """
    client = getattr(channel.connection, "client", None)  # kombu's connection
    if client and client.userid == user and any(queue == declared.name for declared in queues):
        return _stock_declare(channel, queue, passive=True)
    return _stock_declare(channel, queue, *args, **options)


def _prepare(  # noqa: PLR0913, PLR0917 - kombu's signature
    channel: Any,
    largest: int,
    body: Any,
    priority: Any = None,
    content_type: Any = None,
    content_encoding: Any = None,
    headers: Any = None,
    properties: Any = None,
) -> Any:
    """Replace ``prepare_message``, which runs after the app's receivers of ``before_task_publish``.

    Raise `MessageTooLargeError` if a message to the cluster has more than ``largest`` bytes.
    """
    if _leads_to_cluster(getattr(getattr(channel, "connection", None), "client", None)):
        message_size.check(body, (headers or {}).get("task"), largest)
    if headers and properties:
        headers, properties = custom_properties.pack(headers, properties)
    return _stock_prepare(channel, body, priority, content_type, content_encoding, headers, properties)


def _keep_schedule_client(app: Any, client: Any) -> None:
    """Keep RedBeat's ``client`` in ``app``, and make its changes of an entry wait for the replicas."""
    if client and isinstance(app.loader, Loader):
        if user := app.conf.redbeat_redis_options.get("username"):  # RedBeat 2.3 omits it with Sentinel
            client.connection_pool.connection_kwargs["username"] = user
        # Not at the top: it needs redis-py, which a program without RedBeat may lack.
        confirming = importlib.import_module(f"{__package__}.confirmation").for_redbeat
        client = confirming(client, app.loader.confirming_replicas, f"{app.conf.redbeat_key_prefix}:schedule")
    vars(app)["redbeat_redis"] = client


def _result_serializer(own: str) -> str:
    """Register a kombu serializer that decodes the cluster's task results, and return its name.

    ``own`` is the name of the app's result serializer, such as pickle.
    """

    def decode(payload: Any) -> Any:
        data = stored_results.decode(payload, own, json.loads)
        return data | {"result": get_pickled_exception(data["result"])}

    name = f"clusterkit-{own}"
    serialization.register(name, json.dumps, decode, f"application/x-{name}")
    return name


def _add_publish_time(headers: dict[str, Any], **_: Any) -> None:
    """Add the publish time as a header. Workers use it to measure waiting times and to detect duplicates."""
    headers["clusterkit-sent"] = time.time()


def _delayed_key(countdown: int, routing_key: str) -> str:
    """Return ``routing_key`` with a prefix that delays the message by ``countdown`` seconds (at least 1).

    kombu's own function rejects a delay below 1 s, and misencodes one over 28 bits.
    """
    if countdown.bit_length() > _DELAY_BITS:
        raise ValueError(f"a task cannot be delayed by {countdown:,} s: the maximum is 8.5 years")
    return ".".join([*format(max(countdown, 1), "b").zfill(_DELAY_BITS), routing_key])
