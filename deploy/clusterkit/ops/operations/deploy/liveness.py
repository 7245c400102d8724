"""Tells the monitors that a deployment runs, so that one that is killed raises an alert.

A killed command, such as that of a cancelled CI job, can notify nobody. It therefore leaves a record in the
result store, and renews a lease beside it. The record without the lease is the evidence.
"""

import contextlib
import threading
from typing import Final
lazy from collections.abc import Iterator

from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.runtime.contract.counters import DEPLOYER, DEPLOYER_LEASE
from clusterkit.runtime.contract.store_keys import PLANNED
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds between renewals, and of the lease, which outlasts a restart of the store.
_INTERVAL: Final = 30
_LEASE: Final = 180
#: Seconds for which the command's end waits for a store that does not answer.
_WAIT: Final = 15
#: Seconds for which `PLANNED` outlasts the command, until the last service has reported.
_SETTLING: Final = 15


@contextlib.contextmanager
def announced(cluster: Cluster, *, is_deployment: bool = True) -> Iterator[None]:
    """Keep the record and its lease during the block. A missing or failing store delays nothing.

    The record of an earlier command that was killed stays until a block succeeds. Unless it
    ``is_deployment``, only tell the monitors that services stop on purpose.
    """
    ended, succeeded = threading.Event(), threading.Event()

    def keep() -> None:
        is_own = False
        while True:
            with contextlib.suppress(ClusterkitError), session.store(cluster) as store:
                store.set(PLANNED, "", ex=_LEASE)
                if is_deployment:
                    store.set(DEPLOYER_LEASE, "", ex=_LEASE)
                    is_own |= bool(store.set(DEPLOYER, audit.person(), nx=True))
            if ended.wait(_INTERVAL):
                break
        with contextlib.suppress(ClusterkitError), session.store(cluster) as store:
            store.expire(PLANNED, _SETTLING)
            if is_deployment:
                store.delete(DEPLOYER_LEASE, *([DEPLOYER] if is_own or succeeded.is_set() else []))

    thread = threading.Thread(target=keep, name="deployment lease", daemon=True)
    thread.start()
    try:
        yield
        succeeded.set()
    finally:
        ended.set()
        thread.join(_WAIT)
