"""The table of RabbitMQ capabilities."""

from pathlib import Path

import pytest

from clusterkit.runtime.core.config import capabilities

ROOT = Path(__file__).parents[5]


@pytest.mark.parametrize(
    ("version", "khepri", "priorities"),
    [
        ("3.10.8", False, 0),
        ("3.13.7-1", False, 0),
        ("4.0.5-6+deb13u2", False, 2),
        ("4.2.9", False, 2),
        ("4.3.6", True, 32),
        ("5.0", True, 32),
    ],
)
def test_version_gets_the_newest_matching_row(version: str, khepri: bool, priorities: int) -> None:
    found = capabilities.of(version)
    assert (found.khepri, found.priorities) == (khepri, priorities)


def test_invalid_version_is_rejected() -> None:
    with pytest.raises(ValueError, match="'newest' is not a RabbitMQ version"):
        capabilities.of("newest")


def test_unsupported_policy_keys_are_removed() -> None:
    old = {"delivery-limit": 20, "consumer-timeout": 1}
    policy = {"name": "cpu", "definition": {**old, "delayed-retry-min": 1}}
    wanted = {"users": [], "policies": [policy]}
    assert capabilities.fitted(wanted, "4.3.1") == capabilities.fitted(wanted, "4.3.6") == wanted
    for version in ("3.13.7", "4.0.5", "4.2.5", "4.3.0"):
        assert capabilities.fitted(wanted, version)["policies"][0]["definition"] == old
    assert capabilities.fitted(wanted, "3.10.8")["policies"][0]["definition"] == {"delivery-limit": 20}


def test_ansible_modules_read_the_same_table() -> None:
    link = ROOT / "ansible" / "plugins" / "module_utils" / "clusterkit_capabilities.py"
    assert link.samefile(capabilities.__file__)
