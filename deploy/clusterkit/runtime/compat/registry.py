"""The registry of process-wide patches to Celery and its libraries.

To add a patch, write a function in this package that applies it, and add an entry to `PATCHES`.
``make reference`` generates docs/celery-workarounds.md from the entries.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Final

from clusterkit.runtime.compat.app.targets import is_met
from clusterkit.runtime.compat.versions import DEGRADED, NEEDS_BACKPORTS
from clusterkit.runtime.errors import ClusterkitError

NOT_A_BUG: Final = "not a bug: serves a feature or a speed-up"
WITHHELD: Final = "no script for the crash or hang: it would contain the trigger"


class Role(enum.Flag):
    """A kind of process, which determines the library patches that it needs. A process can have several."""

    PRODUCER = enum.auto()  # every process that joins a cluster
    SCHEDULER = enum.auto()
    WORKER = enum.auto()
    CONSUMER = enum.auto()  # a worker with clusterkit's consumer; drills also run Celery's own
    GEVENT_WORKER = enum.auto()
    ASYNC_TASKS = enum.auto()  # a worker or a test that runs an `async def` task
    DEAD_LETTER_READER = enum.auto()
    FLOWER = enum.auto()
    APP_LAUNCHER = enum.auto()  # a service's entry point, a release hook, or a pytest fixture
    EXPORT = enum.auto()  # a program with a producer's `celery.env`


@dataclass(frozen=True)
class Patch:
    """One process-wide change to a library.

    Attributes:
        function: ``module:function`` in this package that applies the patch. It is imported only when needed.
        fixes: What goes wrong without the patch.
        versions: The libraries and versions in which the defect was seen.
        roles: The processes that need the patch.
        requires: The library names that the patch relies on, as ``module:name``. ``module:name(a, b)`` also
            requires those leading parameters.
        test: The name of the test that covers the patch.
        evidence: What shows whether the bug still exists. Each item is an upstream report
            (``owner/repository#number``), a script (``tests/upstream/NAME.sh``), `WITHHELD` or `NOT_A_BUG`.
        needed: Whether the installed versions need the patch.
    """

    function: str
    fixes: str
    versions: str
    roles: Role
    requires: tuple[str, ...]
    test: str
    evidence: tuple[str, ...]
    needed: bool = True

    def check(self) -> None:
        """Raise `ClusterkitError` if the installed libraries lack anything in ``requires``."""
        for requirement in self.requires:
            if not is_met(requirement):
                raise ClusterkitError(
                    f"an installed library is incompatible with clusterkit: it has no {requirement},"
                    f" which clusterkit's patch {self.function} needs",
                    next_step=f"install the versions that the patch was written for: {self.versions}",
                )


PATCHES: Final = (
    Patch(
        "amqp.dead_peers:patch_dead_connections",
        fixes="A connection that the kernel has timed out is treated as merely slow. Closing a connection"
        " can hang. Every reconnect tries the same address first, even if it has just failed.",
        versions="py-amqp 5.4",
        roles=Role.PRODUCER | Role.EXPORT,
        requires=(
            "amqp.transport:_AbstractTransport._connect(self, host, port, timeout)",
            "amqp.transport:_AbstractTransport.read_frame",
            "amqp.transport:SSLTransport._shutdown_transport(self)",
            "amqp.transport:SSLTransport._setup_transport(self)",
            "amqp:Connection.collect(self)",
        ),
        test="test_kernel_timeout_is_a_lost_connection",
        evidence=("tests/upstream/py-amqp-takes-a-lost-peer-for-a-slow-one.sh", WITHHELD),
    ),
    Patch(
        "amqp.heartbeats:patch_negotiation",
        fixes="A client cannot use a longer heartbeat timeout than the broker proposes, so the broker would"
        " disconnect a busy node before its `watchdog_timeout`.",
        versions="py-amqp 5.4",
        roles=Role.CONSUMER,
        requires=("amqp:Connection._on_tune(self, channel_max, frame_max, server_heartbeat)",),
        test="test_the_heartbeat_timeout_follows_the_watchdog_timeout",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "amqp.ssl_errors:patch_ssl_error_queue",
        fixes="After one TLS connection breaks, the thread's other TLS connections fail with the same error.",
        versions="CPython 3.13.5 and 3.14.8 with OpenSSL 3.5 and 3.6",
        roles=Role.PRODUCER,
        requires=("ssl:SSLSocket.do_handshake", "ssl:SSLSocket.read", "ssl:SSLSocket.unwrap"),
        test="test_broken_tls_connection_does_not_affect_other_connections",
        evidence=("python/cpython#148594",),
    ),
    Patch(
        "app.refusals:patch_access_refused",
        fixes="If the app uses a queue of its own through kombu, `AccessRefused` does not say which inventory"
        " key grants it.",
        versions="py-amqp 5.4",
        roles=Role.PRODUCER | Role.APP_LAUNCHER | Role.EXPORT,
        requires=("amqp.channel:error_for_code(code, text)",),
        test="test_a_refusal_names_the_inventory_key",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "app.refusals:patch_queue_declare",
        fixes="Apps declare a queue to read its length, but a producer may only declare passively.",
        versions="py-amqp 5.4",
        roles=Role.PRODUCER | Role.EXPORT,
        requires=("amqp:Channel.queue_declare(self, queue, passive)",),
        test="test_stock_celery_reads_the_counts_of_a_queue_by_declaring_it",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "app.early_calls:patch_early_calls",
        fixes="An app's first call creates its loader, and would continue with Celery's router or `control`.",
        versions="Celery 5.4 to 5.7",
        roles=Role.EXPORT,
        requires=("celery.app.routes:Router.route", "celery.app.control:Control.broadcast"),
        test="test_any_first_call_of_an_app_uses_the_cluster",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "app.numpy_types:patch_numpy_types",
        fixes="NumPy's arrays and most of its scalars cannot be a task's arguments or result in JSON.",
        versions="kombu 5.7",
        roles=Role.PRODUCER | Role.APP_LAUNCHER,
        requires=(
            "kombu.utils.json:register_type(t, marker, encoder, decoder)",
            "kombu.utils.json:_encoders",
        ),
        test="test_tasks_take_and_return_numpy_values",
        evidence=(NOT_A_BUG,),
        needed=not DEGRADED,
    ),
    Patch(
        "amqp.delays:patch_delay_limits",
        fixes="Before kombu 5.7, each delayed retry lengthens the routing key. No report is known for two"
        " more bugs: a delay below one second raises an error, and one over 8.5 years ends early.",
        versions="Celery 5.7, kombu 5.7",
        roles=Role.PRODUCER,
        requires=("celery.app.base:calculate_routing_key(countdown, routing_key)",),
        test="test_delay_is_rounded_up_or_rejected_if_too_long",
        evidence=("celery/kombu#2556",),
    ),
    Patch(
        "amqp.publishing:patch_send_task",
        fixes="Each concurrent call takes one of the pool's ten connections, and waits for its own flush of"
        " the broker's disk.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=("celery:Celery.send_task", "amqp:Channel._on_close"),
        test="test_concurrent_calls_share_a_connection_and_wait_for_their_own_confirms",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "app.canvas:patch_canvas",
        fixes="Waiting for a group, chain or chord blocks forever if one of its tasks has `ignore_result`."
        " Also, a group waits for the confirm of each member before it sends the next.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=(
            "celery.canvas:Signature.freeze",
            "celery.canvas:group._apply_tasks(self, tasks, producer, app)",
        ),
        test="test_waiting_for_an_ignored_result_returns_at_once",
        evidence=("celery/celery#3979",),
    ),
    Patch(
        "app.nesting:patch_nesting",
        fixes="If a chord's body ends in a group, as in a chain of three groups, the next step runs once for"
        " each member, and a task that is replaced by that chord never finishes. The results of a group"
        " inside a group can arrive in reverse order. A chord can wait forever for a chord in its header."
        " In a nested or frozen chain, the caller's results of a group before another step stay PENDING.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=(
            "celery.canvas:_chain.prepare_steps(self, args, kwargs, tasks)",
            "celery.canvas:group._freeze_unroll(self, new_tasks)",
            "celery.canvas:group._unroll_tasks(self, tasks)",
            "celery.canvas:chord.run(self, header, body)",
            "celery.app.task:Task.replace(self, sig)",
            *(() if NEEDS_BACKPORTS else ("celery.canvas:_clear_chord_option(sig)",)),
        ),
        test="test_a_workflow_that_stock_celery_gets_wrong",
        evidence=(
            "tests/upstream/celery-repeats-the-third-group-of-a-chain.sh",
            "tests/upstream/celery-reverses-the-results-of-a-nested-group.sh",
        ),
    ),
    Patch(
        "results.result_consumer:patch_group_waits",
        fixes="A wait for a chord reads the state of each unfinished header task with a command of its own,"
        " again and again. A wait for a group sleeps after each result.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=(
            "celery.result:ResultSet.maybe_throw(self, callback, propagate)",
            "celery.result:AsyncResult._maybe_set_cache(self, meta)",
            "celery.backends.asynchronous:sleep",
        ),
        test="test_a_wait_for_a_chord_reads_the_header_in_bulk",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "results.parent_checks:patch_parent_checks",
        fixes="clusterkit's result store client retries during an outage, so `get()` would overrun its"
        " timeout while it checks the earlier tasks of a chain or chord. That check also fails if the"
        " caller cannot decode an earlier task's result.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=(
            "celery.result:AsyncResult._maybe_reraise_parent_error(self)",
            "celery.result:AsyncResult._parents(self)",
        ),
        test="test_a_timeout_ends_a_wait_while_the_store_is_down",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "results.ignored_results:patch_ignore_exception",
        fixes="A chord or chain never finishes if one of its tasks raises `Ignore`.",
        versions="Celery 5.7",
        roles=Role.WORKER,
        requires=("celery.app.trace:TraceInfo.handle_ignore(self, task, req)",),
        test="test_ignore_in_the_header_fails_the_chord",
        evidence=("tests/upstream/celery-neither-runs-nor-fails-a-chord-with-an-ignored-task.sh",),
    ),
    Patch(
        "results.chord_cleanup:patch_chord_cleanup",
        fixes="With the app's own Redis backend, a chord loses its body or its error callbacks if its last"
        " header task is cancelled while it sends them, as when the broker restarts.",
        versions="Celery 5.7",
        roles=Role.WORKER,
        requires=()
        if NEEDS_BACKPORTS
        else (
            "celery.backends.redis:CHORD_CLEANUP_LUA",
            "celery.backends.redis:RedisBackend._chord_cleanup_script",
        ),
        test="test_the_next_delivery_sends_what_the_cancelled_task_did_not",
        evidence=("tests/upstream/celery-closes-a-chord-whose-body-was-not-sent.sh",),
        needed=not NEEDS_BACKPORTS,
    ),
    Patch(
        "results.django_results:patch_chord_counter",
        fixes="With django-celery-results, a chord never finishes if a header task is delivered twice, or"
        " if the worker dies while it sends the header or the body.",
        versions="django-celery-results 2.6",
        roles=Role.WORKER,
        requires=(),  # the library is optional, and the patch uses only its public names
        test="test_a_chord_in_the_database_finishes_although_a_header_task_ran_twice",
        evidence=("celery/django-celery-results#397",),
    ),
    Patch(
        "results.django_results:patch_inherited_connections",
        fixes="With django-celery-results and `settings.configure()`, the processes that replace dead ones"
        " share one database connection, so a task can hang or read another's reply.",
        versions="Celery 5.7",
        roles=Role.WORKER,
        requires=("celery.signals:worker_before_create_process",),
        test="test_a_chord_in_the_database_finishes_although_a_header_task_ran_twice",
        evidence=(WITHHELD,),
    ),
    Patch(
        "scheduler.crontabs:patch_crontab_dst",
        fixes="Crontab schedules skip runs when daylight saving time ends.",
        versions="Celery 5.7",
        roles=Role.SCHEDULER | Role.WORKER,  # a worker can embed beat, and its tasks can edit the schedule
        requires=("celery.schedules:crontab.remaining_delta(self, last_run_at, tz)",),
        test="test_crontabs_match_local_time_for_a_whole_year",
        evidence=("celery/celery#10107",),
    ),
    Patch(
        "amqp.wire:patch_property_decoding",
        fixes="A worker can crash while it receives a message.",
        versions="py-amqp 5.4",
        roles=Role.WORKER | Role.DEAD_LETTER_READER,
        requires=(
            "amqp.serialization:PROPERTY_CLASSES",
            "amqp.serialization:pstr_t",
        ),
        test="test_invalid_utf8_is_escaped_and_other_properties_are_kept",
        evidence=(WITHHELD,),
    ),
    Patch(
        "monitoring.flower_events:patch_event_capture",
        fixes="Flower's pages can hang, and its memory can grow without a limit.",
        versions="Flower 2.2",
        roles=Role.FLOWER,
        requires=("flower.events:Events.run(self)", "flower.events:Events.on_event(self, event)"),
        test="test_flower_itself_receives_only_the_events_of_workers",
        evidence=(WITHHELD,),
    ),
    Patch(
        "monitoring.event_times:patch_event_times",
        fixes="Flower and other receivers shift the times of events by hours if the sender's time zone"
        " differs from their own.",
        versions="Celery 5.7",
        roles=Role.PRODUCER,
        requires=("celery.events.receiver:EventReceiver.event_from_message(self, body, localize)",),
        test="test_an_event_keeps_its_time_in_any_two_zones",
        evidence=("celery/celery#2482",),
    ),
    Patch(
        "results.absent_tasks:patch_failure_marks",
        fixes="After a hard time limit, a lost process or `Reject`, error callbacks run in the main process,"
        " without the context that the app restores from the task's headers.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=(
            "celery.backends.base:Backend.mark_as_failure(self, task_id, exc, traceback, request)",
            "celery.backends.base:Backend.mark_as_revoked(self, task_id, reason, request)",
            "celery.backends.base:Backend._call_task_errbacks(self, request, exc, traceback)",
        ),
        test="test_the_apps_own_backend_leaves_error_callbacks_to_a_task_with_the_headers",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "results.added_members:patch_add_to_chord",
        fixes="A redelivered task adds its members to its chord again, so the body gets their results twice,"
        " or never runs.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=("celery.app.task:Task.add_to_chord(self, sig, lazy)",),
        test="test_a_redelivered_task_adds_its_members_to_the_chord_once",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.prerun:patch_prerun",
        fixes="Celery only logs an error in a receiver of `task_prerun`, so `clusterkit.errbacks` would work"
        " on a task's behalf without that task's context.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=(
            "celery.app.trace:send_prerun",
            "celery.utils.dispatch:Signal._live_receivers(self, sender)",
        ),
        test="test_error_callbacks_do_not_run_if_the_context_cannot_be_restored",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.tracer:patch_tracer_builder",
        fixes="A failing task can kill its process, thread or greenlet.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=(
            "celery.app.trace:task_has_custom(task, attr)",
            "celery.app.trace:build_tracer(name, task, loader, hostname)",
            "celery.worker.consumer.consumer:build_tracer",
        ),
        test="test_a_base_exception_becomes_a_task_failure",
        evidence=(WITHHELD,),
    ),
    Patch(
        "worker.tracebacks:patch_frame_texts",
        fixes="Each failure parses and formats the source line of every frame twice, which takes a fifth of"
        " a pool process's time. No setting caches the text.",
        versions="Python 3.11 and later",
        roles=Role.CONSUMER,
        requires=("traceback:StackSummary.format_frame_summary",),
        test="test_einfo_equals_that_of_unpatched_billiard",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.tracebacks:patch_code_copies",
        fixes="Each failure and retry lists the source position of every instruction of the functions in its"
        " traceback.",
        versions="billiard 4.2 and 4.3",
        roles=Role.CONSUMER,
        requires=("billiard.einfo:_Code.__init__(self, code)",),
        test="test_einfo_equals_that_of_unpatched_billiard",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.tracer:patch_repeated_work",
        fixes="Each run recomputes its custom headers, and formats the result None like a nested structure.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=("celery.app.task:Context._get_custom_headers", "celery.app.trace:saferepr"),
        test="test_custom_headers_and_result_texts_equal_those_of_unpatched_celery",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.tracer:patch_local_stacks",
        fixes="Each access to the current task or request raises and catches an exception.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=(
            "celery.utils.threads:_LocalStack.push(self, obj)",
            *(f"celery.utils.threads:_LocalStack.{name}" for name in ("pop(self)", "top", "__len__")),
            *(f"celery.utils.threads:Local.{name}" for name in ("__storage__", "__ident_func__")),
        ),
        test="test_task_stacks_behave_like_those_of_unpatched_celery",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.log_formats:patch_log_formats",
        fixes="Printed text and the lines of ordinary loggers do not name their task.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=("celery._state:get_current_worker_task", "celery.app.defaults:DEFAULT_PROCESS_LOG_FMT"),
        test="test_text_names_the_running_task_unless_the_app_has_its_own_format",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.task_log:patch_task_log",
        fixes="Logging that a task was received and succeeded takes a third of a short task's time. The log"
        " lines omit the sender and include up to 1,024 characters of the result.",
        versions="Celery 5.7",
        roles=Role.CONSUMER,
        requires=(
            "logging:Logger._log(self, level, msg, args)",
            "celery.app.trace:LOG_RECEIVED",
            "celery.app.trace:LOG_SUCCESS",
            "celery.worker.strategy:logger",
        ),
        test="test_fast_log_lines_equal_those_of_the_logging_module",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.green_pools:patch_subprocess_fork",
        fixes="With OpenTelemetry, greenlets keep running in the child process of a `subprocess` call, so"
        " tasks run twice and the child process reads the worker's messages.",
        versions="gevent 26.9, OpenTelemetry 1.46",
        roles=Role.GEVENT_WORKER,
        requires=("gevent.subprocess:fork",),
        test="test_no_greenlet_runs_between_fork_and_exec",
        evidence=("tests/upstream/gevent-runs-greenlets-twice-when-opentelemetry-is-set-up.sh",),
    ),
    Patch(
        "worker.async_tasks:patch_task_stack",
        fixes="`current_task` and `self.request` belong to a thread, so the coroutine of an `async def` task"
        " would not see them.",
        versions="Celery 5.7",
        roles=Role.ASYNC_TASKS,
        requires=("celery._state:_task_stack.stack", "celery.utils.threads:LocalStack.top"),
        test="test_the_request_follows_the_coroutine_into_child_tasks_and_threads",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.async_tasks:patch_errback_calls",
        fixes="Celery calls an error callback that takes the request and the exception as a plain function,"
        " so the body of an `async def` callback would never run.",
        versions="Celery 5.7",
        roles=Role.ASYNC_TASKS,
        requires=("celery.backends.base:Backend._call_task_errbacks(self, request, exc, traceback)",),
        test="test_an_async_error_callback_runs",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "worker.async_tasks:patch_pydantic_wrapper",
        fixes="With `pydantic=True`, the model that an `async def` task returns would not be serialized.",
        versions="Celery 5.7",
        roles=Role.PRODUCER | Role.APP_LAUNCHER,
        requires=("celery.app.base:pydantic_wrapper(app, task_fun)",),
        test="test_pydantic_converts_the_argument_and_the_result",
        evidence=(NOT_A_BUG,),
        needed=not DEGRADED,
    ),
    Patch(
        "app.apps:patch_creation",
        fixes="Celery has no signal for a new app, so one that a hook or a task creates would send tasks to"
        " the broker in the app's own settings.",
        versions="Celery 5.7",
        roles=Role.APP_LAUNCHER,
        requires=("celery:Celery.__init__",),
        test="test_apps_in_a_hook_use_the_cluster",
        evidence=(NOT_A_BUG,),
    ),
    Patch(
        "backports.backport_patches:patch_retry_options",
        fixes="A retry forgets the call's `ignore_result`. In Celery 5.5 it also copies the `x-death` headers"
        " of earlier delays, which RabbitMQ can mistake for a dead-letter cycle.",
        versions="Celery 5.5 and 5.6 only",
        roles=Role.WORKER,
        requires=("celery.app.task:Context.as_execution_options(self)",),
        test="test_retry_keeps_ignore_result_and_drops_dead_letter_headers",
        evidence=("celery/celery#10115", "celery/celery#9867"),
        needed=NEEDS_BACKPORTS,
    ),
    Patch(
        "backports.backport_patches:patch_error_storage",
        fixes="A caller that passes `ignore_result=False` waits forever if an `ignore_result` task fails.",
        versions="Celery 5.5 only",
        roles=Role.WORKER,
        requires=("celery.app.trace:TraceInfo.handle_error_state(self, task, req, eager)",),
        test="test_the_call_decides_whether_the_outcome_is_stored",
        evidence=("celery/celery#9654",),
        needed=NEEDS_BACKPORTS,
    ),
    Patch(
        "backports.backport_patches:patch_stats_passwords",
        fixes="With several brokers, `inspect stats` and Flower show the broker URLs without masking them.",
        versions="Celery 5.5 and 5.6 only",
        roles=Role.WORKER,
        requires=("celery.worker.consumer.connection:Connection.info(self, c)",),
        test="test_stats_contain_no_broker_password",
        evidence=("celery/celery#10484",),
        needed=NEEDS_BACKPORTS,
    ),
    Patch(
        "backports.backport_patches:patch_interval_dst",
        fixes="An interval schedule pauses for an hour, or runs early, when daylight saving time changes.",
        versions="Celery 5.5 and 5.6 only",
        roles=Role.SCHEDULER | Role.WORKER,
        requires=("celery.schedules:remaining(start, ends_in, now, relative)",),
        test="test_a_daylight_saving_change_skips_and_repeats_nothing",
        evidence=("tests/upstream/celery56-measures-an-interval-on-the-wall-clock.sh",),
        needed=NEEDS_BACKPORTS,
    ),
)
_applied: Final[set[Patch]] = set()


def apply(role: Role) -> None:
    """Apply the patches that ``role`` needs. Each patch is applied once per process.

    Raises:
        ClusterkitError: an installed library does not meet a patch's requirements.
    """
    if DEGRADED:  # these patches change neither how Celery builds a message nor how it runs a task
        role &= Role.APP_LAUNCHER | Role.EXPORT
    for patch in PATCHES:
        if role & patch.roles and patch.needed and patch not in _applied:
            patch.check()
            resolve_name(f"{__package__}.{patch.function}")()
            _applied.add(patch)
