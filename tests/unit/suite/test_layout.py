"""Each folder of the repository is small enough to read as a list."""

import subprocess
from collections import Counter
from pathlib import PurePosixPath

from tests.support.harness import ROOT

MAX_ENTRIES = 45
MAX_SUPPORT_ENTRIES = 20
#: The guides have an index.
EXEMPT = "docs/"


def test_no_folder_has_too_many_entries() -> None:
    names = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    files = [PurePosixPath(name) for name in names if not name.startswith(EXEMPT)]
    entries = {entry for file in files for entry in (file, *file.parents[:-1])}
    sizes = Counter(str(entry.parent) for entry in entries)
    assert 0 < sizes["tests/support"] <= MAX_SUPPORT_ENTRIES
    crowded = {folder: size for folder, size in sizes.items() if size > MAX_ENTRIES}
    assert crowded == {}, "group the files by subject"
