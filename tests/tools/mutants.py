"""`make mutants`: run mutmut on the functions that settle a message, and on those that give a verdict.

The arguments are names of `GROUPS`, and patterns of mutants' names, such as `*Keeper*`.
tests/README.md explains the survivors.
mutmut works on a copy of the code, in which comments exclude everything else.
"""

# ruff: noqa: T201

from __future__ import annotations

import ast
import contextlib
import difflib
import fcntl
import functools
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.clusters import livecluster
from tests.support.harness import BIN, ROOT
from tests.support.servers import ports, sharedbroker

MUTMUT = "mutmut==3.10.0"
#: Module -> its functions and methods that acknowledge, requeue, republish, remove or skip a message.
TARGETS = {
    "runtime/worker/settle/republish": "copy_of _through_app publish move _acknowledge _requeue to_queue",
    "runtime/worker/settle/failed_tasks": "is_wanted is_requeued resend _acknowledge _give_up _store",
    "runtime/worker/settle/ending": "end acknowledge release reject",
    "runtime/worker/settle/deferral": "defer seconds_left",
    "runtime/worker/settle/requeue": "requeue",
    "runtime/worker/lifecycle": "defer_ack _abandon _requeue _dead_letter revoked",
    "runtime/worker/wrappers": "_contain_errors _skip_revoked _skip_duplicates",
    "runtime/worker/execute/error_boundary": "should_requeue abandon",
    "runtime/compat/worker/request": "send_ack send_reject _success_was_stored maybe_expire",
    "runtime/compat/amqp/wire": "track add flush _frames _settled_up_to _pop_done",
    "runtime/monitor/queues/messages": "move publish remove move_all _note _send",
    "runtime/monitor/queues/replay": "replay _replay _remove",
    "runtime/monitor/flower/jobs": "run _read _drop _is_confirmed",
    "runtime/worker/receive/duplicates": "skip _finish_from_store",
    "runtime/worker/execute/revokes": "is_revoked is_outcome",
    "runtime/worker/admit/keys": "ask",
    "runtime/worker/admit/unique": "reuse_result share_result",
    "runtime/core/store/revokes": "has",
    "runtime/core/store/settled": "has_succeeded",
    "runtime/compat/results/publish_ids": "succeeded",
    "ops/queues/dead_letters": "_is_selected",
    "runtime/monitor/queues/dump_file": "drop",
    "ops/queues/dump": "_settle",
    "ops/queues/shovel": "empty",
    "extras/imports/importing": "_send",
}
TESTS = [
    "tests/unit/delivery/test_moves.py",
    "tests/unit/runtime/worker/test_acks.py",
    "tests/unit/runtime/worker/settle/test_requeue.py",
    "tests/unit/runtime/worker/test_result_store.py",
    "tests/unit/runtime/worker/execute/test_revokes.py",
    "tests/component/runtime/worker/admit/test_keys.py::test_a_duplicate_is_skipped_only_after_a_success",
    "tests/component/runtime/worker/admit/test_keys.py::test_a_held_task_keeps_its_lease_until_it_starts_or_is_dropped",
    "tests/component/runtime/worker/admit/test_keys.py::test_only_starts_count_towards_a_rate_limit",
    "tests/unit/runtime/worker/execute/test_error_boundary.py::test_an_error_in_the_main_process_rejects_only_its_own_message",
]


class Group(NamedTuple):
    """Functions to mutate, by module, and their tests. A module without a folder is in `ansible/library`."""

    targets: dict[str, str]
    tests: list[str]


