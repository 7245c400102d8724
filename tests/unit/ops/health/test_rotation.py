"""Clients that could not be listed may still use an old password."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.health import rotation
from clusterkit.ops.operations.access import rotate
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue import Facts, diagnose

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


def test_a_rotation_is_not_finished_while_the_broker_is_unreachable(stopped_cluster: Cluster) -> None:
    roles = list(rotation.owners(stopped_cluster))
    secrets.renew(stopped_cluster, roles)
    with pytest.raises(ClusterUnreachableError):
        rotate._check_finish(stopped_cluster, roles, force=False)
    remarks = diagnose(Facts(rotation.observe(stopped_cluster, session.monitor(stopped_cluster))))
    assert remarks[-1].what.startswith("the outdated clients are unknown")
