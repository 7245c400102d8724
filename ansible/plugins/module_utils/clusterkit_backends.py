"""Choose the service manager's back end for an Ansible module."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ansible.module_utils.basic import AnsibleModule
    from ansible.module_utils.clusterkit_services import Backend


def backend_of(module: AnsibleModule) -> Backend:
    """Return the systemd or supervisord back end, according to the module's `backend` option."""
    # Import lazily: the host compiles every imported module on each call.
    if module.params["backend"] == "systemd":
        from ansible.module_utils.clusterkit_systemd import Systemd  # noqa: PLC0415

        backend: Backend = Systemd(module)
    else:
        from ansible.module_utils.clusterkit_supervisor import Supervisor  # noqa: PLC0415

        backend = Supervisor(module)
    return backend
