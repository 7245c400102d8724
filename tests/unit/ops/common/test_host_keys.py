"""Messages for refused SSH host keys; tests/cluster/test_lab.py provokes them on a real sshd."""

from __future__ import annotations

from clusterkit.ops.common import host_keys


def test_advice_has_the_port_of_a_host_that_is_not_on_port_22() -> None:
    output = "No ED25519 host key is known for [h1]:2222 and you have requested strict checking."
    assert "`ssh -p 2222 h1`" in host_keys.explain(output)


def test_other_connection_errors_are_not_explained_as_host_keys() -> None:
    assert not host_keys.explain("ssh: connect to host h2 port 22: Connection refused")
