#!/usr/bin/python
"""Ansible module: install, start, restart and remove a group of services, under systemd or supervisord.

Writes the services' files and definitions, and ensures that exactly this set is running. Only new, changed
and removed services are touched, and those that were started with an edited file (`clusterkit_checksums`).
Fails with a service's log unless it stays up for its `start_seconds`.
`clusterkit_service_options.SERVICES` describes the options. The action plugin adds `socket` and `queues`.

With systemd, it creates the users and sandboxes the units: a service can write only its own directories,
cannot gain privileges, and sees no home directories and only its `devices`. With supervisor, it starts
supervisord if needed, and everything belongs to the user who runs the module.

Returns:
    changed_paths: The directories and files that were changed.
    started, restarted, removed, retired: Service names. Retired services were only signalled to stop.
    pending: The services that have changed but still run with their old definition or an edited file.
    leaving: The unlisted services that `keep_serving` left running.
    joining: New slots (`name`, `replaces`), each of which must be promoted or discarded.
    pids, log_starts: For each service that the caller must check, its main process and its log position.
    summary: Service without slot -> add, start, restart, replace or remove, including postponed steps.
    new: Whether the host had no service of this set.
"""

from __future__ import annotations

import subprocess
from contextlib import closing
from urllib.parse import urlsplit

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_backends import backend_of
from ansible.module_utils.clusterkit_files import DIRECTORIES, FILES, FileSetError
from ansible.module_utils.clusterkit_service_options import SERVICES
from ansible.module_utils.clusterkit_service_plan import Run
from ansible.module_utils.clusterkit_services import ServiceFailedError, ServiceManagerError, wait_until

DOCUMENTATION = """
module: services
short_description: Run a set of services under systemd or supervisord
description:
  - Writes the services' files and definitions. Starts, restarts or removes only those that differ.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Seconds for a started service to respond, and for one request.
_RESPONSE_TIMEOUT, _REQUEST_TIMEOUT = 120, 30


def _problem(url: str) -> str:
    """Return why `url` does not respond with HTTP 200, or "" if it does."""
    import http.client  # noqa: PLC0415 - imports ssl and email, which most calls do not need

    address = urlsplit(url)
    try:
        with closing(http.client.HTTPConnection(address.netloc, timeout=_REQUEST_TIMEOUT)) as connection:
            connection.request("GET", address.path)
            status = connection.getresponse().status
    except (OSError, http.client.HTTPException) as error:
        return f"{url} does not respond: {error}"
    return "" if status == http.HTTPStatus.OK else f"{url} responds with HTTP {status}"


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
    urls = [] if module.check_mode else module.params["urls"]
    if not wait_until(lambda: not any(map(_problem, urls)), _RESPONSE_TIMEOUT):
        module.fail_json(msg=f"after {_RESPONSE_TIMEOUT} s, " + "; ".join(filter(None, map(_problem, urls))))
    module.exit_json(**result)


if __name__ == "__main__":
    main()
