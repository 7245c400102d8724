"""Error output of the build tools."""

from __future__ import annotations

import sys

import pytest

from clusterkit.ops.build import tools
from clusterkit.ops.common.errors import ReleaseError
from tests.support.servers.ports import free_ports


def test_a_failing_tool_shows_its_last_lines() -> None:
    with pytest.raises(ReleaseError, match="trying failed:\n  out\n  err"):
        tools.run(["sh", "-c", "echo out; echo err >&2; exit 1"], "trying")


@pytest.mark.parametrize(
    "command",
    [
        "uv pip install --dry-run colours --index-url",
        "pip --isolated download --retries=1 colours -i",
        "git ls-remote",
    ],
)
def test_reports_a_network_error_as_such(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_HTTP_RETRIES", "0")
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    with pytest.raises(ReleaseError, match="trying failed with a network error") as failed:
        tools.run([*command.split(), f"http://127.0.0.1:{free_ports(1)[0]}/"], "trying")
    assert not isinstance(failed.value, tools.ToolError), "callers must not take it for a conflict"


def test_shows_a_compiler_error_that_is_far_from_the_end() -> None:
    with pytest.raises(ReleaseError, match=r"(?s)lz4\.h: No such file.*100"):
        tools.run(["sh", "-c", "echo a.c:1:10: fatal error: lz4.h: No such file; seq 100; exit 1"], "trying")
