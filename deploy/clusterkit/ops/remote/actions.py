"""Records the commands that Flower's pages also show: those on tasks and queues, and repairs."""

import contextlib
import json
import time
from dataclasses import replace
lazy from collections.abc import Iterator

from clusterkit.ops.remote import session
from clusterkit.ops.state.lock import audited
from clusterkit.runtime.contract.actions import Result
from clusterkit.runtime.contract.store_keys import AUDIT
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.audit import AuditEntry


@contextlib.contextmanager
def recorded(cluster: Cluster, verb: str, subject: str = "") -> Iterator[AuditEntry]:
    """Audit the block as an action without the cluster's lock. The block calls the entry's `conclude`."""
    with audited(cluster) as entry, shared(cluster, entry, verb, subject):
        yield entry


@contextlib.contextmanager
def shared(cluster: Cluster, entry: AuditEntry, verb: str, subject: str = "") -> Iterator[None]:
    """Give the pages a copy of ``entry`` after the block, if the result store answers.

    An error of the block is the entry's result, unless it has one already.
    """
    entry.verb, entry.subject = verb, subject
    started, failure = time.monotonic(), None
    try:
        yield
    except BaseException as error:
        failure = error
        if not entry.result:
            entry.conclude(Result.of_error(error))
        raise
    finally:
        copy = replace(entry)
        copy.end(failure, time.monotonic() - started)
        with contextlib.suppress(ClusterkitError), session.store(cluster) as store:
            store.rpush(AUDIT, json.dumps(copy.to_json()))
