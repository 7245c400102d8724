"""The kit's edits of Flower's templates."""

from __future__ import annotations

import shutil
from importlib import resources
from pathlib import Path

import pytest

from clusterkit.runtime.monitor.flower import edited_templates


def test_warns_only_of_the_edit_whose_template_has_changed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    templates = tmp_path / "templates"
    shutil.copytree(str(resources.files("flower") / "templates"), templates)
    page = templates / "navbar.html"
    page.write_text(page.read_text().replace(">Broker<", ">Queues<"))
    assert "Overview" in edited_templates(templates)["navbar.html"]
    (warning,) = caplog.messages
    assert "navbar.html: it has no" in warning
    assert ">Broker<" in warning