GROUPS = {
    "delivery": Group(TARGETS, TESTS),
    "healthy": Group(
        {
            "ops/health/checks": "verify",
            "ops/health/probes": "gather skip_busy_nodes finish is_busy",
            "ops/health/jobs": "faults _replica",
            "ops/health/status": "_serving",
            "runtime/monitor/queues/health": "replicas_in_sync missing_replicas not_forwarded",
            "runtime/monitor/quorum_members": "members_down",
            "runtime/monitor/history/review": "run _of_nodes",
            "ops/config/monitoring": "tells_nobody",
        },
        [
            "tests/unit/ops/health/test_probes.py",
            "tests/unit/ops/health/test_jobs.py",
            "tests/unit/runtime/monitor/catalogue/test_stopped_flows.py",
            "tests/unit/ops/health/test_status.py",
            "tests/unit/runtime/worker/node/test_stalls.py",
            "tests/unit/runtime/worker/test_retrying.py",
            "tests/unit/ops/cli/test_up.py",
            "tests/component/runtime/worker/test_reconciler.py::test_only_an_overdue_or_expired_chord_is_a_problem",
            "tests/component/runtime/monitor/test_task_info.py",
        ],
    ),
    "access": Group(
        {"runtime/monitor/flower/access": "prepare _person", "runtime/contract/logins": "identify _accepts"},
        ["tests/unit/runtime/monitor/flower/test_access.py"],
    ),
    "restart": Group(
        {
            "rabbitmq_gate": "await_restartable _problems_of_others _parse_members cluster_problems"
            " quorum_problems critical lagging_members check_removable",
            "valkey_cluster": "_require_replicas",
        },
        ["tests/component/ansible/test_rabbitmq_gate.py", "tests/unit/ansible/test_valkey_cluster.py"],
    ),
    "delete": Group(
        {
            "ops/queues/removal": "_wait_until_empty _check_unused",
            "ops/queues/shovel": "run",
            "runtime/core/store/replication": "try_together try_group",
        },
        [
            "tests/unit/delivery/test_emptying.py",
            "tests/unit/runtime/core/store/test_try_write.py",
        ],
    ),
}
SETTINGS = {
    "source_paths": ["src"],
    "do_not_mutate_patterns": ["# excluded$"],
    # Nearly all of these mutants change a text, or raise a TypeError at once.
    "disable_mutation_types": ["string", "argument.removal"],
    "pytest_add_cli_args": ["--tb=line"],
    "timeout_constant": 60.0,
    "use_git_change_detection": False,
}
PROCESSES = 4
KILLS = ROOT / ".cluster/mutants.log"
_CLUSTERS = "TEST_MUTANT_CLUSTERS"


@functools.cache
def _clusters() -> list[livecluster.LiveCluster]:
    return [livecluster.LiveCluster(path.name, path) for path in Path(os.environ[_CLUSTERS]).glob("live*")]


@pytest.fixture(scope="module")
def live() -> Iterator[livecluster.LiveCluster]:
    """One of the run's clusters. A new one for each mutant would cost more than its tests."""
    for cluster in _clusters():
        with (cluster.home / "mutant.lock").open("w") as lock:
            try:
                fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield cluster
            return


