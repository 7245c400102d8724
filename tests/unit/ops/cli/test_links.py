"""An installed command cites its guides by paths that open from any folder."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.text import Text

from clusterkit.ops.cli import console
from clusterkit.ops.common.progress import Progress
from clusterkit.runtime import errors
from clusterkit.runtime.errors import BadInputError, report
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

OTHERS = "docs/ours.md, [bold] shop/docs/support.md"
MESSAGE = f"see docs/support.md#versions (docs/howto/pools.md), not {OTHERS}"


def test_errors_warnings_and_notes_have_the_full_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (kit := tmp_path / "_kit").symlink_to(ROOT)
    monkeypatch.setattr(errors, "KIT", kit)
    report(BadInputError(MESSAGE, next_step=MESSAGE))
    console.print_warnings(MESSAGE)
    console.print_line(MESSAGE)
    console.print_line(Text(MESSAGE, style="bold"))
    Progress("check", [], console.stderr).notify(MESSAGE)
    linked = f"see {kit}/docs/support.md#versions ({kit}/docs/howto/pools.md), not {OTHERS}\n"
    assert "".join(capsys.readouterr()).count(linked) == 6


def test_a_checkout_keeps_the_relative_path() -> None:
    assert (errors.KIT, errors.linked(MESSAGE)) == (ROOT, MESSAGE)
