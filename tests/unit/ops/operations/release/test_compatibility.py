"""A change that can break a call is not taken as safe while the waiting calls cannot be seen."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.operations.release.compatibility import Interface, check

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

OLD, NEW = (
    Interface(["shop.pay"], {"parameters": {"shop.pay": parameters}, "wrapped": [], "schedule": {}})
    for parameters in ("(order)", "(order, currency)")
)


def test_refuses_a_breaking_release_while_the_broker_is_unreachable(stopped_cluster: Cluster) -> None:
    with pytest.raises(
        ReleaseError, match=r"may be waiting:\n  cannot tell: the broker .* is not responding"
    ):
        check(stopped_cluster, [OLD], NEW, accept=False)


def test_a_rollback_warns_that_it_could_not_look_for_calls(stopped_cluster: Cluster) -> None:
    (warning,) = check(stopped_cluster, [NEW], OLD, accept=False, is_back=True)
    assert "some may be waiting:\n  cannot tell: " in warning
