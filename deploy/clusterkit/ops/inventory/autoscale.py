"""The `autoscale` settings, for adding and removing worker hosts."""

from __future__ import annotations

from pydantic import Field

from clusterkit.ops.inventory.hooks import Command
from clusterkit.ops.inventory.strict import Model


class Autoscale(Model):
    """Settings for `clusterkit host autoscale`. The commands run in the project on the control machine."""

    scale_out: Command
    """Shell command that provisions a machine for the host `$CLUSTERKIT_HOST`, waits until it accepts SSH
    logins, and prints its IPv4 address on a separate line."""

    scale_in: Command
    """Shell command that destroys the machine of `$CLUSTERKIT_HOST`. It must also exit with status 0 if the
    machine does not exist."""

    max_hosts: int = Field(ge=0)
    """Maximum number of autoscaled hosts, in addition to the hosts in `hosts.yml`."""

    target_wait: int = Field(default=300, ge=1)
    """Add hosts when tasks would wait longer than this many seconds. Set it above the time a new host needs
    to start working, or hosts arrive too late to help."""

    scale_in_after: int = Field(default=600, ge=0)
    """Remove a host after it has been unneeded for this many seconds."""

    time_limit: int = Field(default=900, ge=1)
    """Timeout for the `scale_out` and `scale_in` commands, in seconds."""
