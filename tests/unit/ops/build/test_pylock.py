"""A `pylock.toml` becomes pinned requirements with hashes."""

import pytest

from clusterkit.ops.build import dependencies, pylock, wheels
from clusterkit.ops.common.errors import ReleaseError

TARGET = wheels.Target("3.13", "x86_64")
LOCK = """
lock-version = "1.0"
created-by = "test"
default-groups = ["default"]
packages = [
  {name = "frame", version = "1", index = "https://example.org/simple", marker = "'default' in dependency_groups", wheels = [
    {path = "frame-1-py3-none-any.whl", hashes = {sha256 = "aa", md5 = "bb"}}], sdist = {path = "frame-1.tar.gz", hashes = {sha256 = "cc"}}},
  {name = "easel", marker = "sys_platform == 'win32'", directory = {path = "easel"}},
  {name = "paint", marker = "'art' in extras", archive = {url = "https://example.org/p.zip", hashes = {sha256 = "dd"}}},
  {name = "ruler", marker = "'dev' in dependency_groups", vcs = {type = "git", url = "https://example.org/r", commit-id = "ee"}},
  {name = "shop", directory = {path = "."}},
]
"""  # noqa: E501


def test_selects_by_platform_extra_and_group(tmp_path):
    (path := tmp_path / "pylock.toml").write_text(LOCK)
    main = ["--extra-index-url https://example.org/simple", "frame==1 --hash=sha256:aa --hash=sha256:cc"]
    assert pylock.export(path, TARGET, [], []).strip().splitlines() == main
    assert pylock.export(path, TARGET, ["art"], ["dev"]).strip().splitlines() == [
        *main,
        "paint @ https://example.org/p.zip --hash=sha256:dd",
        "ruler @ git+https://example.org/r@ee",
    ]


@pytest.mark.parametrize(
    ("text", "error"),
    [(f"environments = [\"os_name == 'nt'\"]{LOCK}", "not for Python 3.13"), ("a = 1", "is invalid")],
    ids=["platform", "invalid"],
)
def test_refuses_a_file_that_it_cannot_follow(tmp_path, text, error):
    (path := tmp_path / "pylock.toml").write_text(text)
    with pytest.raises(ReleaseError, match=error):
        pylock.export(path, TARGET, [], [])


def test_is_used_unless_a_tool_has_its_own_lock_file(tmp_path):
    def used():
        return [path.name for path in dependencies.files(tmp_path)]

    (tmp_path / "pylock.toml").write_text(LOCK)
    assert used() == ["pylock.toml"]
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\ndependencies = []')
    assert used() == ["pyproject.toml", "pylock.toml"]
    (tmp_path / "uv.lock").touch()
    assert used() == ["uv.lock"]


def test_the_highest_build_of_a_wheel_is_chosen():
    files = [
        wheels.IndexFile(f"https://example.org/a-1-{build}-py3-none-any.whl", "a" * 64) for build in (10, 2)
    ]
    assert wheels.best_file(files, TARGET) == files[0]
