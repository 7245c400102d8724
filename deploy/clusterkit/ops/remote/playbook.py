"""Run clusterkit's playbooks, with live progress and readable errors."""

import contextlib
import re
from contextvars import ContextVar
from typing import Any
lazy from collections.abc import Iterable, Iterator
lazy from pathlib import Path

import yaml

from clusterkit.ops.common import host_keys, resources
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.remote.outcomes import TAIL, Failure, Outcome, Task, deduplicate
from clusterkit.ops.remote.playbook_events import HOST_KEY_REFUSED, Listener
from clusterkit.ops.remote.playbook_process import Process, prune_artifacts
from clusterkit.ops.state import identity, lock
from clusterkit.ops.state.credentials import existing
from clusterkit.ops.state.credentials.app_environment import secret_values
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import InterruptedByUserError
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.release.environment import unpacked
lazy from clusterkit.ops.build import import_failure
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

_LOADER = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader  # ten times as fast
#: How the service modules report that a service of the app has exited.
_APP_EXIT = re.compile(r"(worker-.+|scheduler) (exited during start-up|does not stay up)")

#: Role -> the hosts on which a run applies it.
type Plays = dict[str, list[str]]


class PlaybookError(DeployError):
    """An Ansible playbook failed.

    ``plays`` is the number of plays that had started. A play with `serial` counts once per batch of hosts.
    ``lost`` has the hosts to which SSH could not connect.
    """

    def __init__(self, message: str, plays: int, *, next_step: str = "", lost: Iterable[str] = ()) -> None:
        super().__init__(message, next_step=next_step)
        self.plays = plays
        self.lost = sorted(set(lost))


class AppStartError(PlaybookError):
    """A worker node or the scheduler did not start. The message has its log."""

    exit_code = ReleaseError.exit_code


class PlaybookInterruptedError(InterruptedByUserError):
    """The user pressed Ctrl-C during a playbook, after ``plays`` plays had started (see `PlaybookError`)."""

    def __init__(self, playbook: str, plays: int) -> None:
        super().__init__(
            f"interrupted in the middle of the playbook {playbook}",
            next_step="run the command again to resume",
        )
        self.plays = plays


class UnreachableError(PreflightError):
    """The preflight checks could not connect to ``hosts``. Nothing was changed."""

    def __init__(self, failures: list[Failure]) -> None:
        self.hosts = sorted({failure.host for failure in failures})
        super().__init__(
            f"nothing was changed; cannot connect to {', '.join(self.hosts)}:",
            [f"{failure.host}: {failure.message}" for failure in failures],
            next_step="restore SSH access and run the command again",
        )


def phases(cluster: Cluster, playbook: str) -> list[str]:
    """Return the names of a playbook's plays, including imported ones, for use as progress phases."""
    names: list[str] = []
    for play in yaml.load(_path(playbook).read_text(encoding="utf-8"), _LOADER):  # noqa: S506 - both are safe
        imported = play.get("ansible.builtin.import_playbook")
        names += phases(cluster, imported.removesuffix(".yml")) if imported else [play["name"]]
    return names


def run(
    cluster: Cluster,
    playbook: str,
    variables: dict[str, Any],
    progress: Progress | None = None,
    *,
    partial: bool = False,
) -> Outcome:
    """Run ``playbook`` (a file name without `.yml`) on the cluster's hosts with ``variables``.

    With ``partial``, failed and unreachable hosts are returned in the outcome's ``failures``, not raised.

    Raises:
        InterruptedByUserError: the user pressed Ctrl-C.
        PreflightError: a preflight check failed, or a host was deployed from a different git checkout.
        ReleaseError: the release's app cannot be imported.
        PlaybookError: any other Ansible task failed. The message includes that task's output.
    """
    if not partial:
        _check_hosts(cluster, playbook, variables)
    return _run(cluster, playbook, variables, progress, partial=partial)


def check(
    cluster: Cluster, playbook: str, variables: dict[str, Any], progress: Progress | None = None
) -> Outcome:
    """Run ``playbook`` in Ansible's check mode, which changes nothing. Raise the same errors as `run`."""
    return _run(cluster, playbook, variables, progress, check_mode=True)


def limited(variables: dict[str, Any], plays: Plays) -> dict[str, Any]:
    """Return ``variables`` for a run that applies only the roles in ``plays``, each on its listed hosts."""
    plays = {"queues": plays.get("rabbitmq", []), **plays}
    roles = variables["cluster_roles"]
    hosts = {name: ",".join(plays.get(name, ())) or "!all" for name in ("footprint", "queues", *roles)}
    # Ansible is slow to load variables. The plays `queues` and `packages` read the data of another role.
    borrowers = {"rabbitmq": "queues", "prometheus": "packages"}
    data = {role: roles[role] for role in roles if plays.get(role) or plays.get(borrowers.get(role, role))}
    return {**variables, "cluster_plays": hosts, "cluster_roles": data}


def _check_hosts(cluster: Cluster, playbook: str, variables: dict[str, Any]) -> None:
    shared.check(cluster)
    # Every command that changes hosts holds the lock. The preflight includes this check.
    if lock.is_held() and playbook != "preflight" and identity.needs_host_check(cluster):
        run(cluster, "identity", variables, partial=True)


