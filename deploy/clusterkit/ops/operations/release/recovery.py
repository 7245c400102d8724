"""Undo or record a rollout that has failed or was interrupted, and say how to go on.

Advice names each release by its ID, because a bare `rollback` means another release once the history changes.
"""

import shlex
from dataclasses import dataclass
lazy from collections.abc import Sequence

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.inventory.model.workers import RESIZED_POOLS
from clusterkit.ops.operations.release import compatibility
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.operations.release.order import Order, hosts_of, named
from clusterkit.ops.operations.release.rollout import OVERRIDE, Rollout, Tasks
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.ops.state.lock import add_to_audit
from clusterkit.runtime.errors import InterruptedByUserError
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.remedies import Run
lazy from clusterkit.ops.operations.release.canary import Watch
lazy from clusterkit.ops.operations.scaling import scale
lazy from clusterkit.ops.remote.playbook import PlaybookError, PlaybookInterruptedError
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry


@dataclass(frozen=True)
class Recovery:
    """Handles the failure of the rollout ``step``.

    Attributes:
        entry: The history's new entry, or None if the cluster's target was deployed again.
        known: The tasks that clients could send before the rollout.
    """

    step: Rollout
    order: Order
    entry: ReleaseEntry | None
    known: Tasks
    node_checks: Checks
    watch: Watch | None

    def after_failure(self, error: PlaybookError) -> Exception:
        """Undo or record a rollout whose playbook has failed, and return the error to raise."""
        step, order, watch = self.step, self.order, self.watch
        done = order[: max(error.plays - 1, 0)]  # the batches are the first plays
        self._restore_sizes()
        if watch and watch.refusal:
            return self._stop(watch, hosts_of(done), order[len(done)])
        if watch and watch.was_canceled:  # a task may have killed a node, unlike on an idle cluster
            step.record.judge("stopped", "a new worker node exited during the comparison")
        if done or step.how == "rollback":
            self._leave_unfinished(hosts_of(done))
        elif order:
            self._abandon()
        if done == order or not step.record.current or step.is_cold:
            return error  # no host kept an old node
        return self._failed(hosts_of(done), order[len(done)], error)

    def after_interruption(self, error: PlaybookInterruptedError) -> InterruptedByUserError:
        """Withdraw a release that was still being compared at Ctrl-C, and return the error to raise."""
        step, watch, entry = self.step, self.watch, self.entry
        if watch and error.plays <= len(self.order):
            step.progress.notify("withdrawing the new release; press Ctrl-C again to leave it running")
            step.record.judge(watch.verdict, watch.regression, watch.blamed, as_sender=watch.as_sender)
            self._restore_sizes()
            state, repair = self._return(hosts_of(self.order[: error.plays]), failed=False)
            lines = [f"release {step.ready.built.id} was interrupted", *watch.remarks(), state]
            return InterruptedByUserError("\n".join(lines), next_step=repair)
        if watch or not (entry and step.is_new_code(entry.id)):
            return error
        return InterruptedByUserError(
            f"release {entry.id} was interrupted. It is not withdrawn, because it was not compared:"
            f" {step.why_not_compared}. Worker nodes may be stopped, or run either release",
            next_step=f"run the command again to finish, or {self._way_back}",
        )

    def _stop(self, watch: Watch, done: Sequence[str], hosts: Sequence[str]) -> ReleaseError:
        """Undo a release that ``watch`` refused on ``hosts`` after the hosts ``done``. Return its error."""
        step = self.step
        step.record.judge(watch.verdict, watch.regression, watch.blamed, as_sender=watch.as_sender)
        where = named(hosts) if done else f"the canary {hosts[0]}"
        example = masked(watch.example, playbook.app_secrets(step.cluster, step.ready.variables))
        staying = sorted(node for node in watch.unpaired if node.partition("@")[2] in hosts)
        state, repair = self._return(done, staying)
        fate = "stopped" if watch.regression else "withdrawn"
        lines = [
            f"release {step.ready.built.id} was {fate} on {where}: {watch.refusal}",
            *(f"  {readable(line)}" for line in example.splitlines()),
            *watch.remarks(),
            state,
        ]
        advice = (
            "fix the app, or if the change is intended, set `canary: {compare: false}` in the inventory and"
            " pass --allow-stopped"
            if watch.regression
            else "release again under load, raise `canary.seconds`, or unset `canary.require_evidence`"
        )
        if not watch.regression and watch.owes_evidence():
            advice = f"release again while that task runs, or {OVERRIDE}"
        return ReleaseError("\n".join(lines), next_step=f"{repair}; {advice}")

    def _return(
        self, hosts: Sequence[str], staying: Sequence[str] = (), *, failed: bool = True
    ) -> tuple[str, str]:
        """Switch ``hosts`` back to the cluster's target. The nodes ``staying`` keep the new release.

        Return a sentence about what runs now, and the steps that repair the rest.
        """
        step, cluster, record = self.step, self.step.cluster, self.step.record
        try:
            if hosts:
                step.switch({}, [hosts], Checks(cluster.canary.start_timeout), **step.target_variables())
        except playbook.PlaybookError as error:
            self._leave_unfinished(hosts)
            state = f"{named(hosts)} could not return to the previous release:\n{error}"
        else:
            if staying:
                self._leave_unfinished([node.partition("@")[2] for node in staying])
                state = f"Nodes that replaced none still run the new release: {', '.join(staying)}"
            else:
                self._abandon(failed=failed)
                state = (
                    f"Some hosts may still run the earlier release {record.unfinished.id}."
                    if record.unfinished
                    else "No worker host runs the new release."
                    " Tasks that wait for a retry will use the old one."
                )
        if target := record.target:
            both = Interface(step.tasks, step.signatures), Interface(target.tasks, target.signatures)
            state = f"{state}\n{compatibility.stranded(cluster, *both)}".rstrip()
        first = f"run {self._way_back}, then " if record.unfinished else ""
        return state, first + self._repair

    def _restore_sizes(self) -> None:
        """Undo the failed release's `worker_concurrency`. Old and new nodes read the same size file."""
        step, before = self.step, self.step.unadopted
        if not (before and step.record.current):
            return
        new = {node.name: node.concurrency for node in step.cluster.worker_nodes}
        for node in before.worker_nodes:
            if node.hosts and node.pool in RESIZED_POOLS and new.get(node.name) != node.concurrency:
                try:
                    scale.write_sizes(before, node.name)
                except DeployError as error:
                    step.progress.notify(
                        f"worker node {node.name} keeps the new release's concurrency until the next"
                        f" deployment: {error}"
                    )

    def _leave_unfinished(self, hosts: Sequence[str]) -> None:
        """Record that the rollout has failed, and that ``hosts`` keep its release."""
        self.step.switched = list(dict.fromkeys(hosts))
        add_to_audit(self.step.switched, self.step.ready.built.id)
        if self.entry:
            self.step.record.fail()

    def _abandon(self, *, failed: bool = True) -> None:
        """Record that no host kept the release, and undo `Rollout.withdraw_tasks`."""
        step, cluster = self.step, self.step.cluster
        if self.entry:
            step.record.abandon(failed=failed)
        if step.old_tasks.keys() - step.tasks.keys():
            step.ready.keys.write_cluster_files(cluster, self.known)
        if step.tasks.keys() < step.old_tasks.keys() and step.record.current and not step.is_cold:
            step.run("rollout", {"scheduler": list(cluster.group("schedulers"))}, **step.target_variables())

    @property
    def _repair(self) -> str:
        command = self.step.cluster.command("failed retry", "--release", self.step.ready.built.id)
        return f"run {command} to run the tasks that failed again"

    @property
    def _way_back(self) -> str:
        """The command that undoes the unfinished rollout."""
        record = self.step.record
        entry = record.current if self.step.how == "rollback" else record.target
        return self.step.cluster.command(*record.way_to(entry)) if entry else ""

    def _failed(self, done: Sequence[str], hosts: Sequence[str], error: PlaybookError) -> ReleaseError:
        """Return the error for a rollout that failed on ``hosts`` after the hosts ``done``."""
        step, node_checks, unfinished = self.step, self.node_checks, self.step.record.unfinished
        # Without a new entry, the caller may be `undrain`, whose work `up` does not repeat.
        again = step.cluster.command(*step.again) if self.entry else "the command"
        if done:
            what = f"{named(hosts)}, where the previous worker nodes keep running; {named(done)} switched"
        else:
            what = (
                f"the canary {hosts[0]}, which keeps its previous worker nodes;"
                " no other worker host was changed"
            )
        if step.how == "rollback":
            next_step = "to finish the rollback, run"
            if (left := step.record.current) and self.entry and left.name != self.entry.name:
                next_step = f"to abandon the rollback, run `{self._way_back}`; {next_step}"
        elif done:
            back = (
                f"run {self._way_back}" if unfinished else "undo the change to the inventory and deploy again"
            )
            next_step = f"{back} to roll back {named(done)}, or run {again} to retry the other hosts"
        else:
            is_apps_fault = not (node_checks.timed_out or error.lost)
            next_step = f"{'fix the app or its settings and ' if is_apps_fault else ''}run {again} again"
            if unfinished:
                next_step += f"; run {self._way_back} to bring all hosts to that release"
        if "connection limit" in str(error):  # RabbitMQ's words; `check_room` cannot read all limits
            next_step = f"raise the broker's limit on connections, or close other clients; then {next_step}"
        elif node_checks.timed_out:
            next_step = (
                "the host or the broker may only be slow: check their load and the node's log"
                f" above, and raise `canary.start_timeout` (now {node_checks.deadline:.0f} s) if needed;"
                f" then {next_step}"
            )
        elif node_checks.watch:  # a task may have killed the node
            next_step += f"; {self._repair}"
        remedy = Run(tuple(shlex.split(again))).worded(next_step) if step.how == "rollback" else next_step
        return ReleaseError(f"release {step.ready.built.id} failed on {what}:\n{error}", next_step=remedy)
