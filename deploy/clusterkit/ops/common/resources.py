"""Locate files that ship with clusterkit, such as playbooks, in its git checkout or installed package."""

import dataclasses
import os
import threading
from pathlib import Path
from typing import Final

#: The directory of the `clusterkit` package.
PACKAGE: Final = Path(__file__).resolve().parents[2]
#: True if the kit was installed from a wheel, false if it runs from its checkout.
INSTALLED: Final = (PACKAGE / "_kit").is_dir()
#: The read-only directory with `ansible/`, `compose/`, `requirements/` and the runtime library's source.
#: Inventories and state belong to the project instead (`Cluster.root`), which in a checkout is the same.
KIT: Final = PACKAGE / "_kit" if INSTALLED else PACKAGE.parents[1]
#: The guides, which messages name by paths such as `docs/howto/migrate.md#move-to-another-cluster`.
DOCS: Final = KIT / "docs"
#: Held to delete an environment variable, and to copy `os.environ` in a thread, which would raise KeyError.
ENVIRONMENT_LOCK: Final = threading.Lock()


def prepare_for_ansible() -> None:
    """Make ansible-core importable on Python 3.15. Call this before the process imports Ansible.

    Ansible looks up `dataclasses._is_type`, which 3.15 removed, before it finds that its patch of that
    function is not needed.
    """
    vars(dataclasses).setdefault("_is_type", None)


def ansible_environment(root: Path) -> dict[str, str]:
    """Return the environment variables for running Ansible with clusterkit's `ansible.cfg`.

    Unless it is already set, `ANSIBLE_HOME` points to `.cluster/.ansible` in the project ``root``.
    """
    return {
        "ANSIBLE_CONFIG": str(KIT / "ansible" / "ansible.cfg"),
        "ANSIBLE_HOME": os.environ.get("ANSIBLE_HOME") or str(root / ".cluster" / ".ansible"),
    }
