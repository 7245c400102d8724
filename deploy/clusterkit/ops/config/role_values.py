"""Evaluate an Ansible role's container definition locally, without running a playbook.

A role's ``vars/container.yml`` defines ``<role>_container``: the services and files that the role needs in a
container. That definition is rendered with the variables of a normal deployment, so hosts and containers
share one definition of each service (``docs/decisions/0001-inventory-model.md``).
"""

from __future__ import annotations

import functools
import os
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import DeployError

if TYPE_CHECKING:
    from pathlib import Path

    from ansible.parsing.dataloader import DataLoader

#: Variable files, lowest precedence first. The deployment's variables rank just above the defaults.
_DEFAULTS: Final = "roles/{role}/defaults/main.yml"
_VARIABLES: Final = (
    "roles/{role}/vars/main.yml",
    "playbooks/group_vars/all/{role}.yml",
    "roles/{role}/vars/container.yml",
)


class RoleValues:
    """Renders each Ansible role's ``vars/container.yml`` with ``variables``, for the project at ``root``."""

    def __init__(self, root: Path, variables: dict[str, Any]) -> None:
        self._ansible = resources.KIT / "ansible"
        self._variables = variables
        self._loader = _loader(root)
        self._files: dict[str, dict[str, Any]] = {}

    def container(self, role: str, host: str, **options: Any) -> dict[str, list[dict[str, Any]]]:
        """Return the services to run and the files to create in a container for the Ansible ``role``.

        The result has the keys `services` and `files`. It is rendered from the role's ``vars/container.yml``
        for the inventory host ``host``. ``options`` override the role's variables.

        Raises:
            DeployError: A variable is undefined or a template is invalid.
        """
        from ansible.errors import AnsibleError  # noqa: PLC0415 - the import takes 0.3 s
        from ansible.template import Templar, trust_as_template  # noqa: PLC0415

        folder = str(self._ansible / "roles" / role)
        variables = self._read(_DEFAULTS.format(role=role)) | self._variables
        for file in _VARIABLES:
            variables |= self._read(file.format(role=role))
        variables |= {
            **options,
            "inventory_hostname": host,
            "role_path": folder,
            "ansible_search_path": [folder],
        }
        try:
            found = Templar(loader=self._loader, variables=variables).template(
                trust_as_template(f"{{{{ {role}_container }}}}")
            )
        except AnsibleError as error:
            raise DeployError(
                f"cannot render the container definition of the Ansible role {role}: {error}",
                next_step=f"check {folder}/vars/container.yml and the variables that it uses",
            ) from error
        return {key: list(found[key]) for key in ("services", "files")}

    def _read(self, name: str) -> dict[str, Any]:
        if name not in self._files:
            file = self._ansible / name
            self._files[name] = (
                self._loader.load_from_file(str(file), trusted_as_template=True) if file.exists() else {}
            )
        return self._files[name]


@functools.cache
def _loader(root: Path) -> DataLoader:
    os.environ.update(resources.ansible_environment(root))  # read when Ansible is imported

    from ansible.parsing.dataloader import DataLoader  # noqa: PLC0415 - the import takes 0.3 s
    from ansible.plugins.loader import init_plugin_loader  # noqa: PLC0415

    init_plugin_loader([])
    return DataLoader()
