"""Read YAML files with the line number of every key, for error messages."""

import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple
lazy from collections.abc import Iterator
lazy from pathlib import Path

import yaml

#: Path from the root of a document to a value: mapping keys and list indexes.
type KeyPath = tuple[str | int, ...]

_STANDARD_TAGS = "tag:yaml.org,2002:"
_VAULT_HEADER = "$ANSIBLE_VAULT;"
_OCTAL = re.compile(r"[-+]?0[0-7_]+")
#: libyaml's parser, if PyYAML was built with it, is ten times faster.
_Loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
#: The most keys and values in a file, and the deepest nesting. An alias counts as what it stands for.
MAX_VALUES, MAX_DEPTH = 200_000, 100


class Position(NamedTuple):
    """A file and a 1-based line number. Line 0 refers to the whole file."""

    file: Path
    line: int = 0


@dataclass(frozen=True)
class Problem:
    """An error or warning, with its position in the file and its key path."""

    position: Position
    path: KeyPath
    message: str


@dataclass(frozen=True)
class Tagged:
    """Placeholder for a value with a custom tag, such as Ansible's ``!vault``, which is not parsed."""

    tag: str


@dataclass(frozen=True)
class Document:
    """A parsed YAML file.

    ``data`` holds plain Python values, and ``positions`` the line of every key and list item.
    An unreadable file has ``problems`` and no data.
    """

    file: Path
    data: Any = None
    positions: dict[KeyPath, Position] = field(default_factory=dict)
    problems: tuple[Problem, ...] = ()
    encrypted: bool = False
    tags: dict[KeyPath, str] = field(default_factory=dict)


def read(file: Path, *, as_text: bool = False) -> Document:
    """Parse ``file``. Errors are returned in ``Document.problems`` instead of being raised.

    An Ansible Vault file is not decrypted: its document has no data and ``encrypted`` is true.
    With ``as_text``, every scalar but null stays a string, whatever its tag, and a key may be repeated.
    """
    try:
        text = file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        return Document(file, problems=(Problem(Position(file), (), f"cannot be read: {reason}"),))
    if text.startswith(_VAULT_HEADER):
        return Document(file, encrypted=True)
    try:
        if problem := past_limit(file, text):
            return Document(file, problems=(problem,))
        node = yaml.compose(text, _Loader)
    except yaml.YAMLError as error:
        return Document(file, problems=(_syntax_problem(file, text, error),))
    builder = _Builder(file, as_text=as_text)
    builder.positions[()] = Position(file)
    data = None if node is None else builder.build(node, ())
    return Document(file, data, builder.positions, tuple(builder.problems), tags=builder.tags)


def past_limit(file: Path, text: str | bytes) -> Problem | None:
    """Return a problem if ``text`` exceeds `MAX_VALUES` or `MAX_DEPTH`. Raise `yaml.YAMLError` if invalid.

    This reads the parser's events, so it neither recurses nor expands an alias.
    """
    values = 0
    anchors: dict[str | None, tuple[int, int] | None] = {}  # -> values and depth, or None while it is open
    opened: list[tuple[str | None, int]] = []  # each collection's anchor, and the values before it
    deepest = [0]  # the levels below the document, and below each open collection
    for event in yaml.parse(text, _Loader):
        message, depth = "", 0
        if isinstance(event, yaml.CollectionStartEvent):
            opened.append((event.anchor, values))
            deepest.append(0)
            anchors[event.anchor] = None
            values += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before = opened.pop()
            depth = deepest.pop() + 1
            anchors[anchor] = (values - before, depth)
        elif isinstance(event, yaml.ScalarEvent):
            values += 1
        elif isinstance(event, yaml.AliasEvent):
            if size := anchors.get(event.anchor, (1, 0)):
                values, depth = values + size[0], size[1]
            else:
                message = "contains an alias of itself"
        deepest[-1] = max(deepest[-1], depth)
        if len(opened) + depth > MAX_DEPTH:
            message = f"is nested more than {MAX_DEPTH} levels deep"
        elif values > MAX_VALUES:
            message = f"has more than {MAX_VALUES:,} values, if each alias counts as what it stands for"
        if message:
            mark = event.start_mark
            return Problem(Position(file, mark.line + 1 if mark else 0), (), message)
    return None


