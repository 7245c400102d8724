"""A release is described by the commit of the app's folder."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from clusterkit.ops.build import repository


def test_names_the_commit_only_of_a_tracked_folder(tmp_path: Path) -> None:
    git = ["git", "-C", str(tmp_path), "-c", "user.name=Ann", "-c", "user.email=ann@example.org"]
    assert repository.described(tmp_path) == repository.described(None) == ""
    (tmp_path / "app.py").touch()
    for words in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "Add the app"]):
        subprocess.run([*git, *words], check=True, capture_output=True)
    assert re.fullmatch("[0-9a-f]{7,} Add the app", repository.described(tmp_path))
    (tmp_path / "app.py").write_text("changed = True")
    assert repository.described(tmp_path).endswith(" Add the app (with uncommitted changes)")
    (tmp_path / "untracked").mkdir()
    assert repository.described(tmp_path / "untracked") == ""
