"""Error classes and their exit codes."""

from __future__ import annotations

import re

import clusterkit.runtime.errors as runtime
from clusterkit.ops.cli.main import EXIT_CODES
from clusterkit.ops.common import errors as ops
from clusterkit.runtime.errors import ClusterkitError
from tests.tools import reference


def kinds() -> list[type[ClusterkitError]]:
    return [
        kind
        for module in (runtime, ops)
        for kind in vars(module).values()
        if isinstance(kind, type)
        and issubclass(kind, ClusterkitError)
        and kind.__module__ == module.__name__
        and "exit_code" in vars(kind)  # otherwise it inherits its parent's code
        and not kind.__name__.startswith("_")
    ]


def test_exit_codes_are_unique() -> None:
    codes = [kind.exit_code for kind in kinds()]
    assert len(set(codes)) == len(codes)
    assert 0 not in codes


def test_ops_exit_codes_are_stable() -> None:
    assert {
        ops.InventoryError: 3,
        ops.PreflightError: 4,
        ops.DeployError: 5,
        ops.ClusterUnhealthyError: 7,
        ops.ReleaseError: 8,
        ops.ComparisonError: 15,
        ops.ChangesPendingError: 17,
    } == {kind: kind.exit_code for kind in kinds() if kind.__module__ == ops.__name__}


def test_help_and_reference_list_all_exit_codes() -> None:
    codes = sorted(kind.exit_code for kind in kinds() if kind is not ClusterkitError)
    assert [int(code) for code in re.findall(r"[:;]\s+(\d+) ", EXIT_CODES)] == [0, *codes]
    assert list(reference.errors()) == codes


def test_lists_problems_below_summary() -> None:
    error = ops.PreflightError(
        "two ports are taken:", ["24672 (amqp)", "24555 (flower)"], next_step="set port_base"
    )
    assert str(error) == "two ports are taken:\n  24672 (amqp)\n  24555 (flower)"
    assert error.summary == "two ports are taken:"
    assert error.problems == ("24672 (amqp)", "24555 (flower)")
    assert error.next_step == "set port_base"
    assert str(ops.PreflightError("no sudo")) == "no sudo"