def format_path(path: KeyPath) -> str:
    """Format a key path, such as ``worker_nodes[1].concurrency``."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text


def _syntax_problem(file: Path, text: str, error: yaml.YAMLError) -> Problem:
    mark = getattr(error, "problem_mark", None) or getattr(error, "context_mark", None)
    reason = getattr(error, "problem", None) or getattr(error, "reason", None) or str(error)
    context = getattr(error, "context", None)
    # libyaml's message does not name the character.
    line = "".join(text.split("\n")[mark.line : mark.line + 1]) if mark else ""
    hint = "; indent with spaces, not tabs" if line.lstrip(" -").startswith("\t") else ""
    message = f"not valid YAML: {reason}{f' ({context})' if context else ''}{hint}"
    return Problem(Position(file, mark.line + 1 if mark else 0), (), message)


def _other_base(written: str, value: float) -> str:
    """Return an error message if YAML 1.1 reads the number in an unexpected base, otherwise "".

    Ansible reads 12:30 in base 60 and 010 in base 8. Hexadecimal is allowed, since 0x10 is never a typo.
    """
    if ":" in written:
        base, right = "60", value
    elif _OCTAL.fullmatch(written):
        base, right = "8", int(written.replace("_", ""))
    else:
        return ""
    return f"YAML reads {written} as {value} (base {base}): write {right}, or '{written}' for a string"


class _Builder:
    def __init__(self, file: Path, *, as_text: bool) -> None:
        self.file = file
        self._as_text = as_text
        self.positions: dict[KeyPath, Position] = {}
        self.tags: dict[KeyPath, str] = {}
        self.problems: list[Problem] = []
        self._scalars = yaml.constructor.SafeConstructor()

    def build(self, node: yaml.Node, path: KeyPath) -> Any:
        self.positions.setdefault(path, self._position(node))
        self.tags[path] = node.tag
        if not self._as_text and not node.tag.startswith(_STANDARD_TAGS):
            return Tagged(node.tag)
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node, path)
        if isinstance(node, yaml.SequenceNode):
            return [self.build(item, (*path, index)) for index, item in enumerate(node.value)]
        return self._scalar(node, path)

    def _scalar(self, node: yaml.Node, path: KeyPath) -> Any:
        if self._as_text:
            return None if node.tag == f"{_STANDARD_TAGS}null" else node.value
        try:
            value = self._scalars.construct_object(node)
        except (yaml.YAMLError, ValueError) as error:  # such as the date 2025-02-30
            self._report(node, path, f"cannot be read as {node.tag.removeprefix(_STANDARD_TAGS)}: {error}")
            return None
        if type(value) in {int, float} and (problem := _other_base(node.value, value)):
            self._report(node, path, problem)
            return None
        return value

    def _mapping(self, node: yaml.MappingNode, path: KeyPath) -> dict[str, Any]:
        if not self._as_text:  # an anchor that overrides a merged key would count when it is used again
            self._find_duplicates(node, path)
        result: dict[str, Any] = {}
        try:
            self._scalars.flatten_mapping(node)  # resolves `<<: *anchor`; own keys come after merged ones
        except yaml.YAMLError as error:
            self._report(node, path, f"cannot be merged: {getattr(error, 'problem', error)}")
            return result
        for key, key_node, value_node in self._entries(node, path):
            self.positions[*path, key] = self._position(key_node)
            result[key] = self.build(value_node, (*path, key))
        return result

    def _entries(self, node: yaml.MappingNode, path: KeyPath) -> Iterator[tuple[str, yaml.Node, yaml.Node]]:
        for key_node, value_node in node.value:
            if isinstance(key_node, yaml.ScalarNode) and (
                self._as_text or key_node.tag == f"{_STANDARD_TAGS}str"
            ):
                yield key_node.value, key_node, value_node
            else:
                key = f"the key {key_node.value}" if isinstance(key_node, yaml.ScalarNode) else "a key"
                self._report(key_node, path, f"{key} is not a string: put it in quotes")

    def _find_duplicates(self, node: yaml.MappingNode, path: KeyPath) -> None:
        first: dict[str, int] = {}
        for key_node, _ in node.value:
            if not isinstance(key_node, yaml.ScalarNode):
                continue
            key, line = key_node.value, key_node.start_mark.line + 1
            if key in first:
                self._report(key_node, (*path, key), f"duplicate key, first defined on line {first[key]}")
            first.setdefault(key, line)

    def _report(self, node: yaml.Node, path: KeyPath, message: str) -> None:
        self.problems.append(Problem(self._position(node), path, message))

    def _position(self, node: yaml.Node) -> Position:
        return Position(self.file, node.start_mark.line + 1)


def describe_value(value: Any) -> str:
    """Describe a YAML value for an error message, such as ``the string '8'``."""
    match value:
        case None:
            description = "empty"
        case bool():
            description = "true" if value else "false"
        case int() | float():
            description = f"the number {value}"
        case str():
            description = f"the string {value!r}"
        case dict():
            description = "a mapping"
        case list() | tuple():
            description = "a list"
        case Tagged():
            description = f"a value tagged {value.tag} (tags are not supported here)"
        case _:
            description = f"a {type(value).__name__}"
    return description
