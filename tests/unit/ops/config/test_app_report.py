"""The compatibility report: its rules about limits and usage, what it accepts, and what it shows."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.cli import options
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import app_report
from clusterkit.ops.operations.deploy import check
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.release.checks import review, rules
from clusterkit.runtime.release.checks.report import Report
from tests.support.checks.app_findings import fix, subjects
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


def limited(**tasks: tuple[float | None, float | None]) -> Any:
    """Return the manifest of ``tasks``, each with its soft and hard time limit."""
    own = {name: {"soft_time_limit": soft, "time_limit": hard} for name, (soft, hard) in tasks.items()}
    return {"tasks": dict.fromkeys(tasks), "options": own}


@pytest.mark.parametrize(
    ("node", "soft", "hard", "expected"),
    [
        ("", None, None, set()),
        ("", 60, None, set()),
        ("", 2, 4, set()),
        ("", 4, 2, {"soft-limit-above-hard"}),
        ("", 4, 4, {"soft-limit-unreached"}),
        ("", 7_200, None, set()),
        (", time_limit: 3600", 7_200, None, {"soft-limit-unreached"}),
        (", soft_time_limit: 4", None, 2, {"soft-limit-unreached"}),
        ("", None, 7_200, {"time-limit-above-node"}),
        (", time_limit: 7200", 7_000, 7_200, set()),
    ],
)
def test_compares_a_tasks_limits_with_each_other_and_with_its_nodes(
    inventory: Inventory, node: str, soft: int | None, hard: int | None, expected: set[str]
) -> None:
    inventory.nodes(f"name: a, queues: [default]{node}", "name: other, queues: [cpu, io], time_limit: 1")
    found = rules.findings(inventory.load(), limited(work=(soft, hard)))
    assert {finding.id for finding in found if "limit" in finding.id} == expected


@pytest.mark.parametrize(
    ("pool", "ignored"),
    [
        ("prefork", []),
        ("gevent", ["soft_time_limit is 2"]),
        *(
            (pool, ["time_limit is 4", "soft_time_limit is 2"])
            for pool in ("eventlet", "threads", "solo", "asyncio")
        ),
    ],
)
def test_reports_the_time_limits_that_a_tasks_pool_ignores(
    inventory: Inventory, pool: str, ignored: list[str]
) -> None:
    inventory.nodes(f"name: a, queues: [default], pool: {pool}", "name: other, queues: [cpu, io]")
    manifest = limited(work=(2, 4), unlimited=(None, None), routed=(2, 4), coroutine=(2, 4))
    manifest["tasks"]["routed"] = "cpu"
    manifest["async"] = {"coroutine": None}
    assert subjects("pool-ignores-time-limits", inventory.load(), manifest) == [
        f"work on node a ({pool}): {limit}" for limit in ignored
    ]


@pytest.mark.parametrize("copied", [60, None], ids=["Celery 5.7", "Celery 5.6"])
def test_reports_an_ignored_limit_of_the_app_once_for_each_node(
    inventory: Inventory, copied: int | None
) -> None:
    inventory.nodes("name: a, pool: gevent")
    manifest = limited(x=(copied, None), y=(copied, None)) | {"settings": {"task_soft_time_limit": 60}}
    assert subjects("pool-ignores-time-limits", inventory.load(), manifest) == [
        "node a (gevent): task_soft_time_limit is 60"
    ]


def test_reports_the_soft_limit_of_an_asyncio_node_only_if_it_runs_plain_functions(
    inventory: Inventory,
) -> None:
    inventory.nodes("name: a, pool: asyncio, soft_time_limit: 9")
    manifest = limited(work=(None, None))
    assert subjects("pool-ignores-time-limits", inventory.load(), manifest) == [
        "node a (asyncio): soft_time_limit is 9"
    ]
    assert not subjects("pool-ignores-time-limits", inventory.load(), manifest | {"async": {"work": None}})


def test_names_the_limit_that_covers_the_longest_task(inventory: Inventory) -> None:
    advice = fix("time-limit-above-node", inventory.load(), limited(a=(None, 9_000.5), b=(None, 7_200)))
    assert advice.endswith("`{name: io, time_limit: 9001}`")


def test_compares_the_memory_limit_with_the_largest_import(inventory: Inventory) -> None:
    inventory.nodes("name: a, max_memory_per_child: 64M")
    small: Any = {"tasks": {}, "memory": 63 * 1024}
    assert not app_report.of(inventory.load(), {"h1": small}).errors
    (error,) = app_report.of(inventory.load(), {"h1": small, "h2": small | {"memory": 70 * 1024}}).errors
    assert error.subjects == ("node a: the limit is 64M, but the app takes 71M",)
    assert "141M" in error.fix


def test_judges_the_schedules_calls(inventory: Inventory) -> None:
    built_in = ("celery.backend_cleanup", "celery.chain", "celery.chord", "celery.group")
    calls: Any = {name: [name, 0, []] for name in ("plain", "wrapped", "gone", *built_in)}
    parameters = {"plain": "(to)", "wrapped": "(to)"}
    signatures: Any = {"parameters": parameters, "wrapped": ["wrapped"], "schedule": calls}
    found = rules.findings(inventory.load(), {"tasks": dict.fromkeys(parameters), "signatures": signatures})
    assert {finding.id: finding.subjects for finding in found if "entry" in finding.subjects[0]} == {
        "unfit-schedule-arguments": ("schedule entry 'plain': plain(to) requires to",),
        "doubtful-schedule-arguments": ("schedule entry 'wrapped': wrapped(to) requires to",),
        "unknown-scheduled-task": ("schedule entry 'gone': gone",),
        "scheduled-workflow": (
            "schedule entry 'celery.chain': a chain",
            "schedule entry 'celery.group': a group",
        ),
    }


@pytest.mark.parametrize(
    ("broker", "calls", "expected"),
    [
        ("redis", ["a.py:1: r.llen()"], ["redis-broker-access"]),
        ("", ["a.py:1: r.llen()"], ["redis-broker-access"]),
        ("sentinel", [], []),
        ("amqp", ["a.py:1: r.llen()"], []),
    ],
)
def test_reports_a_redis_broker(
    inventory: Inventory, broker: str, calls: list[str], expected: list[str]
) -> None:
    found = rules.findings(inventory.load(), {"broker": broker, "source": {"calls": {"redis": calls}}})
    assert [finding.id for finding in found if finding.id.startswith("redis-broker")] == expected


@pytest.mark.parametrize(("producers", "expected"), [("[]", []), ("[{name: web}]", ["CELERY_LOADER: a:B"])])
def test_names_a_loader_that_producers_lose(
    inventory: Inventory, producers: str, expected: list[str]
) -> None:
    inventory.write(f"celery_app: shop\nproducers: {producers}\nenvironment: {{CELERY_LOADER: 'a:B'}}")
    assert subjects("replaced-loader", inventory.load(), {}) == expected


def test_names_the_variables_that_only_a_dotenv_file_sets(inventory: Inventory, tmp_path: Path) -> None:
    source = tmp_path / "shop"
    (source / "venvs" / ".env").mkdir(parents=True)
    inventory.write(
        f"celery_app: shop\napp_source: {source}\nenvironment: {{A: a}}\nsecrets: {{B: {{variable: B}}}}"
    )
    assert not app_report.dotenv_only(inventory.load())
    (source / ".env").write_text('A=1\nB=2\n# C=3\nexport VAT = 20\nKEY="first\nsecret=part"\nEMPTY=\nPATH=.')
    cluster = inventory.load()
    report = app_report.of(cluster, {"": {"tasks": {"a": ""}}}, Record.load(cluster))
    assert [(error.id, error.subjects) for error in report.errors] == [("dotenv-only", ("KEY, VAT",))]


def test_asks_for_the_permissions_and_queues_that_the_code_uses(inventory: Inventory) -> None:
    calls = {"inspect": ["a.py:1: control.ping()"], "revoke": ["a.py:2: task.revoke()"]}
    manifest: Any = {"source": {"calls": calls, "queues": {"celery": "a.py:3", "mail": "a.py:4"}}}
    inventory.write("celery_app: shop\nproducers: [{name: site, revoke: true}]")
    assert subjects("producer-permission", inventory.load(), manifest) == [
        "a.py:1: control.ping() needs `inspect`"
    ]
    assert "{name: site, inspect: true}" in fix("producer-permission", inventory.load(), manifest)
    assert subjects("unknown-queue-in-call", inventory.load(), manifest) == ["a.py:4: queue mail"]
    nodes = f"worker_nodes: [{fix('unknown-queue-in-call', inventory.load(), manifest).split('`')[3]}]"
    inventory.write(f"celery_app: shop\nproducers: [{{name: site, revoke: true, inspect: true}}]\n{nodes}")
    assert not rules.findings(inventory.load(), manifest)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("earlyack", "unknown finding 'earlyack'. Did you mean 'early-ack'?"),
        ("missing-queue", "'missing-queue' cannot be accepted"),
    ],
)
def test_refuses_an_id_that_is_unknown_or_unacceptable(inventory: Inventory, name: str, message: str) -> None:
    inventory.write(f"celery_app: shop\naccepted_findings:\n  - early-ack\n  - {name}\n")
    (problem,) = inventory.problems
    assert problem.startswith(f"group_vars/all.yml:4: accepted_findings[1]: {message}")


def test_an_accepted_finding_is_counted_and_shown_only_for_new_subjects(inventory: Inventory) -> None:
    with pytest.raises(ReleaseError, match="first: soft_time_limit") as refused:
        app_report.refuse_errors(Report.of(inventory.load(), limited(first=(4, 2))))
    assert "add soft-limit-above-hard to the inventory's `accepted_findings`" in refused.value.next_step
    inventory.settings(
        accepted_findings="accepted_findings: [soft-limit-above-hard, pool-ignores-time-limits]"
    )
    before = Report.of(inventory.load(), limited(first=(4, 2)))
    app_report.refuse_errors(before)
    assert before.summary().endswith("2 accepted")
    assert ("first" in before.text(), "first" in before.text(everything=True)) == (False, True)
    after = Report.of(inventory.load(), limited(first=(4, 2), second=(4, 2)), known=before.marks())
    assert ("first" in after.text(), "second" in after.text()) == (False, True)


def test_code_that_has_only_moved_is_not_new(inventory: Inventory) -> None:
    before = Report.of(inventory.load(), {"source": {"calls": {"redis": ["a.py:1: r.llen()"]}}})
    moved: Any = {"source": {"calls": {"redis": ["a.py:7: r.llen()"]}}}
    assert Report.of(inventory.load(), moved, known=before.marks()).new == []


def test_advises_no_django_command_to_another_app(inventory: Inventory) -> None:
    manifest: Any = {"start_failures": {"worker-io": "exited\nOperationalError: no such table: orders"}}
    assert "python" not in fix("start-failure", inventory.load(), manifest)


def test_every_rule_takes_an_old_manifest_and_an_external_nodes_view() -> None:
    file = ClusterFile("unit", "scheduler", "amqp://b//", "redis://r/0", ("default",), "default", "shop")
    assert not Report.of(review.exported(file, {}, {}), {"tasks": {}}).errors


def test_every_rule_is_explained_and_names_only_guides_that_exist() -> None:
    for rule in rules.every():
        assert rule.explanation, rule.id
        assert [
            page for page in re.findall(r"docs/[\w/-]+\.md", rule.fix) if not (ROOT / page).exists()
        ] == []


@pytest.mark.parametrize(
    ("limits", "flags", "code"),
    [((4, 4), [], 0), ((4, 4), ["--strict"], 8), ((None, None), ["--strict"], 0), ((4, 2), [], 8)],
)
def test_the_exit_code_follows_the_severity(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, limits: Any, flags: list[str], code: int
) -> None:
    manifest = limited(**dict.fromkeys("abcdefgh", limits))
    monkeypatch.setattr(options, "ROOT", inventory.root)
    monkeypatch.setattr(options, "loaded", [])
    monkeypatch.setattr(
        check, "check", lambda model, _, **__: check.Checked("test", "r", 8, (), Report.of(model, manifest))
    )
    text, as_json = (
        CliRunner().invoke(app, ["check", "-c", "test", *flags, *more]) for more in ([], ["--json"])
    )
    assert (text.exit_code, as_json.exit_code) == (code, code)
    omitted = 7 if limits == (4, 4) else 3  # a long warning shows one task, and an error five
    assert (f"and {omitted} more cases" in text.stdout) is (limits != (None, None))
    assert "docs/reference/differences.md" in text.stdout
    assert all(finding["id"] in text.stdout for finding in json.loads(as_json.stdout)["findings"])


@pytest.mark.parametrize(("multiplier", "expected"), [(60, ["node default"]), (4, []), (1, [])])
def test_warns_that_a_large_prefetch_defeats_priorities(
    inventory: Inventory, multiplier: int, expected: list[str]
) -> None:
    cluster = inventory.load()
    node = cluster.worker_nodes[0].model_copy(
        update={"name": "default", "pool": "prefork", "prefetch_multiplier": multiplier}
    )
    cluster = cluster.model_copy(update={"worker_nodes": (node,)})
    assert not subjects("priorities-and-prefetch", cluster, {})
    assert subjects("priorities-and-prefetch", cluster, {"urgent": ["mail"]}) == expected
    from_redis = cluster.model_copy(update={"priority_order": "redis"})
    assert subjects("priorities-and-prefetch", from_redis, {}) == expected


def test_says_what_a_shortened_finding_omits(inventory: Inventory) -> None:
    degraded = {"celery": "5.4.0", "suspended": [f"guarantee {number}" for number in range(14)]}
    report = Report.of(inventory.load(), limited() | {"degraded": degraded})
    assert "and 14 more lines, each a guarantee that does not hold" in report.brief()
    assert "more lines, each a guarantee that does not hold" in report.text()
