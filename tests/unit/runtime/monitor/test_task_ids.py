"""Shortened task ids."""

from __future__ import annotations

import pytest

from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.task_ids import expand, shorten

ONE, OTHER = "1adc7e9e-5b0c-4a3e-9d57-0c1f6b2a8e44", "1adc7e9e-ffff-4a3e-9d57-0c1f6b2a8e44"
OF_A_SUBMISSION = (f"451f6312-91f4-4a3e-9d57-{index:012x}" for index in (0, 1, 99_999))
KNOWN = ONE, OTHER, *OF_A_SUBMISSION, "import-2026-12-31-a", "123456789"


@pytest.mark.parametrize("task_id", KNOWN)
def test_expands_what_a_list_prints(task_id: str) -> None:
    assert expand(shorten(task_id), KNOWN) == task_id


@pytest.mark.parametrize("text", ["import-2026-12-31", "12345678", "1adc", "ffffffff"])
def test_never_takes_an_apps_own_id_for_the_start_of_another(text: str) -> None:
    assert expand(text, KNOWN) == text


def test_refuses_an_ambiguous_id() -> None:
    with pytest.raises(BadInputError, match="2 task IDs start with 1adc7e9e"):
        expand("1adc7e9e", KNOWN)
