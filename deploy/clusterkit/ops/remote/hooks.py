"""Run the user's commands (hooks) before and after a release, and send notifications about the release.

The hooks run on one host, and the notifications on the control machine. Every command that deploys a
release does so inside ``ReleaseHooks.around()``.
"""

import contextlib
import json
import os
import subprocess
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.credentials.app_environment import COMMON, AppEnvironment, secret_names
from clusterkit.runtime.core.config.app_setup import UMASK_VARIABLE
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
from clusterkit.runtime.release.hook import CommandResult, HookOrder
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.hooks import AppHook
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records.release_entry import How
lazy from clusterkit.ops.state.records.releases import Record

#: Lines of a failed command's output that are shown.
_TAIL: Final = 40
#: Seconds that a `notify` command may take, so that an unresponsive chat service cannot block a release.
_NOTIFY_TIMEOUT: Final = 30


@dataclass(frozen=True)
class ReleaseHooks:
    """Runs the user's commands from the inventory's `hooks` setting before and after deploying a release.

    Attributes:
        record: The cluster's release history, which also records the hooks that succeeded.
        how: The kind of deployment, such as `up` or `rollback`.
        cluster_file: The settings with which the commands connect to the broker and the result store.
        run: A function that takes the serialized commands, runs them on a host and returns their output.
    """

    cluster: Cluster
    record: Record
    how: How
    release: str
    environment: AppEnvironment
    cluster_file: dict[str, Any]
    progress: Progress
    run: Callable[[str], str]

    @property
    def due(self) -> bool:
        """Whether this deployment must run the user's hook commands, such as database migrations.

        False only for `clusterkit cluster up`, if the hooks have already succeeded for this release.
        """
        return self.how != "up" or self.record.needs_hooks(self.release, self.cluster.hooks.steps())

    @contextlib.contextmanager
    def around(self) -> Iterator[None]:
        """Run the user's `before_release` commands, then the block, then the `after_release` commands.

        Finally, run the user's `notify` hook to report success or failure. A rollback runs only `notify`,
        because an old release's commands, such as migrations, could fail and block the rollback. If `due` is
        false, only the block runs.

        Raises:
            ReleaseError: a hook command failed.
        """
        if not self.due:
            yield
            return
        previous = self.record.current.id if self.record.current else ""
        variables = {
            "CLUSTERKIT_CLUSTER": self.cluster.name,
            "CLUSTERKIT_RELEASE": self.release,
            "CLUSTERKIT_PREVIOUS": previous,
        }
        try:
            if self.how == "rollback":
                yield
            else:
                with self._on_failure(variables):
                    self._run("before_release", variables)
                    yield
                self._run("after_release", variables)
                self.record.record_hooks(self.cluster.hooks.steps())
        except ClusterkitError as error:
            self._notify(variables, error)
            raise
        self._notify(variables, None)

    @contextlib.contextmanager
    def _on_failure(self, variables: dict[str, str]) -> Iterator[None]:
        """Run the `on_failure` hook if the block fails. If that hook fails too, only report it."""
        try:
            yield
        except InterruptedByUserError:
            raise  # run nothing more after Ctrl-C
        except ClusterkitError:
            try:
                self._run("on_failure", variables)
            except ClusterkitError as error:
                self.progress.notify(str(error))
            raise

    def _run(self, hook: AppHook, variables: dict[str, str]) -> None:
        commands = getattr(self.cluster.hooks, hook)
        if not commands:
            return
        self.progress.start(hook)
        order = HookOrder(
            commands=list(commands),
            time_limit=self.cluster.hooks.time_limit,
            cluster_file=json.dumps(self.cluster_file),
            variables={**self.environment.services[COMMON], **variables, UMASK_VARIABLE: self.cluster.umask},
            secrets=secret_names(self.cluster, self.environment.services[COMMON]),
        )
        self.progress.start_step(hook, " && ".join(commands))
        try:
            results = [CommandResult(**result) for result in json.loads(self.run(order.packed()))]
        finally:
            self.progress.finish_step(hook)
        lock.add_to_audit(hooks=[{"hook": hook, **vars(result)} for result in results])
        for result in results:
            if result.code:
                raise self._failed(hook, result)
            self.progress.show(result.command, result.output)

    def _failed(self, hook: AppHook, result: CommandResult) -> ReleaseError:
        state = {
            "before_release": f"release {self.release} was not activated",
            "after_release": f"release {self.release} is deployed and working on every host",
            "on_failure": f"release {self.release} failed, and so did its failure hook",
        }
        output = "\n".join(f"  {line}" for line in end_of(result.output, _TAIL))
        return ReleaseError(
            f"{state[hook]}: hook {hook}: `{result.command}` failed with exit code {result.code}:\n{output}",
            next_step="fix the hook and run the command again, which reruns the hooks; they run in the"
            f" {'state directory' if self.cluster.working_directory == 'state' else 'folder of app_source'},"
            " and find the project's files in $CLUSTERKIT_APP_FOLDER",
        )

    def _notify(self, variables: dict[str, str], error: ClusterkitError | None) -> None:
        event = {
            "cluster": self.cluster.name,
            "how": self.how,
            "release": self.release,
            "previous": variables["CLUSTERKIT_PREVIOUS"],
            "outcome": "failed" if error else "ok",
            "error": audit.summary(error) if error else "",
            "who": audit.person(),
        }
        for command in self.cluster.hooks.notify:
            if problem := _send(command, json.dumps(event), variables, self.cluster):
                self.progress.notify(f"hook notify: `{command}` {problem}")


def _send(command: str, event: str, variables: dict[str, str], cluster: Cluster) -> str:
    try:
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=cluster.root,
            env={**os.environ, **variables},
            input=event,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            check=False,
            timeout=_NOTIFY_TIMEOUT,
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {_NOTIFY_TIMEOUT} s"
    output = "".join(f"\n  {line}" for line in end_of(done.stdout, _TAIL))
    return f"failed with exit code {done.returncode}{output}" if done.returncode else ""
