"""A wait that cannot succeed ends early."""

from __future__ import annotations

import subprocess

import psutil
import pytest

from tests.support import harness
from tests.support.harness import eventually


def test_a_wait_ends_when_the_process_that_it_needs_has_exited() -> None:
    with (
        subprocess.Popen(["true"]) as process,
        pytest.raises(pytest.fail.Exception, match=r"'true'.* exited"),
    ):
        eventually(lambda: False, what="never", needs=[process])


def test_a_process_may_exit_after_it_has_fulfilled_the_condition() -> None:
    with subprocess.Popen(["true"]) as process:
        assert eventually(lambda: process.poll() == 0, what="it has succeeded", needs=[process])


def test_every_wait_ends_when_an_essential_server_has_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["sleep", "600"]) as server:
        monkeypatch.setitem(harness.ESSENTIAL, "the server", psutil.Process(server.pid))
        server.kill()  # it remains a zombie
        with pytest.raises(pytest.fail.Exception, match="the server exited before this happened: never"):
            eventually(lambda: False, what="never")
