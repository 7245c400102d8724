"""Selects, confirms and reports the tasks of ``clusterkit task revoke``."""

import contextlib
from dataclasses import replace

lazy from redis import Redis

from clusterkit.ops.cli.console import (
    confirm_action,
    print_json,
    print_line,
    print_warnings,
    single_phase,
    stderr,
)
from clusterkit.ops.cli.tasks.reporting import reported
from clusterkit.ops.remote import pages, session
from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.attempts import FINAL, State
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor import job_progress, revoking, task_ids
from clusterkit.runtime.monitor.history.tasks import Task
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster


def run(
    cluster: Cluster, ids: list[str], filters: dict[str, str], *, terminate: bool, yes: bool, as_json: bool
) -> None:
    """Revoke the tasks ``ids``, or else those that match ``filters``, and print the result."""
    verb = "terminate" if terminate else "revoke"
    with session.store(cluster) as store:
        target, finished = _named(cluster, ids) if ids else (_matching(cluster, store, filters), {})
        revoker = revoking.Revoker(
            session.operator_app(cluster),
            store,
            lambda step: [Task(task_id, stored=finished[task_id]) for task_id in finished.keys() & step],
            terminate,
            lambda _: None,
        )
        if not yes:
            target = _confirmed(cluster, revoker, target, verb)
        with reported(cluster, verb, target.subject) as (entry, reporter):
            with single_phase(f"cluster {cluster.name}: {verb} tasks", verb.capitalize()) as doing:
                result, counts = replace(revoker, on_step=doing).revoke(target, reporter)
            entry.conclude(result)
            if as_json:
                print_json(
                    {
                        "revoked": counts[Outcome.DONE],
                        "running": counts[Outcome.PARTLY],
                        "finished": counts[Outcome.LATE],
                        "already_revoked": counts[Outcome.ALREADY],
                        "result": entry.result,
                        "message": entry.message,
                    }
                )
            if not result.outcome.is_achieved:
                raise ClusterkitError(readable(result.message.removesuffix(".")))
    if not as_json:
        print_line(readable(result.message))
        if counts[Outcome.PARTLY] and not terminate:
            print_line("To kill the running tasks, repeat the command with --terminate.")


def _named(cluster: Cluster, ids: list[str]) -> tuple[revoking.Target, dict[str, str]]:
    """Return the tasks of whole or shortened ``ids``, and the state of each finished one."""
    tasks = {}
    for text in dict.fromkeys(ids):
        task = session.describe_task(cluster, text)
        if task_ids.is_short(task["id"]) and task["state"] == State.UNKNOWN and not task["action"]:
            raise BadInputError(
                f"nothing was revoked, because no known task's ID starts with {text}",
                next_step="pass the whole ID",
            )
        tasks[task["id"]] = task
    subject = counted(len(tasks), "task") if len(tasks) > 1 else f"{task['name'] or 'Task'} {task['id']}"
    finished = {task_id: task["state"] for task_id, task in tasks.items() if task["state"] in FINAL}
    return revoking.Target(list(tasks), subject), finished


def _matching(cluster: Cluster, store: Redis, filters: dict[str, str]) -> revoking.Target:
    if filters.keys() != {"job"}:
        ids, warnings = pages.matches(cluster, filters, finished=False)
        print_warnings(*map(readable, warnings))
        return revoking.of_matches(ids, filters)
    job = job_progress.find(store, filters["job"])
    target, finished = revoking.of_job(job), set[str]()
    # Only the history knows an expired or ignored result. It may not know yet that a failure was retried.
    with contextlib.suppress(ClusterUnreachableError):
        of_state = filters | ({"state": "succeeded"} if job.has_results else {})
        finished.update(pages.matches(cluster, of_state, finished=True)[0])
    return target._replace(ids=[task_id for task_id in target.ids if task_id not in finished])


def _confirmed(
    cluster: Cluster, revoker: revoking.Revoker, target: revoking.Target, verb: str
) -> revoking.Target:
    """Ask for confirmation unless nothing would change. Return ``target`` without its finished matches."""
    needless = revoker.needless(target.ids)
    unfinished = [task_id for task_id in target.ids if task_id not in needless]
    if unfinished:
        effect = revoking.KILL_EFFECT if revoker.terminate else revoking.EFFECT
        stderr.print(readable(f"{target.subject}. {effect}"), markup=False, emoji=False, highlight=False)
        action = f"{verb} {counted(len(unfinished), 'task')} of cluster {cluster.name!r}"
        confirm_action(action, "nothing was revoked")
    return target._replace(ids=unfinished) if target.words else target
