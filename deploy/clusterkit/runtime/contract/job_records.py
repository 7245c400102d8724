"""The store's records of named jobs, which `submit_many(..., job=NAME)` writes.

A job's task ids are a random prefix plus the item's index. The prefix is not derived from the name: a job
that starts afresh would then find the results and revokes of its predecessor.

A `Job` never changes. What remains to be sent has a key of its own, named by the prefix, so a sender of the
predecessor cannot overwrite it. A backup has neither, because it lacks the messages and results that they
describe.

Any producer that reads results can write these keys, so readers validate them.
"""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

from clusterkit.runtime.contract import formats
from clusterkit.runtime.contract.store_keys import JOBS
from clusterkit.runtime.errors import BadInputError

#: The sorted set of the jobs' names, by the Unix time at which each record expires.
INDEX: Final = f"{JOBS}index"
#: Seconds by which a record outlives the first results, so that a late rerun is refused: 30 days.
KEPT: Final = 30 * 86_400
#: Trailing hex digits of a task id that hold the item's index. The 74 random bits before them are shared.
INDEX_DIGITS: Final = 12

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,99}")
_PREFIX: Final = re.compile(r"[0-9a-f]{8}-([0-9a-f]{4}-){3}")
#: The first Unix time of the year 10000, which `datetime` cannot represent.
_END_OF_TIME: Final = 253_402_300_800


def task_id(prefix: str, index: int) -> str:
    """Return the id of the task for the item at ``index``, in a submission with or without a name."""
    return f"{prefix}{index:012x}"


@dataclass(frozen=True)
class Job:
    """One start of a named job. It is stored as a JSON object; new fields need a default."""

    name: str
    task: str
    prefix: str
    """The first 24 characters of each task id."""
    total: int
    """The number of items, including those that are not sent yet."""
    digest: str
    """The SHA-256 digest of all items."""
    started: float
    """The Unix time before the first task was sent, by the producer's clock."""
    has_results: bool = True
    """False if the tasks ignore their results."""
    context: dict[str, str] | None = field(default=None, hash=False)
    """The digests of the queue and of each header, link and option, by name. None if they are unknown."""

    def encode(self) -> str:
        """Return the stored form."""
        return json.dumps({"format": formats.JOB.version, **asdict(self)})

    @classmethod
    def parse(cls, name: str, stored: bytes | str) -> Job:
        """Return the job in ``stored``, the value of `key` for ``name``.

        Raises:
            BadInputError: the record is damaged, or has a newer format (`NewerFormatError`).
        """
        with contextlib.suppress(ValueError, TypeError, AttributeError):
            content = json.loads(stored)
            formats.JOB.check(content.get("format"), f"the record of job {name!r}")
            job = cls(**{each.name: content[each.name] for each in fields(cls) if each.name in content})
            if job.name == name and job._is_valid():
                return job
        raise BadInputError(
            f"the record of job {name!r} is damaged", next_step="pass restart=True to submit_many"
        )

    def _is_valid(self) -> bool:
        return bool(
            _NAME.fullmatch(self.name)
            and _PREFIX.fullmatch(self.prefix)
            and isinstance(self.task, str)
            and isinstance(self.total, int)
            and 0 <= self.total <= 16**INDEX_DIGITS
            and isinstance(self.context, dict | None)
            and 0 <= self.started < _END_OF_TIME
        )


def check_name(name: object) -> None:
    """Raise `BadInputError` unless ``name`` can name a job."""
    if not (isinstance(name, str) and _NAME.fullmatch(name)):
        raise BadInputError(
            f"{name!r} is not a valid job name",
            next_step="use up to 100 ASCII letters, digits and _ . : -, starting with a letter or a digit",
        )


def key(name: str) -> str:
    """Return the key of the `Job` called ``name``."""
    return f"{JOBS}record:{name}"


def unconfirmed_key(job: Job) -> str:
    """Return the key of the items that the broker has not confirmed: a JSON list of ``[start, stop]``."""
    return f"{JOBS}unconfirmed:{job.prefix}"


def checksums_key(job: Job) -> str:
    """Return the key of the first items' CRC-32s, which only serve to name an item in a refusal."""
    return f"{JOBS}checksums:{job.prefix}"


def sent_key(job: Job) -> str:
    """Return the key of the Unix time at which a sender last stored its confirms, by the sender's clock."""
    return f"{JOBS}sent:{job.prefix}"


def turn_key(job: Job, number: int) -> str:
    """Return the key of a sender's turn (`core.store.job_turns`). The first has the ``number`` 0."""
    return f"{JOBS}turn:{job.prefix}:{number}"


def parse_unconfirmed(stored: Any, job: Job) -> list[range]:
    """Return the indexes in the ``stored`` value of `unconfirmed_key`, as ascending ranges."""
    with contextlib.suppress(ValueError, TypeError):  # without a readable record, no confirm is known
        spans = [range(start, stop) for start, stop in json.loads(stored)]
        bounds = [0, *(bound for span in spans for bound in (span.start, span.stop)), job.total]
        if bounds == sorted(bounds):
            return spans
    return [range(job.total)]
