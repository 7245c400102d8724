"""Copies of the samples that `tests/tools/samples.py` has written with earlier commits."""

from __future__ import annotations

import shutil

import pytest

from tests.support.harness import ROOT

SAMPLES = ROOT / "tests/support/inputs/samples"


@pytest.fixture
def sample(tmp_path):
    """Return a function that copies a sample, by default to a temporary folder, and returns the copy."""

    def copy(name, folder=None):
        return shutil.copytree(
            SAMPLES / name, folder or tmp_path / name, copy_function=shutil.copyfile, dirs_exist_ok=True
        )

    return copy
