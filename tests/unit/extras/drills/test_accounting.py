"""A drill's accounting classifies every task and detects losses."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import pytest
from pydantic import TypeAdapter

from clusterkit.extras.drills import accounting, executions, publish_log, scheduler_checks
from clusterkit.extras.drills.accounting import Account, Window
from clusterkit.extras.drills.publish_log import PublishLog, Sent, task_id
from clusterkit.runtime.core.builtin.drill import ON_PURPOSE

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.extras.drills.executions import Execution

DRILL = "child-killed-1"
#: An instantaneous fault at second 100.
FAULT_WINDOW = Window(100.0, 100.0)


def confirmed(number: int, at: float = 50.0) -> Sent:
    return Sent(number, "cpu", at, at + 0.01)


def run(number: int, start: float = 50.1, end: float | None = 50.2, run_id: str = "") -> list[dict[str, Any]]:
    record = {
        "task": task_id(DRILL, number),
        "number": number,
        "run": run_id or f"run of {number}",
        "node": "cpu@h1",
        "pid": 1,
        "release": "r",
        "redelivered": False,
    }
    records = [{**record, "what": "start", "at": start}]
    return records if end is None else [*records, {**record, "what": "end", "at": end}]


def make_account(
    sent: list[Sent],
    records: list[dict[str, Any]],
    dead: tuple[int, ...] = (),
    without_result: tuple[int, ...] = (),
    window: Window = FAULT_WINDOW,
) -> Account:
    found: list[Execution] = executions.collect(records)
    numbers = {publish.number for publish in sent}
    return accounting.make(
        DRILL,
        {publish.number: publish for publish in sent},
        found,
        dead_letters={task_id(DRILL, number) for number in dead},
        results={
            task_id(DRILL, number): {"status": "SUCCESS", "result": number}
            for number in numbers - set(without_result)
        },
        window=window,
    )


def test_a_task_that_ran_once_is_counted_only_as_such() -> None:
    account = make_account([confirmed(1)], run(1))
    assert (account.sent, account.confirmed, account.once) == (1, 1, 1)
    assert not any(
        (account.lost, account.dead, account.started_again, account.completed_again, account.results_missing)
    )
    assert account.passed


@pytest.mark.parametrize(
    ("status", "result", "wrong"),
    [
        ("SUCCESS", 1, 0),
        ("SUCCESS", 0, 1),
        ("FAILURE", {"exc_message": [ON_PURPOSE]}, 0),
        ("FAILURE", {"exc_message": ["MISCONF"]}, 1),
        ("RETRY", None, 1),
    ],
)
def test_counts_results_that_the_task_did_not_produce(status: str, result: Any, wrong: int) -> None:
    stored = {task_id(DRILL, 1): {"status": status, "result": result}}
    account = accounting.make(
        DRILL,
        {1: confirmed(1)},
        executions.collect(run(1)),
        dead_letters=[],
        results=stored,
        window=FAULT_WINDOW,
    )
    assert (account.results_wrong, account.passed) == (wrong, not wrong)


def test_a_confirmed_task_that_never_ran_is_lost() -> None:
    account = make_account([confirmed(1), confirmed(2)], run(1))
    assert account.lost == (2,)
    assert not account.passed


def test_a_task_that_started_and_never_finished_is_lost() -> None:
    assert make_account([confirmed(1)], run(1, end=None)).lost == (1,)


def test_dead_lettered_task_is_not_lost() -> None:
    account = make_account([confirmed(1)], run(1, end=None), dead=(1,))
    assert account.dead == (1,)
    assert not account.lost


def test_distinguishes_started_twice_from_completed_twice() -> None:
    records = [
        *run(1, end=None, run_id="a"),
        *run(1, run_id="b"),
        *run(2, run_id="c"),
        *run(2, run_id="d"),
    ]
    account = make_account([confirmed(1), confirmed(2)], records)
    assert (account.started_again, account.completed_again, account.once) == (2, 1, 0)


def test_a_duplicate_record_counts_once() -> None:
    records = run(1)
    account = make_account([confirmed(1)], [*records, records[1]])
    assert (account.once, account.completed_again) == (1, 0)


def test_an_end_record_without_a_start_record_counts() -> None:
    assert make_account([confirmed(1)], run(1)[1:]).once == 1


def test_counts_failed_publishes_whose_task_ran_anyway() -> None:
    refused = [Sent(number, "cpu", 50.0, 65.0, "PublishTimeoutError", "no") for number in (1, 2)]
    account = make_account(refused, run(2))
    assert (account.refused, account.errors, account.refused_but_ran) == (2, {"PublishTimeoutError": 2}, 1)
    assert not account.lost


def test_publish_interrupted_by_a_kill_is_unknown_not_lost() -> None:
    account = make_account([Sent(1, "cpu", 50.0), Sent(2, "cpu", 50.0)], run(2))
    assert (account.unknown, account.unknown_but_ran) == (2, 1)
    assert not account.lost


def test_missing_result_is_not_a_lost_task() -> None:
    account = make_account([confirmed(1), confirmed(2)], [*run(1), *run(2)], without_result=(2,))
    assert account.results_missing == 1
    assert not account.lost


def test_counts_dead_letters_without_a_result() -> None:
    assert (
        make_account([confirmed(1), confirmed(2)], [], dead=(1, 2), without_result=(2,)).results_missing == 1
    )


def test_a_revoked_task_is_not_lost_and_must_not_run() -> None:
    revoked = replace(confirmed(1), revoked=True)
    account = make_account([revoked], [])
    assert (account.revoked, account.revoked_but_ran, account.lost) == (1, 0, ())
    assert account.passed
    account = make_account([revoked], run(1, end=None))
    assert account.revoked_but_ran == 1
    assert not account.passed


def test_task_with_a_result_but_no_execution_is_lost() -> None:
    assert make_account([confirmed(1)], []).lost == (1,)


def test_leftover_messages_fail_the_drill() -> None:
    account = accounting.make(DRILL, {}, [], dead_letters=[], results={}, window=FAULT_WINDOW, waiting=1)
    assert not account.passed


def test_ignores_tasks_outside_the_drill() -> None:
    assert make_account([confirmed(1)], [*run(1), *run(-1)]).once == 1


def test_groups_delays_into_before_during_and_after_the_fault() -> None:
    window = Window(100.0, 110.0)
    sent = [confirmed(1, 50.0), confirmed(2, 105.0), confirmed(3, 120.0)]
    records = [*run(1, 50.5, 51), *run(2, 107.0, 107.1), *run(3, 120.1, 120.2)]
    delays = make_account(sent, records, window=window).delays
    assert [delays[part].longest for part in ("before", "during", "after")] == [0.5, 2.0, 0.1]


def test_recovery_includes_the_last_late_task() -> None:
    sent = [confirmed(1, 50.0), confirmed(2, 99.0), confirmed(3, 101.0)]
    records = [*run(1), *run(2, 99.1, 107.0), *run(3, 101.1, 101.2)]
    assert make_account(sent, records).recovery == 7.0


def test_recovery_includes_the_last_publish_error() -> None:
    sent = [confirmed(1, 50.0), Sent(2, "cpu", 99.0, 114.0, "OperationalError", "gone")]
    assert make_account(sent, run(1)).recovery == 14.0


def test_long_running_task_does_not_count_as_late() -> None:
    sent = [confirmed(1, 50.0), confirmed(2, 104.0), confirmed(3, 105.0)]
    records = [*run(1), *run(2, 104.01, 105.02), *run(3, 107.0, 108.0)]
    found = executions.collect(records)
    numbered = {publish.number: publish for publish in sent}
    account = accounting.make(
        DRILL,
        numbered,
        found,
        dead_letters=[],
        results={},
        window=FAULT_WINDOW,
        work=lambda number: number > 1,
    )
    assert account.recovery == 8.0
    del numbered[3]
    account = accounting.make(
        DRILL, numbered, found, dead_letters=[], results={}, window=FAULT_WINDOW, work=float
    )
    assert account.recovery == 0


def test_a_dead_lettered_task_of_the_load_fails_the_drill() -> None:
    assert not make_account([confirmed(1)], [], dead=(1,)).passed
    assert make_account([confirmed(publish_log.SPECIAL)], [], dead=(publish_log.SPECIAL,)).passed


def test_recovery_is_zero_without_late_tasks() -> None:
    assert make_account([confirmed(1)], run(1)).recovery == 0


def test_account_round_trips_through_json() -> None:
    account = make_account([confirmed(1), confirmed(2)], run(1))
    assert TypeAdapter(Account).validate_json(json.dumps(asdict(account))) == account


@pytest.mark.parametrize(("share", "value"), [(0.5, 2), (0.95, 4), (0, 1)])
def test_percentiles_are_not_interpolated(share: float, value: float) -> None:
    assert accounting.percentile([1, 2, 3, 4], share) == value


def test_the_publish_log_records_each_outcome(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    with PublishLog(path) as records:
        for number in range(3):
            records.intent(number, "cpu")
        records.confirmed(0)
        records.refused(1, ValueError("no"))
        records.revoked(0)
    found = publish_log.read(path)
    assert [publish.confirmed for publish in found.values()] == [True, False, False]
    assert (found[1].error, found[1].message) == ("ValueError", "no")
    assert found[2].answered is None
    assert [publish.revoked for publish in found.values()] == [True, False, False]


def test_ignores_incomplete_line_in_the_publish_log(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    with PublishLog(path) as records:
        records.intent(1, "cpu")
    with path.open("a") as file:
        file.write('["confirmed", 1')
    assert publish_log.read(path)[1].answered is None


def test_counts_one_scheduled_task_per_second() -> None:
    records = [record for second in range(10) for record in run(-1, second, second + 0.1, f"r{second}")]
    for record in records:
        record["task"] = record["run"]
    assert scheduler_checks.count(executions.collect(records)) == scheduler_checks.ScheduleCheck(10, 1.0, 0)


def test_detects_schedule_gap_and_duplicate_scheduler() -> None:
    starts = [
        0.0,
        1.0,
        2.0,
        9.0,
        9.1,
        10.0,
        10.1,
        11.0,
        11.1,
        12.0,
        12.1,
        13.0,
        13.1,
        14.0,
        14.1,
        15.0,
        15.1,
        15.2,
    ]
    records = [record for index, start in enumerate(starts) for record in run(-1, start, None, f"r{index}")]
    for record in records:
        record["task"] = record["run"]
    found = scheduler_checks.count(executions.collect(records))
    assert (found.longest_gap, found.twice) == (7.0, 1)


def test_counts_the_gap_of_a_schedule_that_never_resumes() -> None:
    found = scheduler_checks.count(executions.collect(run(-1, 4, 4.1, "r")), until=54)
    assert (found.longest_gap, found.passed) == (50, False)
