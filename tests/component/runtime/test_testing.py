"""The pytest plugin, in a project outside the checkout."""

from __future__ import annotations

from pathlib import Path

from tests.support.commands import userproject


def test_examples_and_task_queue_tests_pass(tmp_path: Path) -> None:
    userproject.run(userproject.create(tmp_path), *userproject.WITHOUT_SERVERS)


def test_failure_is_reported_as_in_the_guide(tmp_path: Path) -> None:
    project = userproject.create(tmp_path)
    app = project / "shop.py"
    app.write_text(app.read_text().replace("delay(order", "delay(str(order)"))
    output = userproject.run(project, "test_sent.py", code=1)
    shown = userproject.GUIDE.read_text().split("```text\n")[1].split("```")[0]
    assert [line for line in shown.splitlines() if line not in output] == []
    assert "_queue.py" not in output


def test_invalid_setting_is_reported_and_leaves_no_cluster(tmp_path: Path) -> None:
    project = userproject.create(tmp_path)
    conftest = project / "conftest.py"
    conftest.write_text(conftest.read_text().replace("environment", "enviroment"))
    output = userproject.run(project, "test_cluster.py", code=1)
    assert "Did you mean 'environment'" in output
    assert "clusterkit_settings" in output
    assert list(project.glob(".cluster/**/pytest-*")) == []
