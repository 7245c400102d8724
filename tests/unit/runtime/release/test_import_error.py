"""An app that fails to load shows its error once."""

from __future__ import annotations

import contextlib

import pytest
from celery.utils.dispatch import Signal

from clusterkit.runtime.release import import_error


@pytest.mark.parametrize("is_raised", [False, True])
def test_a_receivers_error_is_logged_only_if_the_import_succeeds(
    caplog: pytest.LogCaptureFixture, *, is_raised: bool
) -> None:
    def fail(**_: object) -> None:
        raise LookupError("no setting")

    signal = Signal(name="importing")
    signal.connect(fail)
    with contextlib.suppress(LookupError), import_error.without_repeats():
        ((_, error),) = signal.send(sender=None)
        if is_raised:
            raise error
    assert ("no setting" in caplog.text) is not is_raised
