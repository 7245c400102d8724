"""Files as users save them, and input past a limit. Each test lowers the limit, so its input is harmless."""

import pytest

from clusterkit.ops.inventory import env_files, yaml_source
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.script import read_arguments
from clusterkit.runtime.util import json_arguments


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(yaml_source, "MAX_VALUES", 20)
    monkeypatch.setattr(yaml_source, "MAX_DEPTH", 4)
    monkeypatch.setattr(env_files, "MAX_LENGTH", 40)
    monkeypatch.setattr(json_arguments, "MAX_DEPTH", 3)


def saved(tmp_path, text):
    (tmp_path / "file").write_bytes(text.encode())
    return tmp_path / "file"


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("a: &a [1, 2, 3]\nb: &b [*a, *a]\nc: [*b, *b]\n", 3, "has more than 20 values"),
        ("a: &a {k: 1, l: 2, m: 3}\nb: {<<: *a}\nc: {<<: *a}\n", 3, "has more than 20 values"),
        ("a: 1\nb: [[[[1]]]]\n", 2, "is nested more than 4 levels deep"),
        ("a: &a [[1]]\nb: &b [*a]\nc: [*b]\n", 3, "is nested more than 4 levels deep"),
    ],
)
def test_yaml_past_a_limit_is_refused_with_its_line(tmp_path, text, line, message):
    document = yaml_source.read(saved(tmp_path, text))
    (problem,) = document.problems
    assert (document.data, problem.position.line) == (None, line)
    assert problem.message.startswith(message)


def test_yaml_within_the_limits_keeps_its_aliases(tmp_path):
    document = yaml_source.read(saved(tmp_path, "a: &a [[&n 1]]\nb: [*a, *n]\n"))
    assert (document.data, document.problems) == ({"a": [[1]], "b": [[[1]], 1]}, ())


@pytest.mark.parametrize("last", ["C=$B$B$B", "C=$B"], ids=["one value", "all values"])
def test_an_env_file_that_is_too_long_names_the_variable(tmp_path, last):
    with pytest.raises(ValueError, match=r"file:3: C is too long"):
        env_files.read(saved(tmp_path, f"A=0123456789\nB=$A$A\n{last}\n"), {})


def test_references_stop_growing_at_the_limit():
    expanded = env_files.expand("$A$A$A", {"A": "x" * 20})
    assert (expanded.count("x"), env_files.UNKNOWN in expanded) == (40, True)


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("A: b\n", {"A": "b"}),
        ("\ufeffA:b\r\nexport B : 'c: d'\r\n", {"A": "b", "B": "c: d"}),
        ("URL: http://h/?a=b\nB=c:d", {"URL": "http://h/?a=b", "B": "c:d"}),
        ('A="one\ntwo: 2"\nB: 3\n', {"A": "one\ntwo: 2", "B": "3"}),
        ("# A: it's\nB: 'one\ntwo: 2'\n", {"B": "one\ntwo: 2"}),
    ],
)
def test_an_env_file_may_use_colons_as_in_compose(tmp_path, text, values):
    assert env_files.read(saved(tmp_path, text), {}) == values


def test_arguments_may_have_a_byte_order_mark_and_reach_the_limit():
    assert read_arguments('\ufeff["é", {"a": [1]}]') == (["é", {"a": [1]}], {})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[{"a": [[]]}]', "nested too deeply"),
        ('["é"]'.encode("cp1252").decode(errors="surrogateescape"), "not UTF-8"),
    ],
    ids=["deep", "cp1252"],
)
def test_arguments_that_a_worker_could_not_read_are_refused(text, message):
    with pytest.raises(BadInputError, match=message):
        read_arguments(text)
