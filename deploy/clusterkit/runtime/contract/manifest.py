"""The manifest: what `release.manifest` finds out about an app by importing it.

A release answers with its own version of clusterkit, so after a rollback a newer key may be missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

if TYPE_CHECKING:
    from clusterkit.runtime.contract.calls import Call
    from clusterkit.runtime.contract.replies import Degradation


class Choices(TypedDict, total=False):
    """An app's serializers and result backend."""

    serializers: dict[str, str]  # of each setting, task or schedule entry that does not use JSON
    unaccepted: dict[str, str]  # of each task that the app's own `accept_content` excludes; not listed above
    installed: list[str]  # the available serializers
    result_backend: str  # its URL scheme or name, or ""
    own_json_decoder: bool  # whether the app has replaced kombu's


class RedisOrder(TypedDict, total=False):
    """The app's own transport options that decide the order of tasks on Redis."""

    priority_steps: list[int]
    queue_order_strategy: str


class Signatures(TypedDict):
    """What must fit the release before and after: above all, the calls that the tasks accept."""

    parameters: dict[str, str]  # task name -> as in Python, without annotations or defaults: "(a, *, b=...)"
    wrapped: list[str]  # the tasks whose decorator or class can change the arguments of a call
    schedule: dict[str, Call]  # by beat entry
    runtime: NotRequired[str]  # the version of clusterkit in the release; only one that is too old lacks it
    node_hooks: NotRequired[list[str]]  # the app's receivers and bootsteps that run as a node starts or stops


class Source(TypedDict, total=False):
    """What a search of the app's own code has found."""

    calls: dict[str, list[str]]  # kind of call -> each as "path:line: name()"
    queues: dict[str, str]  # a queue that a call names -> "path:line" of the first such call
    data: list[str]  # the settings that name a file or folder inside the release


DefectKind = Literal["no_tasks", "bodies", "handlers", "early_tasks", "options", "routes", "schedule"]


class Defect(TypedDict):
    """Something that cannot work on any cluster, and that only the imported app reveals."""

    subjects: list[str]
    fix: str  # "" if the rule's own fix applies


class SchedulerClass(TypedDict):
    """One of the schedulers that the inventory's `beat_scheduler` selects."""

    name: str  # as in the inventory
    is_redbeat: bool
    entries: list[str]  # those of `beat_schedule`
    ignores_entries: bool
    unchecked: list[str]  # "entry: error" for each that its library would reject, but its own code may load


class Locks(TypedDict):
    """The tasks that take a lock in Redis through one add-on."""

    library: str
    tasks: list[str]
    server: str  # of the add-on's URL: the app's "broker" or "result backend", "other", or "" for no URL


#: Like `tasks`, for `async def` tasks only. A class cannot declare this key.
_Async = TypedDict("_Async", {"async": dict[str, str | None]}, total=False)


class Manifest(_Async, total=False):
    """An app's tasks, queues and settings."""

    tasks: dict[str, str | None]  # task name -> queue, or None for the default queue
    options: dict[str, dict[str, Any]]  # task name -> its `facts.OPTIONS` after annotations, unless None
    settings: dict[str, Any]  # those of `facts.SETTINGS` that the app itself sets; durations in seconds
    broker: str  # the scheme of the app's own broker URL, such as "redis", or ""
    has_cluster_url: bool  # whether the inventory has given the app the cluster's broker URL as its own
    broker_variables: list[str]  # the environment variables that hold the app's own broker URL
    relative_backend: bool  # whether the app's own result backend is a file with a relative path
    add_ons: list[str]  # those of `facts.ADD_ONS` that the app imports
    has_own_loader: bool  # whether the app was created with `Celery(loader=...)`
    tracer: str  # the module of the function that builds the tracers, which run tasks
    migration: str  # the hook command that migrates a Django app's database, or ""
    redis_order: RedisOrder
    own_queues: list[str]  # the kombu queues that exist after the import, and are not for tasks
    own_exchanges: list[str]  # likewise
    locks: list[Locks]
    early_redbeat: bool  # whether the app connects to RedBeat's Redis while it is imported
    schedulers: list[SchedulerClass]  # missing if the schedule was not checked
    unmet_requirements: dict[str, str]  # package -> how it differs from an ignored `requirements.txt`
    signatures: Signatures
    schedule: dict[str, str]  # beat entry -> queue, for entries that choose a queue
    named: dict[str, str]  # routing setting -> queue
    declared: list[str]  # the app's own `task_queues`
    default_queue: str | None  # the app's own `task_default_queue`
    urgent: list[str]  # the tasks that have a priority
    unprefixed: dict[str, list[str]]  # task name -> options that lack clusterkit's prefix
    keyed: list[str]  # the tasks that have one of clusterkit's options
    defects: dict[DefectKind, Defect]
    source: Source
    random_generators: list[str]  # the app's global variables that hold one
    untested_libraries: list[str]
    degraded: Degradation
    choices: Choices
    memory: int  # the RSS in KiB after the import, as an estimate for an idle worker process
    own_settings: dict[str, str]  # each mapped or overridden setting that the app sets, without passwords
    defaults: dict[str, Any]  # inventory key -> the app's value; `AppSettings` validates them
    weakened: dict[str, str]  # the settings that the app has changed after it called `configure`
    # The control machine adds these:
    defaults_by_host: dict[str, dict[str, Any]]  # `defaults` on each host that has imported the app
    build_notes: list[str]
    dotenv_only: list[str]  # variables that a `.env` file sets, but not the inventory
    compose_hosts: list[str]  # a description of each variable that names a service of the app's Compose file
    shared_volumes: list[str]  # a description of each volume that a worker shares there
    written: list[str]  # the paths in the release that the app wrote while `clusterkit check` started it
    start_failures: dict[str, str]  # a role that `clusterkit check` has started -> how it failed
