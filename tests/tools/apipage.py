"""Generate docs/reference/api.md from the signatures and docstrings of the public API."""

import ast
import importlib
import inspect
import re
import textwrap
from typing import Any, Final
lazy from collections.abc import Iterator

from clusterkit import runtime

_INTRODUCTION: Final = """\
# Python API

Your Celery app, and any program that submits tasks, imports `clusterkit.runtime`. The names on this page are
the public API. Everything else is internal and may change in any version of clusterkit, with or without a
leading underscore: for example, the packages `core`, `worker` and `monitor`."""
#: Heading -> its modules in `clusterkit.runtime`.
_SECTIONS: Final = {
    "Connect and wait for results": ["client"],
    "Send and wait with asyncio": ["aio"],
    "Submit many tasks": ["bulk"],
    "Run functions with an executor": ["executor", "joblib_backend"],
    "Write command-line scripts": ["script"],
    "Test an app with pytest": ["testing", "testing.containers"],
    "Exceptions": ["errors"],
}
#: A module exports these only so that pytest finds them.
_INTERNAL: Final = re.compile(r"_.*|default_.*|celery_\w+_cluster")
#: A section of a docstring in Google's style, and one of its items.
_SECTION: Final = re.compile(r"(?m)^(Args|Attributes|Raises|Returns|Yields):\n((?: {4}.*\n?)+)")
_ITEM: Final = re.compile(r"(?m)^([\w.*]+):")
_WIDTH: Final = 100


def document() -> str:
    """Return the Markdown text of the page."""
    parts = [_INTRODUCTION, "## Configure an app", *_described("configure", runtime.configure, runtime)]
    for heading, names in _SECTIONS.items():
        parts.append(f"## {heading}")
        for name in names:
            module = importlib.import_module(f"{runtime.__name__}.{name}")
            parts += [f"**Module `{module.__name__}`**", _markdown(module.__doc__)]
            for export in module.__all__:
                if not _INTERNAL.fullmatch(export):
                    parts += _described(export, getattr(module, export), module)
    return "\n\n".join(part for part in parts if part) + "\n"


def _described(name: str, value: Any, module: Any) -> Iterator[str]:
    """Yield the paragraphs for an exported name, with its shortest import."""
    home = runtime if name in runtime.__all__ else module
    yield f"### `{name}`"
    if isinstance(value, int):
        yield f"```python\nfrom {home.__name__} import {name}  # {value}\n```"
        return
    function = inspect.unwrap(value)
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    is_fixture = any("fixture" in ast.unparse(decorator) for decorator in node.decorator_list)
    first_line = "@pytest.fixture" if is_fixture else f"from {home.__name__} import {name}\n"
    yield f"```python\n{first_line}\n{_signature(node, has_parameters=not is_fixture)}\n```"
    yield _markdown(ast.get_docstring(node))
    if isinstance(node, ast.ClassDef):
        yield "\n".join(_attributes(node))
        for member in node.body:
            is_function = isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef)
            if is_function and not member.name.startswith("_") and ast.get_docstring(member):
                yield f"#### `{name}.{member.name}`"
                yield f"```python\n{_signature(member)}\n```"
                yield _markdown(ast.get_docstring(member))


def _signature(node: Any, *, has_parameters: bool = True) -> str:
    """Return the header of a function, or that of a class with the parameters of its constructor."""
    if isinstance(node, ast.ClassDef):
        constructor = next((item for item in node.body if getattr(item, "name", "") == "__init__"), None)
        if constructor and "Args:" in (ast.get_docstring(node) or ""):
            return _wrapped(f"class {node.name}", constructor.args, "")
        bases = [text for text in map(ast.unparse, node.bases) if not text.startswith("_")]
        return f"class {node.name}({', '.join(bases)})".removesuffix("()")
    decorator = "@property\n" if any("property" in ast.unparse(item) for item in node.decorator_list) else ""
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    parameters = node.args if has_parameters else ast.arguments()
    return decorator + _wrapped(f"{keyword} {node.name}", parameters, f" -> {ast.unparse(node.returns)}")


def _wrapped(start: str, parameters: ast.arguments, end: str) -> str:
    text = re.sub(r"^(self|cls)\b(, )?", "", ast.unparse(parameters)).replace("=", " = ")
    if len(line := f"{start}({text}){end}") <= _WIDTH:
        return line
    items = re.split(r", (?=[*/]|\w+: )", text)
    return f"{start}(\n" + "".join(f"    {item},\n" for item in items) + f"){end}"


def _attributes(node: ast.ClassDef) -> Iterator[str]:
    for member, following in zip(node.body, [*node.body[1:], None], strict=True):
        if isinstance(member, ast.AnnAssign) and not ast.unparse(member.target).startswith("_"):
            text = following.value.value if isinstance(following, ast.Expr) else ""
            declaration = f"{ast.unparse(member.target)}: {ast.unparse(member.annotation)}"
            yield f"- `{declaration}` {' '.join(text.split())}".replace("``", "`").rstrip()


def _markdown(docstring: str | None) -> str:
    def as_list(section: re.Match[str]) -> str:
        body = textwrap.dedent(section[2])
        if section[1] in {"Returns", "Yields"}:
            return f"**{section[1]}:** {body}"
        return f"**{section[1]}:**\n\n" + _ITEM.sub(r"- `\1`:", body).replace("\n    ", "\n  ")

    text = _SECTION.sub(as_list, inspect.cleandoc(docstring or ""))
    return re.sub(r"(?<!`)``(?!`)", "`", text).strip()
