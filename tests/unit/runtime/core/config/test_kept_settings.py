"""The differential test (tests/integration/stock/test_differential.py) covers every kept Celery setting."""

from __future__ import annotations

from celery.app.defaults import DEFAULTS
from keptsettings import EFFECTS, NO_EFFECT, VARIANTS

from tests.tools.settingstable import UNCHANGED


def test_every_kept_setting_is_exercised_or_has_a_reason_why_not() -> None:
    assert sorted([*EFFECTS, *NO_EFFECT]) == sorted(UNCHANGED.split()), (
        "update tests/apps/modules/keptsettings.py"
    )


def test_every_exercised_setting_has_a_value_other_than_its_default() -> None:
    changed = {
        name for variant in VARIANTS.values() for name, value in variant.items() if value != DEFAULTS[name]
    }
    assert EFFECTS.keys() - changed == {"beat_schedule"}  # `differentialapp` computes it
