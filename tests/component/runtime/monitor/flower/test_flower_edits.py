"""The kit's edits of Flower's templates. Installing them changes the process, so a child does it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from importlib import resources
from pathlib import Path

INSTALL = """
import sys
import flower.urls
from clusterkit.runtime.monitor.flower import install

flower.urls.settings["template_path"] = sys.argv[1]
install()
"""


def test_warns_only_of_the_edit_whose_template_has_changed(tmp_path: Path) -> None:
    templates = tmp_path / "templates"
    shutil.copytree(str(resources.files("flower") / "templates"), templates)
    page = templates / "worker.html"
    page.write_text(page.read_text().replace(">Processed tasks<", ">Done<"))
    done = subprocess.run(
        [sys.executable, "-c", INSTALL, templates], capture_output=True, text=True, check=True
    )
    (warning,) = (line for line in done.stderr.splitlines() if "skipped an edit" in line)
    assert "worker.html: it has no '>Processed tasks<'" in warning
