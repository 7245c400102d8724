"""The masker's shortcuts give the same event fields as its general path, on generated calls."""

import random

from celery.utils.saferepr import saferepr

from clusterkit.runtime.masking import masker

VALUES = (
    7,
    None,
    "plain",
    "x" * 2_000,
    "https://app:s3cret-value@host",
    {"password": "s3cret-value"},
    [1, "..."],
)


def test_the_shortcuts_change_no_field(monkeypatch):
    seeded, hidden = random.Random(1), 0  # noqa: S311 - seeded
    for number in range(300):
        args = seeded.choices(VALUES, k=seeded.randrange(3))
        kwargs = {name: seeded.choice(VALUES) for name in seeded.sample(["to", "token"], seeded.randrange(3))}
        reprs = {"argsrepr": saferepr(tuple(args), 1_024), "kwargsrepr": saferepr(kwargs, 1_024)}
        headers, body = {"task": "shop.pay", **reprs}, [args, kwargs, {}]
        monkeypatch.setattr(masker, "sensitive_parameters", lambda *_: masker._NONE_SENSITIVE)
        own = headers | {"id": f"fast-{number}"}
        fast = masker.described(own, "io", body, masker.secrets(own, body))
        # The shortcut tests for that very object.
        monkeypatch.setattr(masker, "sensitive_parameters", lambda *_: masker.Sensitive())
        assert fast == masker.described(headers | {"id": f"plain-{number}"}, "io", body)
        hidden += "***" in fast["args"] + fast["kwargs"]
    assert 0 < hidden < 300
