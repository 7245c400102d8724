"""A path for text that is only in memory."""

import tempfile
from pathlib import Path

from clusterkit.runtime.core.config.memory_file import MemoryFile


def test_needs_neither_memfd_create_nor_a_temporary_folder(monkeypatch, tmp_path):
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert Path(MemoryFile(tmp_path.name, "a key")).read_text() == "a key"
