"""Switch the hosts to an installed and checked release, and record the result."""

from clusterkit.ops.health import checks
from clusterkit.ops.operations.deploy import membership
from clusterkit.ops.operations.release import stop_first
from clusterkit.ops.operations.release.order import Order, hosts_of
from clusterkit.ops.operations.release.recovery import Recovery
from clusterkit.ops.operations.release.rollout import APP_ROLES
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.ops.state.lock import add_to_audit
from clusterkit.ops.state.records import logins, releases
from clusterkit.ops.state.sharing import snapshot
lazy from clusterkit.ops.operations.release.canary import Watch
lazy from clusterkit.ops.operations.release.rollout import Rollout
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry


def activate(step: Rollout, order: Order, entry: ReleaseEntry | None) -> None:
    """Switch the worker hosts batch by batch in ``order``, then the schedulers and Flower.

    ``entry`` is added to the release history. It is None if the cluster's target is deployed again.
    A rollback stays unfinished, so that a repeat after a failed health check goes no further back.

    Raises:
        ReleaseError: a new worker node failed. Hosts that have not switched keep their old nodes. If
            the release ran a task worse than the old one, the other hosts have switched back.
        DeployError: another step failed.
        InterruptedByUserError: Ctrl-C. A release that was still being compared has been withdrawn.
    """
    cluster, record, release_id = step.cluster, step.record, step.ready.built.id
    if step.manifest and (step.how == "up" or record.is_new(release_id)):  # `up` may change the broker
        step.progress.notify(*checks.priority_notes(cluster, step.manifest))
    membership.pause_skipped(cluster, step.progress)
    if entry:
        record.start(entry)
    session.note_commit(cluster, release_id, step.ready.built.commit)
    known = releases.tasks_of_clients(cluster)
    step.withdraw_tasks(known)
    plays = {role: step.plays.get(role, []) for role in (*APP_ROLES, "footprint")}
    watch = step.watch(entry)
    if order and record.current and not step.is_cold and (names := stop_first.names(step.replacing)):
        step.progress.notify(stop_first.note(names))
    node_checks = Checks(cluster.canary.start_timeout, watch)
    recovery = Recovery(step, order, entry, known, node_checks, watch)
    try:
        step.switch(plays, order, node_checks)
    except playbook.PlaybookError as error:
        raise recovery.after_failure(error) from None
    except playbook.PlaybookInterruptedError as error:
        raise recovery.after_interruption(error) from None
    step.switched = hosts_of(order)
    if watch:
        step.verdict, step.missing_evidence = watch.verdict, watch.lacks()
        step.unseen_tasks = watch.unseen_tasks()
        step.idle = not cluster.on_hosts and watch.was_idle() and not step.stops
        record.judge(watch.verdict)
        _show_verdict(step, watch)
    elif step.is_new_code(release_id) and not cluster.servers_only:
        step.missing_evidence = step.why_not_compared
        step.idle = not cluster.on_hosts and step.is_cold and not step.stops
    add_to_audit(release=release_id)
    snapshot.save_app_settings(cluster)
    step.ready.keys.write_cluster_files(cluster, step.tasks)
    session.note_tasks(cluster)
    step.ready.app_variables.save()
    step.progress.notify(*logins.record(cluster))
    if not entry:
        record.reach_target()
        record.update_tasks(step.tasks, step.signatures, step.findings)
    elif entry.how != "rollback":
        record.complete()


def _show_verdict(step: Rollout, watch: Watch) -> None:
    if watch.was_idle():  # the command's last line says that evidence is missing
        step.progress.done(watch.summary())
    else:
        step.progress.notify(watch.summary(), *watch.remarks())
