"""Reads Flower's pages on all monitors, for commands that need the task history.

Each monitor records its own history, so each may lack a period that another has.
"""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, cast
from urllib.parse import quote

import httpx

from clusterkit.ops.config import urls
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.remote import histories
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.task_listing import Description, Gap, Listing
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds. A search makes two queries of up to 10 s each.
_TIMEOUT: Final = httpx.Timeout(30, connect=5)


def search(cluster: Cluster, filters: dict[str, str], limit: int) -> Listing:
    """Return the newest ``limit`` tasks that match ``filters``, the parameters of the Tasks page.

    Raises:
        BadInputError: a filter is invalid.
        ClusterUnreachableError: no monitor can read its history.
    """
    pages, warnings = _search(cluster, "job" if filters.get("job") else "listing", limit=limit, **filters)
    answers = []
    for host, page in pages:
        gaps = [Gap(*gap) for gap in page["gaps"]]
        answers.append(histories.Answer(host, page["listing"], gaps))
    listing = histories.merge_listings(answers, filters, limit)
    listing["warnings"] += warnings
    return listing


def matches(cluster: Cluster, filters: dict[str, str], *, finished: bool) -> tuple[list[str], list[str]]:
    """Return the ids that any monitor has of the finished or the unfinished matches, and warnings.

    Raises the errors of `search`.
    """
    pages, warnings = _search(cluster, "ids", ids="finished" if finished else "unfinished", **filters)
    ids = dict.fromkeys(task_id for _, page in pages for task_id in page["ids"])
    warnings += (warning for _, page in pages for warning in page["warnings"])
    return list(ids), list(dict.fromkeys(warnings))


def _search(
    cluster: Cluster, needed: str, **query: str | int
) -> tuple[list[tuple[str, dict[str, Any]]], list[str]]:
    """`_read` the Tasks page, which must have the variable ``needed``: a page ignores unknown parameters."""
    pages, warnings = _read(cluster, "tasks", **query)
    for host, page in pages:
        if page["refusal"]:
            raise BadInputError(page["refusal"])
        if needed not in page:
            raise BadInputError(
                f"Flower on {host} is too old for this request", next_step=cluster.command("up")
            )
    return pages, warnings


def task(cluster: Cluster, task_id: str) -> Description:
    """Return the Task page's description of a whole or shortened ``task_id``.

    Raises:
        BadInputError: the monitors expand ``task_id`` to different ids.
        ClusterUnreachableError: no monitor can read its history.
    """
    pages, warnings = _read(cluster, f"task/{quote(task_id, safe='')}")
    described = histories.merge_tasks([cast("histories.TaskPage", page) for _, page in pages], task_id)
    described["notes"] += warnings
    return described


def _read(
    cluster: Cluster, path: str, **query: str | int
) -> tuple[list[tuple[str, dict[str, Any]]], list[str]]:
    """Return each answering monitor with the variables of its page, and a warning for each other monitor."""
    login = secrets.of(cluster).flower_reader

    def ask(monitor: tuple[str, int]) -> tuple[str, dict[str, Any]]:
        host, port = monitor
        try:
            address = socket.gethostbyname(host) if cluster.on_hosts else host  # as in its certificate
            response = httpx.get(
                f"{urls.scheme(cluster)}://{address}:{port}/{path}",
                params=query | {"format": "json"},
                auth=login,
                verify=cluster.has_ca and ssl.create_default_context(cafile=cluster.state_dir / CA_FILE),
                timeout=_TIMEOUT,
                trust_env=False,
            )
            return host, response.json() if response.is_success else {"unavailable": response.reason_phrase}
        except (httpx.HTTPError, OSError, ValueError) as error:
            return host, {"unavailable": str(error) or type(error).__name__}

    pages = []
    errors = []
    with ThreadPoolExecutor() as pool:
        for host, page in pool.map(ask, urls.monitors(cluster)):
            if reason := page.get("unavailable") or page.get("history_error"):
                errors.append(f"Flower on {host}: {reason}")
            else:
                pages.append((host, page))
    if not pages:
        raise ClusterUnreachableError(
            f"the task history is unavailable ({'; '.join(errors)})",
            next_step=f"check {cluster.command('status')}",
        )
    return pages, [f"A monitor's history was not read, and may have more ({error})." for error in errors]
