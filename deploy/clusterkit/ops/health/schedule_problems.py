"""Read the state of the schedule, for the catalogue of problems."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from kombu.utils.encoding import bytes_to_str

from clusterkit.runtime.contract.schedule_keys import CRASH, DUE, EPOCH, LOCK, PREFIX
from clusterkit.runtime.monitor.catalogue.tasks import Schedule
from clusterkit.runtime.scheduler.scheduler import last_run_in_future

#: Well above the 35 s that a standby scheduler needs to take over.
_OVERDUE: Final = timedelta(minutes=5)


def observe(store: Any) -> Schedule:
    """Return the scheduler's state, and the entries that are overdue or have run in the future.

    Times are compared with this machine's clock.

    Raises:
        redis.exceptions.RedisError: ``store`` does not answer.
    """
    now = datetime.now(UTC)
    # Entries with a custom schedule class always have the due time EPOCH.
    late = store.zrangebyscore(DUE, f"({EPOCH.timestamp()}", (now - _OVERDUE).timestamp(), withscores=True)
    return Schedule(
        is_active=bool(store.exists(LOCK)),
        crash=bytes_to_str(store.get(CRASH) or ""),
        overdue=tuple(bytes_to_str(key).removeprefix(PREFIX) for key, _ in late),
        overdue_minutes=(now.timestamp() - late[0][1]) / 60 if late else 0,
        future=tuple(last_run_in_future(store, now)),
    )
