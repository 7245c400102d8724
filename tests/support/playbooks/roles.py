"""Applies the data of the kit's roles on this machine, without a playbook."""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import io
import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ansible.module_utils

from clusterkit.ops.config.roles.shapes import Service, ServiceSet

ANSIBLE = Path(__file__).parents[3] / "ansible"

# Import paths as in Ansible: modules at the top level, shared code under ansible.module_utils.
sys.path.insert(0, str(ANSIBLE / "library"))
ansible.module_utils.__path__.append(str(ANSIBLE / "plugins" / "module_utils"))

#: Result keys for Ansible's own use: the arguments, and the secrets to mask.
_ANSIBLES_OWN = ("invocation", "_ansible_new_secrets")


def call(name: str, *, check_mode: bool = False, **arguments: Any) -> dict[str, Any]:
    """Run one of the kit's Ansible modules in this process, and return its result."""
    from ansible.module_utils.testing import patch_module_args  # noqa: PLC0415 - after the path was extended

    module = importlib.import_module(name)
    output = io.StringIO()
    arguments["_ansible_check_mode"] = check_mode
    with patch_module_args(arguments), contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        module.main()
    result: dict[str, Any] = json.loads(output.getvalue())
    for key in _ANSIBLES_OWN:
        result.pop(key, None)
    result.setdefault("failed", False)
    return result


def apply(name: str, **arguments: Any) -> dict[str, Any]:
    """Like `call`, but the module must succeed."""
    result = call(name, **arguments)
    assert not result["failed"], result
    return result


def spawn(services: ServiceSet, service: Service) -> subprocess.Popen[bytes]:
    """Start ``service`` as a child process."""
    common = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CLUSTERKIT_HOME": services["home"]}
    with Path(services["log_directory"], f"{service['name']}.log").open("ab") as log:
        return subprocess.Popen(
            shlex.split(service["command"]),
            cwd=service["working_directory"],
            env=common | service.get("environment", {}),
            start_new_session=True,  # Linux divides the CPU time among sessions; pytest's is crowded
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create ``directory``, and keep other test processes out of it for the duration of the block."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "test.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