def _run(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    playbook: str,
    variables: dict[str, Any],
    progress: Progress | None,
    *,
    partial: bool = False,
    check_mode: bool = False,
) -> Outcome:
    if progress:
        progress.doing(f"starting the playbook {playbook}")
    outcome, arguments = Outcome(), _arguments(cluster, playbook, check_mode=check_mode)
    process = _preloaded.get({}).pop((cluster.directory, arguments), None) or Process(cluster, arguments)
    try:
        with process.cleanup:
            runner = process.run(variables, Listener(cluster, outcome, progress))
            if runner.status == "canceled":
                if check_mode:
                    raise InterruptedByUserError("interrupted; nothing was changed")
                raise PlaybookInterruptedError(playbook, outcome.plays)
    finally:
        prune_artifacts(cluster.state_dir / "ansible")
        lock.add_to_audit(outcome.changed_hosts())
    if progress:
        progress.idle()
    if (runner.status != "successful" or not outcome.plays) and not (partial and outcome.failures):
        raise _error(cluster, outcome, runner, playbook, app_secrets(cluster, variables))
    if results := outcome.of(Task.READ_CA):
        identity.check_hosts(cluster, {host: result["stdout"] for host, result in results.items()})
    elif cluster.on_hosts and (results := outcome.of(Task.FIND_PROBLEMS)):
        identity.check_hosts(cluster, {host: result["ca"] for host, result in results.items()})
    return outcome


def _arguments(cluster: Cluster, playbook: str, *, check_mode: bool = False) -> tuple[str, ...]:
    limit = ["--limit", ",!".join(["all", *cluster.skipped])] if cluster.skipped else []
    return (str(_path(playbook)), *(["--check"] if check_mode else []), *limit)


#: The processes that wait for their `run`, by inventory and arguments.
_preloaded: ContextVar[dict[tuple[Path, tuple[str, ...]], Process]] = ContextVar("preloaded")


@contextlib.contextmanager
def preloading() -> Iterator[None]:
    """Enable `preload` in the block, and then discard the playbooks that have not run."""
    token = _preloaded.set({})
    try:
        yield
    finally:
        with contextlib.ExitStack() as stack:
            for process in _preloaded.get().values():
                stack.callback(process.discard)
            _preloaded.reset(token)


def preload(cluster: Cluster, playbook: str) -> None:
    """Load Ansible, which takes a second, in the background for the next `run` of ``playbook``.

    Do nothing outside of `preloading`.
    """
    waiting, arguments = _preloaded.get(None), _arguments(cluster, playbook)
    if waiting is not None and (cluster.directory, arguments) not in waiting:
        waiting[cluster.directory, arguments] = Process(cluster, arguments)


def _path(playbook: str) -> Path:
    return resources.KIT / "ansible" / "playbooks" / f"{playbook}.yml"


def app_secrets(cluster: Cluster, variables: dict[str, Any]) -> dict[str, str]:
    """Return the app's secrets in ``variables`` and the existing servers' passwords, for redaction."""
    services = map(unpacked, variables.get("cluster_app_environments", {}).values())
    passwords = (cluster.existing or existing.recorded(cluster)).passwords
    return dict.fromkeys(passwords, "") | secret_values(cluster, services)


def app_start_error(outcome: Outcome, secrets: dict[str, str]) -> AppStartError | None:
    """Return the error for a service of the app that has exited, if any, without the ``secrets``."""
    results = [failure.result for failure in outcome.failures]
    if not any(_APP_EXIT.match(str(result.get("msg"))) for result in results):
        return None
    lines = (f"{failure.host}: {failure.message}" for failure in deduplicate(outcome.failures))
    return AppStartError(
        masked("\n".join(lines), secrets),
        outcome.plays,
        next_step="fix the error above in the app or its settings, then run the command again",
        lost=(failure.host for failure in outcome.failures if failure.result.get("unreachable")),
    )


def _error(
    cluster: Cluster, outcome: Outcome, runner: Any, playbook: str, secrets: dict[str, str]
) -> Exception:
    if not outcome.failures:
        output = runner.stdout.read().strip().splitlines()[-TAIL:]
        return PlaybookError(f"playbook {playbook} did not run:\n" + "\n".join(output), outcome.plays)
    problems = [
        f"{failure.host}: {problem['what']}\n    {problem['next']}"
        for failure in outcome.failures
        for problem in failure.result.get("problems", ())
    ]
    is_unreachable = all(failure.result.get("unreachable") for failure in outcome.failures)
    if playbook == "preflight" and not is_unreachable:
        unchecked = [failure for failure in outcome.failures if not failure.result.get("problems")]
        problems += [f"{failure.host}: {failure.message}" for failure in unchecked]
    if problems:
        return PreflightError(
            "nothing was changed; fix these problems first:",
            problems,
            next_step="fix them and run the command again",
        )
    if any(failure.result.get(HOST_KEY_REFUSED) for failure in outcome.failures):
        return PlaybookError(
            masked("\n".join(f"{failure.host}: {failure.message}" for failure in outcome.failures), secrets),
            outcome.plays,
            next_step=host_keys.NEXT_STEP,
        )
    if playbook == "preflight":
        return UnreachableError(outcome.failures)
    if any(failure.result.get("import_failed") for failure in outcome.failures):
        return import_failure.explain(
            "the app failed to load, so the release was not activated:",
            masked(str(outcome.failures[0]), secrets),
            cluster,
        )
    logs = cluster.command("logs")
    next_step = (
        f"run the command again to resume. If it fails again, look for the cause with"
        f" `{cluster.command('status')}` and `{logs}`"
    )
    if any(failure.result.get("has_remedy") for failure in outcome.failures):  # a rerun would fail again
        next_step = "run the `clusterkit broker` command that the error names"
    return app_start_error(outcome, secrets) or PlaybookError(
        masked("\n".join(map(str, deduplicate(outcome.failures))), secrets),
        outcome.plays,
        next_step=next_step,
        lost=(failure.host for failure in outcome.failures if failure.result.get("unreachable")),
    )
