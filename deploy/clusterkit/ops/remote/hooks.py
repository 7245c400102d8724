"""Runs the hooks of a release: commands of the app on one host, and notices on this machine.

    with ReleaseHooks(...).around():
        ...  # give the release to the services, and prove that it works

`cluster-up`, `cluster-release`, `cluster-rollback` and `compose-up` all do it so.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.output import end_of
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.app_environment import COMMON
from clusterkit.runtime._deploy.hook import CommandResult, HookOrder
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.hooks import AppHook
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.app_environment import AppEnvironment
    from clusterkit.ops.state.releases import How, Record

#: Lines of a failed command's output that are shown.
_TAIL: Final = 40
#: Seconds a notice may take: a chat that does not answer must not hold up who releases.
_NOTICE_DEADLINE: Final = 30


@dataclass(frozen=True)
class ReleaseHooks:
    """The hooks of one release on its way to a cluster.

    ``run`` hands a packed order to `clusterkit.runtime.base.hook` where the release is installed, and returns
    what that prints. ``cluster_file`` is the content of a worker node's.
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
        """Whether the hooks run: with an ``up`` only when the release has yet to go through them."""
        return self.how != "up" or self.record.needs_hooks(self.release, self.cluster.hooks.steps())

    @contextlib.contextmanager
    def around(self) -> Iterator[None]:
        """Run the hooks that are due before and after what is done within, and note that they ran.

        At a rollback only notices are sent: what an old release makes of a newer database must not keep
        anybody from going back.

        Raises:
            ReleaseError: a command of the app failed.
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
                self.record.went_through(self.cluster.hooks.steps())
        except ClusterkitError as error:
            self._notify(variables, error)
            raise
        self._notify(variables, None)

    @contextlib.contextmanager
    def _on_failure(self, variables: dict[str, str]) -> Iterator[None]:
        """Run the hook for failures when what is done within fails; its own failure is a note."""
        try:
            yield
        except InterruptedByUserError:
            raise  # whoever ended it wants nothing more to run
        except ClusterkitError:
            try:
                self._run("on_failure", variables)
            except ClusterkitError as error:
                self.progress.tell(str(error))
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
            variables={**self.environment.services[COMMON], **variables},
            secrets=list(self.cluster.secrets),
        )
        self.progress.begin(hook, " && ".join(commands))
        try:
            results = [CommandResult(**result) for result in json.loads(self.run(order.packed()))]
        finally:
            self.progress.end(hook)
        lock.note(hooks=[{"hook": hook, **vars(result)} for result in results])
        for result in results:
            if result.code:
                raise self._failed(hook, result)
            self.progress.show(result.command, result.output)

    def _failed(self, hook: AppHook, result: CommandResult) -> ReleaseError:
        state = {
            "before_release": f"nothing was switched to release {self.release}",
            "after_release": f"every host has release {self.release}, and it works",
            "on_failure": f"release {self.release} failed, and what should run then did too",
        }
        said = "\n".join(f"  {line}" for line in end_of(result.output, _TAIL))
        return ReleaseError(
            f"{state[hook]}: hook {hook}: `{result.command}` ended with exit code {result.code}:\n{said}",
            next_step="mend it and run the command again, which runs the hooks again;"
            " files of the app are in $CLUSTERKIT_APP_FOLDER",
        )

    def _notify(self, variables: dict[str, str], error: ClusterkitError | None) -> None:
        """Tell who wants to know that the release has ended, and how."""
        happened = {
            "cluster": self.cluster.name,
            "how": self.how,
            "release": self.release,
            "previous": variables["CLUSTERKIT_PREVIOUS"],
            "outcome": "failed" if error else "ok",
            "error": audit.summary(error) if error else "",
            "who": audit.person(),
        }
        for command in self.cluster.hooks.notify:
            if problem := _send(command, json.dumps(happened), variables, self.cluster):
                self.progress.tell(f"hook notify: `{command}` {problem}")


def _send(command: str, happened: str, variables: dict[str, str], cluster: Cluster) -> str:
    """Run a notice's command; return what went wrong."""
    try:
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=cluster.root,
            env={**os.environ, **variables},
            input=happened,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            check=False,
            timeout=_NOTICE_DEADLINE,
        )
    except subprocess.TimeoutExpired:
        return f"did not end within {_NOTICE_DEADLINE} s"
    said = "".join(f"\n  {line}" for line in end_of(done.stdout, _TAIL))
    return f"ended with exit code {done.returncode}{said}" if done.returncode else ""
