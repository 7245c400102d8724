"""Which of an app's dependency files are requirements files."""

from __future__ import annotations

from clusterkit.ops.build import requirements


def test_reads_the_hashes_of_a_requirements_file_that_is_named_like_a_lock_file(tmp_path):
    digest = f"sha256:{'a' * 64}"
    (tmp_path / "requirements.lock").write_text(f"paint==1 --hash={digest}\n")
    for name in requirements.LOCKS:
        (tmp_path / name).write_text("version = 1\n")
    lines = requirements.read(*tmp_path.iterdir())
    assert [(line.text, line.hashes) for line in lines] == [("paint==1", [digest])]
