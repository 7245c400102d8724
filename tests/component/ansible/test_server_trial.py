"""The inventory's settings on real, temporary servers."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.harness import eventually
from tests.support.servers import testservers

Call = Callable[..., dict[str, Any]]
DEPLOYED = "appendonly yes\n\n# Own.\nhz 20\n"


@pytest.fixture
def trial(call: Call, tmp_path: Path) -> Iterator[Call]:
    """Return a function that runs the module. No trial may change a file, or leave anything behind."""
    programs = testservers.programs()
    paths = {"valkey": programs.valkey, "rabbitmq": str(programs.rabbitmq / "rabbitmq-server")}
    file = tmp_path / "server" / "settings.conf"
    file.parent.mkdir()
    file.write_text(DEPLOYED)

    def run(server: str, *lines: str, plugins: tuple[str, ...] = ()) -> dict[str, Any]:
        return call(
            "server_trial",
            server=server,
            programs=["/nowhere", paths[server]],
            erlang=str(Path(shutil.which("epmd", path=programs.path) or "").parent),
            file=str(file),
            heading="# Own.",
            lines=list(lines),
            plugins=["rabbitmq_management", *plugins],
        )

    def has_ended() -> bool:
        return not any(f"{tmp_path}/.trial-" in str(process.info) for process in psutil.process_iter(["cwd"]))

    yield run
    assert file.read_text() == DEPLOYED
    assert list(tmp_path.glob(".trial-*")) == []
    eventually(has_ended, what="the temporary server has ended")


def test_reports_the_differences_that_valkey_accepts(trial: Call) -> None:
    result = trial("valkey", "hz 30", "loglevel warning")
    assert (result["added"], result["removed"]) == (["hz 30", "loglevel warning"], ["hz 20"])
    result = trial("valkey", "hz 20")
    assert (result["added"], result["removed"]) == ([], [])


@pytest.mark.parametrize(
    ("server", "line", "reason"),
    [
        ("valkey", "io-thread 2", "io-thread 2"),
        ("valkey", "hz often", "hz often"),
        ("rabbitmq", "chanel_max = 100", "chanel_max"),
        pytest.param("rabbitmq", "channel_max = many", "channel_max", marks=pytest.mark.long),
        pytest.param("rabbitmq", "disk_free_limit.absolute = 900000GB", "disk alarm", marks=pytest.mark.long),
        pytest.param(
            "rabbitmq", "vm_memory_high_watermark.absolute = 1MB", "memory alarm", marks=pytest.mark.long
        ),
    ],
)
def test_fails_with_the_reason_of_a_server_that_rejects_a_setting(
    trial: Call, server: str, line: str, reason: str
) -> None:
    result = trial(server, line)
    assert result["msg"].startswith(f"{server} keeps its old settings")
    assert reason in result["msg"]


def test_names_only_the_plugin_that_rabbitmq_lacks(trial: Call) -> None:
    result = trial("rabbitmq", "channel_max = 100", plugins=("rabbitmq_shove",))
    assert "it has no plugin rabbitmq_shove\n" in result["msg"]