def pytest_itemcollected(item: pytest.Item) -> None:
    """Limit a mutant's test. Unlike mutmut's timeout, pytest's lets the test undo its fault."""
    if "__mutmut_" in os.environ["MUTANT_UNDER_TEST"]:
        item.add_marker(pytest.mark.timeout(20))
        ports.free_ports(1 + os.getpid() % 97)  # mutmut's forks would all try the same ports for a Valkey


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record which test killed the mutant, and how. An unrelated failure would pass for a kill too."""
    if report.failed:
        reason = report.longreprtext.partition("\n")[0]
        with KILLS.open("a") as log:
            print(os.environ["MUTANT_UNDER_TEST"], report.head_line, reason, sep="\t", file=log)


def _prepared(source: str, names: set[str]) -> str:
    """Exclude all functions but ``names``, and their logging. mutmut would skip a decorated function."""
    lines, tree = source.splitlines(), ast.parse(source)
    members = [node for top in tree.body for node in (top.body if isinstance(top, ast.ClassDef) else [top])]
    functions = [member for member in members if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef)]
    if missing := names - {function.name for function in functions}:
        sys.exit(f"no functions named {missing}: update GROUPS in tests/tools/mutants.py")
    for function in functions:
        skipped: list[ast.stmt] = [function]
        if function.name in names:
            statements = (node for node in ast.walk(function) if isinstance(node, ast.stmt))
            skipped = [
                statement
                for statement in statements
                if ast.unparse(statement).startswith(("logger.", "fate =", "raise "))
            ]
            for decorator in function.decorator_list:
                lines[decorator.lineno - 1] = ""
                applied = f"{function.name} = {ast.unparse(decorator)}({function.name})"
                lines[function.end_lineno or 0] = " " * function.col_offset + applied
        for node in skipped:
            for number in range(node.lineno - 1, node.end_lineno or 0):
                lines[number] += "  # excluded"
    return "\n".join(lines) + "\n"


def _source(module: str) -> str:
    """Return the path of a module in the copy."""
    return f"src/clusterkit/{module}.py" if "/" in module else f"src/{module}.py"


def _copy(work: Path, group: Group) -> None:
    ignore = shutil.ignore_patterns("__pycache__", ".*")
    shutil.copytree(ROOT / "deploy/clusterkit", work / "src/clusterkit", ignore=ignore)
    shutil.copytree(ROOT / "tests", work / "tests", ignore=ignore)
    shutil.copytree(ROOT / "ansible/library", work / "src", ignore=ignore, dirs_exist_ok=True)
    roles = work / "tests/support/playbooks/roles.py"
    roles.write_text(roles.read_text().replace('ANSIBLE / "library"', 'ANSIBLE.parent / "src"'))
    for folder in ("unit", "component"):
        with (work / "tests" / folder / "conftest.py").open("a") as conftest:
            conftest.write(
                "from tests.tools.mutants import live, pytest_itemcollected, pytest_runtest_logreport\n"
            )
    for module, names in group.targets.items():
        file = work / _source(module)
        file.write_text(_prepared(file.read_text(), set(names.split())))
    options = SETTINGS | {
        "only_mutate": [_source(module) for module in group.targets],
        "pytest_add_cli_args_test_selection": group.tests,
    }
    settings = "".join(f"{name} = {json.dumps(value)}\n" for name, value in options.items())
    (work / "pyproject.toml").write_text(
        f"{(ROOT / 'pyproject.toml').read_text()}\n[tool.mutmut]\n{settings}"
    )
    (work / "mutants").mkdir()
    # Through a link, the inventory `local` would be outside the checkout, and messages would name its path.
    shutil.copytree(ROOT / "deploy", work / "mutants/deploy", ignore=ignore)
    for name in (".cluster", ".venv", "ansible", "requirements", "tasks"):
        (work / "mutants" / name).symlink_to(ROOT / name)


def _report(work: Path, group: Group) -> None:
    """Print the change of each mutant that no test has failed for, and the totals."""
    totals = Counter[str]()
    for module in group.targets:
        file = work / "mutants" / _source(module)
        found = {
            node.name: node
            for node in ast.walk(ast.parse(file.read_text()))
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        }
        for key, code in json.loads(file.with_suffix(".py.meta").read_text())["exit_code_by_key"].items():
            outcome = {0: "survived", 1: "killed", 33: "not covered", None: "not run"}.get(
                code, f"exit {code}"
            )
            totals[outcome] += 1
            if code not in {1, None}:
                name = key.rpartition(".")[2]
                old, new = (
                    ast.unparse(found[variant]).replace(variant, "").splitlines()
                    for variant in (f"{name.rpartition('_')[0]}_orig", name)
                )
                changes = (
                    f"{line[0]} {line[1:].strip()}" for line in difflib.ndiff(old, new) if line[0] in "+-"
                )
                print(f"{outcome}: {file.stem}.{name}", *changes, sep="\n    ")
    print(", ".join(f"{number} {outcome}" for outcome, number in totals.most_common()))


def main(arguments: list[str]) -> None:
    patterns = [argument for argument in arguments if argument not in GROUPS]
    KILLS.unlink(missing_ok=True)
    # Each group gets new clusters, because its tests leave queues and connections that disturb the others'.
    for name in [name for name in GROUPS if name in arguments] or GROUPS:
        _run(GROUPS[name], patterns)


def _run(group: Group, patterns: list[str]) -> None:
    with tempfile.TemporaryDirectory(prefix="clusterkit-mutants-") as folder, contextlib.ExitStack() as stack:
        work, tools = Path(folder), ROOT / ".cluster" / f".{MUTMUT}"
        if not tools.exists():
            pins = f"pytest=={pytest.__version__}", MUTMUT
            subprocess.run(
                [BIN / "pip", "install", "--quiet", "--no-compile", "--target", tools, *pins], check=True
            )
        _copy(work, group)
        stack.enter_context(sharedbroker.for_this_run())
        for _ in range(PROCESSES):
            stack.enter_context(livecluster.running(work))
        environment = os.environ | {"PYTHONPATH": str(tools), _CLUSTERS: folder}
        command = [sys.executable, str(tools / "bin/mutmut"), "run", f"--max-children={PROCESSES}", *patterns]
        subprocess.run(command, cwd=work, env=environment, check=True)
        _report(work, group)


if __name__ == "__main__":
    main(sys.argv[1:])
