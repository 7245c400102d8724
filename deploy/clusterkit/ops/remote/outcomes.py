"""The results and failures of the tasks in a playbook run."""

import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from clusterkit.ops.common.output import end_of
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.monitor.catalogue.hosts import FREE_SPACE
lazy from clusterkit.ops.remote.timings import TaskRun
lazy from clusterkit.runtime.contract.manifest import Manifest

#: Lines of a failed task's output that are shown.
TAIL = 40
#: What Python raises on a full disk. `tempfile` reports the second when it cannot write to any candidate.
_DISK_FULL = re.compile(r"No space left on device|No usable temporary directory")


class Task(StrEnum):
    """The Ansible tasks whose results clusterkit reads, by the variable in their `register` keyword."""

    QUERY_UNITS = "status_units"
    FIND_PROBLEMS = "preflight_result"
    INSTALL_PACKAGES = "packages_installed"
    INSTALL_RELEASE = "release_result"
    RECORD_RESTART = "rabbitmq_restart_record"
    LIST_FILES = "footprint_files"
    LIST_RELEASES = "release_listing"
    MEASURE_RESOURCES = "measured_resources"
    QUERY_PACKAGE = "packages_offer"
    QUERY_NODE = "rabbitmq_description"
    READ_CA = "identity_ca"
    READ_LOGS = "service_read_logs"
    RUN_HOOK = "worker_hook_result"
    RUN_RETIREMENT = "retired_script"
    RUN_SCRIPT = "fault_result"
    RUN_WORKERS = "__worker_applied"
    SETTLE_QUEUES = "rabbitmq_settled_queues"


@dataclass(frozen=True)
class Step:
    """The result of one Ansible task on one host. ``module`` is the Ansible module that the task ran."""

    task: str
    module: str
    host: str
    result: dict[str, Any]


@dataclass
class Outcome:
    """The results of a playbook run by registered variable and host, with its failures and task timings."""

    results: dict[str, dict[str, dict[str, Any]]] = field(default_factory=dict)
    failures: list[Failure] = field(default_factory=list)
    ran: list[TaskRun] = field(default_factory=list)
    plays: int = 0
    """Number of plays that started before the first failure; each `serial` batch counts as one."""
    steps: list[Step] = field(default_factory=list)
    """Every successful task in order. ``results`` has only the last value of each variable."""

    def changed_hosts(self) -> tuple[str, ...]:
        """Return the hosts on which a task reported a change."""
        return tuple(sorted({step.host for step in self.steps if step.result.get("changed")}))

    def manifest(self) -> Manifest:
        """Return the app's manifest (its tasks, queues and settings), as the install task reported it."""
        result = next(iter(self.of(Task.INSTALL_RELEASE).values()))
        manifest: Manifest = result["manifest"]
        return manifest

    def manifests(self) -> dict[str, Manifest]:
        """Return the manifest of each host that has imported the app. In check mode, a host may have none."""
        results = self.of(Task.INSTALL_RELEASE)
        return {host: result["manifest"] for host, result in results.items() if "manifest" in result}

    def of(self, task: Task) -> dict[str, dict[str, Any]]:
        """Return host -> result of ``task``, leaving out hosts that skipped it."""
        return self.results.get(task, {})

    def add(self, later: Outcome) -> None:
        """Append the results of ``later``, a successful run of another playbook."""
        self.results |= later.results
        self.ran += later.ran
        self.steps += later.steps

    def retried(self, hosts: list[str], again: Outcome) -> Outcome:
        """Return a copy of this outcome, with the results of ``hosts`` replaced by those of a retry.

        ``again`` is the outcome of the retry.
        """
        results = {
            task: {host: result for host, result in self.results.get(task, {}).items() if host not in hosts}
            | again.results.get(task, {})
            for task in self.results | again.results
        }
        return Outcome(
            results,
            [failure for failure in self.failures if failure.host not in hosts] + again.failures,
            [ran for ran in self.ran if ran.host not in hosts] + again.ran,
            steps=[step for step in self.steps if step.host not in hosts] + again.steps,
        )


@dataclass(frozen=True)
class Failure:
    """A task that failed on a host, or a host that could not be reached."""

    task: str
    host: str
    result: dict[str, Any]
    secrets: tuple[str, ...] = ()
    """The secrets that Ansible has found in ``result``. `message` hides them."""

    def __str__(self) -> str:
        return f"{self.host}: {self.task}: {self.message}"

    @property
    def _cause(self) -> dict[str, Any]:
        """The result of a loop's first failed item. The task's own says only "One or more items failed"."""
        items = self.result.get("results") or ()
        return next((item for item in items if isinstance(item, dict) and item.get("failed")), self.result)

    @property
    def disk_full(self) -> bool:
        """Whether Ansible could not unpack its module because the host's disk is full."""
        return any(_DISK_FULL.search(str(self._cause.get(key))) for key in ("module_stderr", "module_stdout"))

    @property
    def message(self) -> str:
        """The failure message, followed by the last lines of the task's output."""
        if self.disk_full:
            return f"the disk is full, so Ansible cannot run there\n    {FREE_SPACE}"
        lines = [masked(str(self._cause.get("msg") or "failed"), self.secrets)]
        for stream in ("stderr", "stdout", "module_stderr", "module_stdout"):
            output = masked(str(self._cause.get(stream) or ""), self.secrets)
            lines += [f"    {line}" for line in end_of(output, TAIL)]
        return "\n".join(lines)


def deduplicate(failures: list[Failure]) -> list[Failure]:
    """Return ``failures`` without repetitions.

    A failure is dropped if a later failure on the same host repeats its message, as `rescue` blocks do.
    Failures on several hosts that differ only in host names and numbers, such as times, are merged.
    """
    unique: dict[tuple[str, str], Failure] = {}
    for number, failure in enumerate(failures):
        later = (other for other in failures[number + 1 :] if other.host == failure.host)
        if any(other.message.startswith(failure.message) for other in later):
            continue
        key = (failure.task, re.sub(r"[0-9]+", "", failure.message.replace(failure.host, "")))
        known = unique.get(key)
        unique[key] = replace(known, host=f"{known.host}, {failure.host}") if known else failure
    return list(unique.values())
