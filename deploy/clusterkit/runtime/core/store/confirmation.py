"""Makes a write wait for the result store's replicas, so that a failover cannot undo it."""

from __future__ import annotations

from typing import Any, Final

import redis.exceptions

from clusterkit.runtime.compat.results import redis_client

#: Milliseconds in which a replica must confirm a write.
CONFIRM_TIMEOUT: Final = 2_000


class NotConfirmedError(redis.exceptions.ConnectionError):
    """No replica confirmed a write, so a failover could lose it."""


def require_confirmation(confirmed: int, replicas: int) -> None:
    """Raise `NotConfirmedError` if WAIT's reply, ``confirmed``, is less than ``replicas``."""
    if confirmed < replicas:
        count = f"only {confirmed} of the {replicas} required replicas" if confirmed else "no replica"
        raise NotConfirmedError(
            f"{count} of the result store confirmed the latest write in time, so a failover could lose"
            " that write. Check that the replicas are running and can reach the master"
        )


def for_redbeat(client: redis.Redis, replicas: int, schedule_key: str) -> redis.Redis:
    """Return a client with the connections of ``client``, whose changes of an entry wait for ``replicas``."""
    # A write that leaves no trace. WAIT covers only writes on its own connection, and a retry may have none.
    mark = [("ZADD", schedule_key, 0, ""), ("ZREM", schedule_key, "")]

    def wait(connection: Any) -> None:
        connection.send_command("WAIT", replicas, CONFIRM_TIMEOUT)
        require_confirmation(connection.read_response(), replicas)

    return redis_client.ConfirmingClient(client, redis_client.Confirmation({"ZADD", "ZREM"}, mark, wait))
