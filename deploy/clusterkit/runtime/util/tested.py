"""The versions of Celery and its libraries that clusterkit is tested with."""

from typing import Final

#: The Celery versions for which the patches in `compat` and clusterkit's worker were written and tested.
TESTED: Final = ((5, 5), (5, 6), (5, 7))
#: The oldest and the newest tested series of Celery's libraries (tests/integration/stock/test_versions.py).
TESTED_LIBRARIES: Final = {"kombu": ((5, 5), (5, 7)), "billiard": ((4, 2), (4, 3)), "amqp": ((5, 1), (5, 4))}


def describe_tested() -> str:
    """Return the range of tested Celery versions, for messages."""
    return "Celery {}.{} to {}.{}".format(*TESTED[0], *TESTED[-1])


def describe_tested_libraries() -> str:
    """Return the tested ranges of Celery's libraries, for messages."""
    return ", ".join(
        "{} {}.{} to {}.{}".format(name, *oldest, *newest)
        for name, (oldest, newest) in TESTED_LIBRARIES.items()
    )
