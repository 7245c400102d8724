"""The file that tells a process which cluster it belongs to and who it is there.

``make cluster-up`` writes one per role (worker, scheduler, flower, producer), mode 0600, each with
that role's own credentials. Every process of the kit finds its file through ``$CLUSTERKIT_CONFIG``.

Other versions of the kit read the file too: after a rollback, during an upgrade, and in clients. Versions up
to 0.2.0 reject unknown keys, so the top-level keys are frozen (``_TOP_LEVEL``). Any other field is written to
the fragment of ``result_url``, which those versions ignore: ``redis://host/0#log_format=%22json%22``.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from clusterkit.runtime.errors import BadInputError, NoClusterError

#: Names the cluster file of a process, as an absolute path.
CONFIG_VARIABLE = "CLUSTERKIT_CONFIG"
#: The cluster that is meant when none is named.
DEFAULT_CLUSTER = "local"
#: Where the clusters' files are on the control machine, below the checkout.
STATE_DIRECTORY = ".cluster"
#: The producers that each cluster has, with their users at the broker and the result store.
OWN_PRODUCERS: Final = {"client": "producer", "revoker": "revoker"}
#: What the users of all others begin with; the producer's name follows.
PRODUCER: Final = "producer-"
#: The keys that versions 0.1.0 and 0.2.0 accept. Never add one: their releases could no longer start.
_TOP_LEVEL: Final = frozenset(
    {"cluster", "role", "broker_url", "result_url", "queues", "default_queue", "celery_app", "ca_file"}
    | {"broker_name", "result_master", "result_expires", "stock", "tasks"}
)


def user_of(producer: str) -> str:
    """Return as whom a producer comes to the broker and the result store."""
    return OWN_PRODUCERS.get(producer) or f"{PRODUCER}{producer}"


@dataclass(frozen=True)
class ClusterFile:
    """One role's view of a cluster.

    ``broker_url`` has an URL per broker address, with ``;`` between them; so has ``result_url``, whose
    scheme is ``sentinel`` where the result store is replicated: then ``result_master`` is what Sentinel
    calls it. ``ca_file`` is the path of the certificate authority; without one nothing is
    encrypted. ``broker_name`` is the name in the brokers' certificates; the result store's are checked
    against its addresses.
    ``tasks`` maps the task names of the deployed release to their queues (None: the default queue).
    ``result_expires`` is in seconds. ``log_format`` is ``text`` or ``json``. ``traces`` is the URL of the
    collector that worker nodes send traces to. ``stock`` is for comparison alone: Celery's own defaults,
    which lose tasks. ``drills`` registers the drill task.
    """

    cluster: str
    role: str
    broker_url: str = field(repr=False)
    result_url: str = field(repr=False)
    queues: tuple[str, ...]
    default_queue: str
    celery_app: str
    ca_file: str = ""
    broker_name: str = ""
    result_master: str = ""
    result_expires: int = 86_400
    log_format: str = "text"
    traces: str = ""
    stock: bool = False
    drills: bool = False
    tasks: dict[str, str | None] = field(default_factory=dict)

    @classmethod
    def load(cls, path: str | Path) -> ClusterFile:
        """Read the file at ``path``; a relative ``ca_file`` is beside it. Unknown keys are ignored.

        Raises:
            NoClusterError: there is no such file.
            BadInputError: the file is not what ``make cluster-up`` writes.
        """
        try:
            content: dict[str, Any] = json.loads(Path(path).read_text(encoding="utf-8"))
            if content.get("ca_file"):
                content["ca_file"] = str(Path(path).absolute().parent / content["ca_file"])
            content["result_url"], _, fragment = content["result_url"].partition("#")
            content = {key: json.loads(value) for key, value in parse_qsl(fragment)} | content
            known = {one.name: content[one.name] for one in fields(cls) if one.name in content}
            tuples: dict[str, Any] = {key: tuple(one) for key, one in known.items() if isinstance(one, list)}
            return cls(**known | tuples)
        except FileNotFoundError as error:
            raise NoClusterError(
                f"{path}: there is no such cluster file", next_step="make cluster-up writes it"
            ) from error
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise BadInputError(
                f"{path}: not a cluster file of this version: {error}",
                next_step="make cluster-up writes it anew",
            ) from error

    def to_json(self) -> dict[str, Any]:
        """Return the content of the file as JSON-safe values, in a form that every version of the kit reads.

        A field outside ``_TOP_LEVEL`` is omitted when it has its default value.
        """
        values = asdict(self)
        newer = {
            one.name: json.dumps(values[one.name])
            for one in fields(self)
            if one.name not in _TOP_LEVEL and values[one.name] != one.default
        }
        return {
            **{key: value for key, value in values.items() if key in _TOP_LEVEL},
            "result_url": f"{self.result_url}#{urlencode(newer)}" if newer else self.result_url,
            "queues": list(self.queues),
        }

    @property
    def producer(self) -> str:
        """The producer whose file this is, by its name in the inventory; "" for a service or the operator."""
        own = {user: name for name, user in OWN_PRODUCERS.items()}
        return own.get(self.role) or self.role.partition(PRODUCER)[2]

    @property
    def who(self) -> str:
        """Whose file this is, for messages."""
        return f"producer {self.producer!r}" if self.producer else f"user {self.role!r}"

    @property
    def renewal(self) -> str:
        """What has to be done when the passwords of this file are no longer right."""
        if self.producer in {"", *OWN_PRODUCERS}:
            return "make cluster-up writes them anew; a copy of the file is copied again"
        return f"make producer-export NAME={self.producer}, and copy its files here again"

    @property
    def may_wait_for_broker(self) -> bool:
        """Whether a publish of this role waits as long as it takes.

        What a worker or a scheduler has to say (a chord's callback, a retry, a due task) would be
        lost if it gave up, so these wait; their own time limits bound them. A person or a web
        request behind a producer wants an answer instead.
        """
        return self.role in {"worker", "scheduler"}
