"""Error output of the build tools."""

from __future__ import annotations

import pytest

from clusterkit.ops.build import tools
from clusterkit.ops.common.errors import ReleaseError


def test_a_failing_tool_shows_its_last_lines() -> None:
    with pytest.raises(ReleaseError, match="trying failed:\n  out\n  err"):
        tools.run(["sh", "-c", "echo out; echo err >&2; exit 1"], "trying")
