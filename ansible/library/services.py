#!/usr/bin/python
"""Ansible module: install, start, restart and remove a group of services, under systemd or supervisord."""

from __future__ import annotations

import subprocess

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_files import DIRECTORIES, FILES, FileSetError
from ansible.module_utils.clusterkit_service_options import SERVICES
from ansible.module_utils.clusterkit_service_plan import Run
from ansible.module_utils.clusterkit_services import ServiceFailedError, ServiceManagerError, backend_of

DOCUMENTATION = r"""
---
module: services
short_description: Run a set of services
description:
  - Writes the services' files and definitions, and ensures that exactly this set is running. Only new,
    changed and removed services are touched.
  - Fails with a service's log unless it stays up for its O(services[].start_seconds). With O(wait=false) the
    services are only started.
  - With systemd, creates the users and sandboxes the units. A service can write only its own directories,
    cannot gain privileges, and sees no devices or home directories. A run without changes calls C(systemctl)
    once.
  - With supervisor, starts the cluster's supervisord if needed. Everything belongs to the user who runs the
    module, and root is not required.
extends_documentation_fragment:
  - clusterkit.services
attributes:
  check_mode:
    support: full
    description: Reports which services would be started, restarted and removed.
author:
  - clusterkit
"""

EXAMPLES = r"""
- name: Run the result store
  services:
    backend: systemd
    home: /opt/clusterkit
    set: valkey
    user: clusterkit-results
    directories:
      - path: /opt/clusterkit/valkey
    services:
      - name: valkey
        command: /usr/bin/valkey-server /opt/clusterkit/valkey/valkey.conf
        stop_timeout: 30
        fingerprint: 5e884898da28047151d0e56f8dc62927
"""

RETURN = r"""
changed_paths:
  description: Directories and files that were created or written, or whose mode or owner changed.
  type: list
  elements: str
  returned: always
summary:
  description: The effect on each affected service, by its name without a slot. One of C(add), C(start),
    C(restart), C(replace) and C(remove). Includes the steps in RV(pending) and RV(leaving).
  type: dict
  returned: always
new:
  description: Whether the host had no service of this set.
  type: bool
  returned: always
started:
  description: Names of the services that were not running, or are new, and were started.
  type: list
  elements: str
  returned: always
restarted:
  description: Names of the services that were restarted because they changed.
  type: list
  elements: str
  returned: always
removed:
  description: Names of the services that were stopped and removed.
  type: list
  elements: str
  returned: always
pending:
  description: Names of the services that have changed but still run with their old definition.
  type: list
  elements: str
  returned: always
joining:
  description: New slots that run next to the slot they will replace, as C(name) and C(replaces). Each must
    be promoted or discarded. With O(keep_serving), C(replaces) is empty for a new service.
  type: list
  elements: dict
  returned: always
leaving:
  description: Names of the services that are no longer listed, and that O(keep_serving) left running.
  type: list
  elements: str
  returned: always
pids:
  description: The main process of each service in RV(joining), by its name.
  type: dict
  returned: always
log_starts:
  description: The log position of each service in RV(joining) before it was started, by its name.
  type: dict
  returned: always
retired:
  description: Names of the services that were signalled to stop, without waiting for them to exit.
  type: list
  elements: str
  returned: always
"""


def main() -> None:
    """Run the module."""
    options = {**SERVICES, "directories": DIRECTORIES, "files": FILES}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    try:
        result = Run(backend_of(module), module.params).apply(check_mode=module.check_mode)
    except ServiceFailedError as error:
        module.fail_json(msg=str(error), service=error.service)
    except (ServiceManagerError, FileSetError, ValueError, OSError, subprocess.SubprocessError) as error:
        module.fail_json(msg=f"cannot apply the service set {module.params['set']}: {error}")
    module.exit_json(**result)


if __name__ == "__main__":
    main()
