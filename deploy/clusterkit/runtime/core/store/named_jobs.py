"""Reads the records of named jobs (`contract.job_records`) from the result store."""

from __future__ import annotations

import contextlib
from typing import Any

from clusterkit.runtime.contract.job_records import (
    INDEX,
    Job,
    check_name,
    key,
    parse_unconfirmed,
    sent_key,
    unconfirmed_key,
)
from clusterkit.runtime.errors import BadInputError


def last_sent(store: Any, job: Job) -> float:
    """Return the Unix time of `sent_key`, or else the start of the job."""
    with contextlib.suppress(ValueError, TypeError):
        return float(store.get(sent_key(job)))
    return job.started


def read(store: Any, name: str) -> Job | None:
    """Return the job called ``name``, or None. ``store`` is a Redis client.

    Raises:
        BadInputError: the name is invalid, or the record is damaged or has a newer format.
    """
    check_name(name)
    stored = store.get(key(name))
    return Job.parse(name, stored) if stored else None


def latest(store: Any, limit: int = 100) -> list[Job]:
    """Return up to ``limit`` jobs, newest first, without those whose record cannot be read."""
    members = store.zrange(INDEX, -limit, -1)
    names = [name.decode(errors="replace") if isinstance(name, bytes) else name for name in members]
    jobs = []
    for name, stored in zip(names, store.mget([key(name) for name in names]) if names else [], strict=True):
        with contextlib.suppress(BadInputError):
            jobs.append(Job.parse(name, stored or ""))
    return sorted(jobs, key=lambda job: job.started, reverse=True)


def unconfirmed(store: Any, job: Job) -> list[range]:
    """Return the indexes of the items that are not known to be confirmed, as ascending ranges."""
    return parse_unconfirmed(store.get(unconfirmed_key(job)), job)
