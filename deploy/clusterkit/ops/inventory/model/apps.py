"""The further apps that use a cluster's servers, each from an inventory of its own."""

from __future__ import annotations

from typing import Final

from pydantic import Field

from clusterkit.ops.inventory.model.fields import Name, Networks, StorageSize
from clusterkit.ops.inventory.model.ports import Port
from clusterkit.ops.inventory.strict import Model

#: The prefix of an app's user names, and of the names of its store's service set and directory.
APP: Final = "app-"


class GuestApp(Model):
    """An entry of `apps`: another app that gets a virtual host, a login and a result store of its own."""

    # The store's system user is `clusterkit-app-NAME`, and useradd allows 32 characters.
    name: Name = Field(max_length=17)
    """App name, of up to 17 characters. `clusterkit app export NAME` exports the app's URLs."""

    results_port: Port
    """TCP port of the app's result store, such as 6380."""

    result_memory: StorageSize | None = None
    """Size of the app's result store, like the cluster's `result_memory`."""

    results_host: str = ""
    """The host of the group `results` that runs the app's store, which has no replica. Required if the
    group has several hosts."""

    networks: Networks = ()
    """Networks of the app's hosts, producers and operators. The firewall allows them to reach the broker,
    its HTTP API and this app's store. Requires systemd."""

    @property
    def user(self) -> str:
        """The app's user name on the broker and on its result store."""
        return APP + self.name
