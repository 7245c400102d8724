"""Tests that supervisord's own parser reads the generated configuration as intended."""

from __future__ import annotations

import stat
from pathlib import Path
from typing import Any

import pytest
from ansible.module_utils.clusterkit_programs import (
    Layout,
    check_private,
    main_configuration,
    program,
    quote,
    set_text,
)
from ansible.module_utils.clusterkit_service_options import SERVICE
from ansible.module_utils.clusterkit_services import ServiceManagerError
from supervisor.options import ServerOptions

VALUES = [
    "plain",
    "",
    "100% sure, 50%(program_name)s",
    "a,b=c",
    'has "double" ones inside',
    "it's single",
    '{"json": [1, 2]}',
    "/a/path:/another;no-blank-before#either",
    "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
    "ünï",
]


def options_of(tmp_path: Path, **more: Any) -> dict[str, str]:
    described = {name: option.get("default") for name, option in SERVICE.items()}
    own = {"name": "a", "command": "/bin/true", "working_directory": str(tmp_path), "mark": "active"}
    options: dict[str, str] = program({**described, **own, **more}, str(tmp_path))
    return options


def read_back(tmp_path: Path, **more: Any) -> Any:
    """Return a program's configuration, as supervisord reads the files."""
    layout = Layout(tmp_path)
    layout.sets.mkdir(parents=True, exist_ok=True)
    layout.configuration.write_text(main_configuration(layout, str(tmp_path)), encoding="utf-8")
    layout.set_file("all").write_text(set_text({"a": options_of(tmp_path, **more)}), encoding="utf-8")
    options = ServerOptions()
    options.realize(["-c", str(layout.configuration)])
    (group,) = options.process_group_configs
    return group.process_configs[0]


@pytest.mark.parametrize("value", VALUES)
def test_environment_value_round_trips(tmp_path: Path, value: str) -> None:
    given = {"FIRST": "1", "VALUE": value}
    assert read_back(tmp_path, environment=given).environment == given | {"CLUSTERKIT_FINGERPRINT": ""}


@pytest.mark.parametrize(
    "value", ["two\nlines", "cut ; here", "cut # here", "50%(here)s", '"quoted"', "both ' and \""]
)
def test_rejects_value_that_supervisord_cannot_represent(tmp_path: Path, value: str) -> None:
    with pytest.raises(ValueError, match=r"a: the value of VALUE .* put it into a file"):
        options_of(tmp_path, environment={"VALUE": value})
    with pytest.raises(ValueError, match=r"contains|starts"):
        quote(value)


def test_rejects_invalid_variable_name(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="'NOT-ONE' is not the name"):
        options_of(tmp_path, environment={"NOT-ONE": "1"})


def test_signals_main_process_then_kills_group(tmp_path: Path) -> None:
    configuration = read_back(tmp_path, stop_timeout=61, stop_signal="QUIT")
    assert configuration.stopasgroup is False
    assert configuration.killasgroup is True
    assert configuration.stopwaitsecs == 61
    assert configuration.stopsignal.name == "SIGQUIT"


def test_percent_sign_in_command_round_trips(tmp_path: Path) -> None:
    assert read_back(tmp_path, command="/bin/echo 100%").command == "/bin/echo 100%"


def test_socket_is_in_the_home_if_the_path_is_short_enough() -> None:
    assert Layout(Path("/srv/demo")).socket == Path("/srv/demo/supervisor/supervisor.sock")


def test_long_home_gets_a_short_unique_socket_path() -> None:
    first, other = Path("/" + "x" * 100), Path("/" + "y" * 100)
    assert len(str(Layout(first).socket) + ".4194304") < 108
    assert Layout(first).socket == Layout(first).socket != Layout(other).socket


def test_creates_private_socket_directory(tmp_path: Path) -> None:
    check_private(tmp_path / "new")
    assert stat.S_IMODE((tmp_path / "new").stat().st_mode) == 0o700
    check_private(tmp_path / "new")


@pytest.mark.parametrize("kind", ["open to others", "a link", "a file"])
def test_rejects_socket_directory_of_another_user(tmp_path: Path, kind: str) -> None:
    place = tmp_path / "place"
    if kind == "a file":
        place.write_text("")
    elif kind == "a link":
        (tmp_path / "target").mkdir(mode=0o700)
        place.symlink_to(tmp_path / "target")
    else:
        place.mkdir()
        place.chmod(0o777)
    with pytest.raises(ServiceManagerError, match="only this user can open; remove it"):
        check_private(place)
