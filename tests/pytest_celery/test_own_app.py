"""The fixtures for containers, in a project outside the checkout."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.commands import userproject


@pytest.mark.long
def test_example_of_the_guide_passes(tmp_path: Path) -> None:
    assert "1 passed" in userproject.run(userproject.create(tmp_path), "containers")
