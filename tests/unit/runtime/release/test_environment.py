"""A program gets the app's environment variables byte for byte."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit.runtime.release.environment import VARIABLE, file_value, packed
from tests.support.harness import eventually
from tests.support.inputs.special_characters import values

BECOME = [sys.executable, "-I", "-m", "clusterkit.runtime.release.environment"]


def environment_of(*command: str, given: dict[str, str], typed: str = "") -> dict[str, str]:
    """Return what `env` sees when it is started by ``command``."""
    done = subprocess.run(
        [*command, "/usr/bin/env", "-0"], env=given, input=typed.encode(), capture_output=True, check=True
    )
    lines = done.stdout.decode().split("\0")[:-1]
    return dict(line.split("=", 1) for line in lines)


@pytest.mark.parametrize("locale", ["C.UTF-8", "POSIX"])
def test_variables_arrive_unchanged(locale: str) -> None:
    found = environment_of(
        *BECOME, given={VARIABLE: packed(values()), "LC_ALL": locale, "VALUE_1": "of the manager"}
    )
    assert found == {"LC_ALL": locale, **values()}


def test_the_packed_value_has_no_special_characters() -> None:
    assert packed(values()).strip("=").replace("+", "").replace("/", "").isalnum()


def test_reads_the_variables_from_standard_input() -> None:
    assert (
        environment_of(*BECOME, given={}, typed=packed({"TOKEN": "x y"})).items() >= {"TOKEN": "x y"}.items()
    )


def test_a_secret_file_is_private_and_exists_until_the_program_is_killed() -> None:
    content = bytes(range(256))
    command = [*BECOME, "/bin/sh", "-c", 'echo "$KEY"; exec cat']
    given = {VARIABLE: packed({"KEY": file_value(content)})}
    with subprocess.Popen(command, env=given, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout
        path = Path(program.stdout.readline().decode().strip())
        assert path.read_bytes() == content
        assert [checked.stat().st_mode & 0o777 for checked in (path, path.parent)] == [0o400, 0o700]
        program.kill()
    eventually(lambda: not path.parent.exists(), what="the folder is deleted")
