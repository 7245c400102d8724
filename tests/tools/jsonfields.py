"""Find the JSON fields that a command prints, by reading its code: most commands need a cluster to run.

The reader follows dict displays, `asdict`, local variables, calls and annotations, and takes every branch. A
value that it cannot follow has the type `any`, and no fields. Nulls are not recorded.
"""

from __future__ import annotations

import annotationlib
import ast
import builtins
import dataclasses
import inspect
import re
import sys
import textwrap
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from types import FunctionType, ModuleType, NoneType, UnionType
from typing import Any, Final

#: What an expression can be. Each item is a class, for an instance of it; a dict of fields; or a `Named`.
Value = list[Any]
#: The fields for a list's items, for the values of a dict whose keys are data, and for a callback's result.
ITEM, ANY_KEY, _CALLED = "[]", ".*", "()"
UNKNOWN: Final[Value] = [object]
#: Annotations that say less than the code.
_VAGUE: Final = re.compile(r"\b(Any|Json|object|T)\b")
_SCALARS: Final = {bool: "boolean", int: "number", float: "number", str: "string"}
#: The results of the standard library's functions and methods.
_RESULTS: Final = {"len": int, "round": float, "sum": float, "isoformat": str, "join": str}


@dataclasses.dataclass
class Named:
    """A module, class or function itself. A method has the ``receiver`` that it was taken from."""

    target: Any
    receiver: Value | None = None


def printed(command: Any, printer: Callable[..., Any], owner: type = object) -> dict[str, set[str]]:
    """Map each field that ``command`` passes to ``printer``, like `.nodes[].name`, to its JSON types.

    ``owner`` is the class of ``command``, if that is a method.
    """
    paths: dict[str, set[str]] = {}
    call = _Call(inspect.unwrap(command), {"self": [owner]})
    for path, kind in _paths(call.printed(printer), "", ()):
        paths.setdefault(path, set()).add(kind)
    return paths


def _paths(value: Value, path: str, parents: tuple[Any, ...]) -> Iterator[tuple[str, str]]:
    for option in value:
        if option is NoneType or option in parents:
            continue
        if isinstance(option, type) and issubclass(option, tuple(_SCALARS)):
            yield path, next(name for kind, name in _SCALARS.items() if issubclass(option, kind))
        elif (fields := _fields(option)) is None:
            yield path, "any"
        else:
            yield path, "array" if ITEM in fields else "object"
            for name, inner in fields.items():
                yield from _paths(inner, path + name, (*parents, option))


def _fields(option: Any) -> dict[str, Value] | None:
    """Return the fields of a dict, a list, or an instance of a dataclass, model or TypedDict; else None."""
    if isinstance(option, dict):
        return option
    if typing.is_typeddict(option):
        names = list(option.__annotations__)
    elif isinstance(option, type) and dataclasses.is_dataclass(option):
        names = [field.name for field in dataclasses.fields(option)]
    elif not (names := list(getattr(option, "model_fields", ()))):
        return None
    return {f".{name}": _attribute(option, name) for name in names}


def _serialized(value: Value) -> Value:
    """Replace each instance that has a method `to_json` with that method's result, as `print_json` does."""
    options: Value = []
    for option in value:
        method = getattr(option, "to_json", None)
        options += _Call(method, {"self": [option]}).result() if method else [option]
    return options


def _merged(value: Value) -> dict[str, Value]:
    merged: dict[str, Value] = {}
    for option in value:
        fields = {} if option is NoneType else _fields(option)
        for name, inner in ({ANY_KEY: UNKNOWN} if fields is None else fields).items():
            merged.setdefault(name, []).extend(inner)
    return merged


def _updated(*values: Value) -> Value:
    """Return `{**first, **second}`. A field that is only sometimes replaced keeps its earlier value too."""
    fields: dict[str, Value] = {}
    for value in values:
        for name, inner in _merged(value).items():
            always = name != ANY_KEY and all(name in (_fields(option) or ()) for option in value)
            fields[name] = inner if always else fields.get(name, []) + inner
    return [fields]


def _items(value: Value) -> Value:
    fields = _merged(value)
    return fields.get(ITEM, UNKNOWN if object in value else [str])  # a dict yields its keys


def _attribute(option: Any, name: str) -> Value:
    if option is NoneType:
        return []
    if isinstance(option, Named):
        return _constant(getattr(option.target, name, object()))
    for base in getattr(option, "__mro__", ()):
        if name in (hints := _hints(base)):
            return _annotated(hints[name], base.__module__)
    member = getattr(option, name, None)
    if isinstance(getter := getattr(member, "fget", None) or getattr(member, "func", None), FunctionType):
        return _Call(getter, {"self": [option]}).result()
    return [Named(member, [option])] if callable(member) else UNKNOWN


@cache
def _hints(owner: Any) -> dict[str, str]:
    """Return the annotations of a class or function as text."""
    try:
        return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
    except TypeError:  # an option's help is an f-string, which that format cannot reproduce
        (node,) = ast.parse(textwrap.dedent(inspect.getsource(owner))).body
        parameters = (*node.args.args, *node.args.kwonlyargs)
        hints = {parameter.arg: parameter.annotation for parameter in parameters} | {"return": node.returns}
        return {name: ast.unparse(hint) for name, hint in hints.items()}


def _constant(value: Any) -> Value:
    if isinstance(value, dict | frozendict):
        return [{f".{key}": _constant(item) for key, item in value.items()}]
    return [Named(value) if callable(value) or isinstance(value, ModuleType) else type(value)]


@cache
def _annotated(hint: Any, module: str) -> Value:  # noqa: PLR0911
    if isinstance(hint, typing.ForwardRef):
        hint, module = hint.__forward_arg__, hint.__forward_module__ or module
    if isinstance(hint, str):
        return _annotated(eval(hint, {}, _Names(module)), module)  # noqa: S307 - as `get_type_hints` does
    if isinstance(hint, typing.TypeAliasType):
        return _annotated(hint.__value__, module)
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Literal:
        return [type(argument) for argument in arguments]
    if origin is Callable:
        return [{_CALLED: _annotated(arguments[-1], module)}]
    if origin is None:
        return (
            [NoneType] if hint is None else [hint] if isinstance(hint, type) and hint is not Any else UNKNOWN
        )
    if origin in {typing.Annotated, typing.NotRequired, typing.Required}:
        return _annotated(arguments[0], module)
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return [{ANY_KEY: _annotated(arguments[1], module) if arguments[1:] else [int]}]  # else a Counter
    inner = [option for argument in arguments if argument != ... for option in _annotated(argument, module)]
    if origin in {typing.Union, UnionType}:
        return inner
    return [{ITEM: inner}] if isinstance(origin, type) and issubclass(origin, Iterable) else UNKNOWN


@cache
def _imports(module: str) -> list[ast.AST]:
    """Return the statements in a module's `if TYPE_CHECKING:`."""
    source = Path(inspect.getfile(sys.modules[module])).read_text(encoding="utf-8")
    blocks = re.findall(r"^if TYPE_CHECKING:.*\n(?:(?: .*)?\n)+", source, re.MULTILINE)
    return list(ast.walk(ast.parse("".join(blocks))))


@cache
def _body(function: Any, unset: tuple[str, ...]) -> list[ast.AST]:
    """Return the statements and calls of ``function``, except those that need an ``unset`` flag."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and ast.unparse(node.test).partition(" and ")[0] in unset:
            node.body = []
    return [node for node in ast.walk(tree) if isinstance(node, ast.stmt | ast.Call | ast.NamedExpr)]


def _imported(name: str, nodes: Iterable[ast.AST]) -> Any:
    for node in nodes:
        if isinstance(node, ast.ImportFrom | ast.Import):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return resolve_name(f"{getattr(node, 'module', '')}.{alias.name}".lstrip("."))
    return None


class _Names(dict[str, Any]):
    """A module's global names, including those that it imports only for type checkers."""

    def __init__(self, module: str) -> None:
        super().__init__(vars(builtins))
        self._module = module

    def __getitem__(self, name: str) -> Any:
        if name in vars(module := sys.modules[self._module]):
            return getattr(module, name)  # resolves a lazy import, unlike `vars`
        return super().__getitem__(name)

    def __missing__(self, name: str) -> Any:
        return _imported(name, _imports(self._module)) or object()


#: The functions whose results are being read. Two of them may call each other.
_reading: set[object] = set()


class _Call:
    """A call of ``function``. A parameter that is not in ``arguments`` has the value of its annotation."""

    def __init__(self, function: Any, arguments: dict[str, Value], unset: tuple[str, ...] = ()) -> None:
        self._function, self._module, self._bound = function, function.__module__, arguments
        self._body, self._unset = _body(function, unset), unset

    def printed(self, printer: Callable[..., Any]) -> Value:
        """Return the arguments of ``printer``, here and in the functions that are passed `as_json`."""
        value: Value = []
        for node in self._body:
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(printer.__name__):
                value += _serialized(self._read(node.args[0]))
            elif isinstance(node, ast.Call) and "as_json" in (keyword.arg for keyword in node.keywords):
                (callee,) = self._read(node.func)
                value += self._enter(callee, node).printed(printer)
        return value

    def result(self) -> Value:
        """Return the annotated result, or what the body returns if the annotation is vague."""
        hint, name = _hints(self._function).get("return", "Any"), self._function.__name__
        if hint == "Self" and inspect.ismethod(self._function):
            return [self._function.__self__]
        is_recursive = any(
            isinstance(node, ast.Call) and getattr(node.func, "id", "") == name for node in self._body
        )
        if is_recursive or self._function in _reading or not (_VAGUE.search(hint) or name == "to_json"):
            return _annotated(hint, self._module)
        _reading.add(self._function)
        value = self._either(node.value for node in self._body if isinstance(node, ast.Return) and node.value)
        _reading.remove(self._function)
        return value

    def _enter(self, callee: Named, node: ast.Call) -> _Call:
        function = inspect.unwrap(callee.target)
        hints, names = _hints(function), list(inspect.signature(function).parameters)
        bound = {names.pop(0): callee.receiver} if callee.receiver and names[:1] == ["self"] else {}
        for name, argument in zip(names, node.args, strict=False):
            if _VAGUE.search(hints.get(name, "Any")):
                bound[name] = self._read(argument)
        passed = {keyword.arg for keyword in node.keywords}
        defaults = (function.__kwdefaults__ or {}).items()
        return _Call(
            function, bound, tuple(name for name, value in defaults if not (value or name in passed))
        )

    def _with(self, name: str, value: Value) -> _Call:
        return _Call(self._function, {**self._bound, name: value}, self._unset)

    def _either(self, nodes: Iterable[ast.expr]) -> Value:
        return [option for node in nodes for option in self._read(node)]

    def _variable(self, name: str) -> Value:
        if name in self._bound:
            return self._bound[name]
        if name in _hints(self._function):
            return _annotated(_hints(self._function)[name], self._module)
        reader = self._with(name, [])  # an assignment may read its own variable
        if value := [option for node in self._body for option in reader.assigned(name, node)]:
            return self._without_popped(name, value)
        return _constant(_imported(name, self._body) or _Names(self._module)[name])

    def _without_popped(self, name: str, value: Value) -> Value:
        for node in self._body:
            match node:
                case ast.Call(ast.Attribute(ast.Name(owner), "pop"), [key]) if owner == name:
                    value = [{field: inner for field, inner in _merged(value).items() if field != _key(key)}]
        return value

    def assigned(self, name: str, node: ast.AST) -> Value:
        """Return what the statement ``node`` assigns or adds to the variable ``name``."""
        match node:
            case ast.AnnAssign(ast.Name(own), hint) if own == name and not _VAGUE.search(ast.unparse(hint)):
                return _annotated(ast.unparse(hint), self._module)
            case (
                ast.Assign([target], value)
                | ast.AnnAssign(target, _, ast.expr() as value)
                | ast.AugAssign(target, _, value)
                | ast.NamedExpr(target, value)
            ):
                return self._unpacked(name, target, value)
            case ast.For(target, items):
                return self._unpacked(name, target, ast.Starred(items, ast.Load()))
            case ast.Call(ast.Attribute(ast.Name(owner), "append" | "appendleft"), [item]) if owner == name:
                return [{ITEM: self._read(item)}]
        return []

    def _unpacked(self, name: str, target: ast.expr, value: ast.expr) -> Value:
        match target, value:
            case ast.Name(variable), _ if variable == name:
                return self._read(value)
            case ast.Subscript(ast.Name(variable), key), _ if variable == name:
                return [{_key(key): self._read(value)}]
            case ast.Tuple(targets), ast.Tuple(values):
                pairs = zip(targets, values, strict=False)
                return [option for pair in pairs for option in self._unpacked(name, *pair)]
            case ast.Tuple(targets), _ if name in (names := [ast.unparse(part) for part in targets]):
                parts = _items(self._read(value))
                if len(names) == 1:
                    return parts
                return [parts[names.index(name)]] if len(parts) == len(names) else UNKNOWN
        return []

    def _loop(self, loops: list[ast.comprehension], node: ast.expr) -> Value:
        """Return the value of ``node`` inside a comprehension."""
        inner = self
        for loop in loops:
            for name in (part.id for part in ast.walk(loop.target) if isinstance(part, ast.Name)):
                inner = inner._with(
                    name, inner._unpacked(name, loop.target, ast.Starred(loop.iter, ast.Load()))
                )
        return inner._read(node)

    def _read(self, node: ast.expr) -> Value:  # noqa: C901, PLR0911, PLR0912 - one case for each kind of node
        match node:
            case ast.Constant(constant):
                return [type(constant)]
            case ast.JoinedStr():
                return [str]
            case ast.Compare() | ast.UnaryOp(ast.Not()):
                return [bool]
            case ast.Name(name):
                return self._variable(name)
            case ast.Attribute(owner, name):
                return [inner for option in self._read(owner) for inner in _attribute(option, name)]
            case ast.Subscript(owner, ast.Slice()) | ast.BoolOp(ast.And(), [*_, owner]):
                return self._read(owner)
            case ast.Subscript(owner, key):
                fields = _merged(self._read(owner))
                return fields.get(_key(key)) or fields.get(ITEM) or fields.get(ANY_KEY, UNKNOWN)
            case ast.BinOp(left, ast.BitOr(), right):
                return _updated(self._read(left), self._read(right))
            case ast.IfExp(_, left, right) | ast.BinOp(left, _, right) | ast.BoolOp(_, [left, right]):
                return self._either([left, right])
            case ast.Starred(items):
                return _items(self._read(items))
            case ast.List(elements) | ast.Tuple(elements):
                return [{ITEM: self._either(elements)}]
            case ast.ListComp(item, loops) | ast.GeneratorExp(item, loops):
                return [{ITEM: self._loop(loops, item)}]
            case ast.DictComp(_, item, loops):
                return self._dict_comprehension(item, loops)
            case ast.Dict(keys, values):
                pairs = zip(keys, map(self._read, values), strict=True)
                return _updated(*([{_key(key): value}] if key else value for key, value in pairs))
            case ast.Call():
                return self._call(node)
        return UNKNOWN

    def _dict_comprehension(self, item: ast.expr, loops: list[ast.comprehension]) -> Value:
        match loops:
            case [ast.comprehension(_, ast.Tuple(keys))]:
                return [{_key(key): UNKNOWN for key in keys}]
            case [
                ast.comprehension(
                    ast.Tuple([_, ast.Name(name)]), ast.Call(ast.Attribute(source, "items")), ifs
                )
            ]:
                # As in `if key != "report"`.
                omitted = {_key(part) for test in ifs for part in ast.walk(test)} - {ANY_KEY}
                fields = _merged(self._read(source)).items()
                return [
                    {key: self._with(name, value)._read(item) for key, value in fields if key not in omitted}
                ]
        return [{ANY_KEY: self._loop(loops, item)}]

    def _call(self, node: ast.Call) -> Value:  # noqa: C901, PLR0911
        match node.func, node.args:
            case (ast.Name("asdict" | "vars" | "dict"), [source]) | (ast.Attribute(source, "model_dump"), []):
                fields = _merged(self._read(source))
                return [{ANY_KEY: UNKNOWN} if ITEM in fields else fields]
            case ast.Name("list" | "sorted" | "tuple" | "replace"), [source]:
                return self._read(source)
            case ast.Name("min" | "max"), [_, _]:
                return self._either(node.args)
            case ast.Name("map"), [function, source]:
                return [{ITEM: self._read(ast.Call(function, [ast.Starred(source, ast.Load())], []))}]
            case ast.Attribute(source, "get"), [key, *default]:
                return self._either([ast.Subscript(source, key, ast.Load()), *default])
            case (ast.Attribute(_, "fromkeys"), [_]) | (ast.Subscript(), []):  # nulls, or an empty container
                return []
            case ast.Name(name) | ast.Attribute(_, name), _ if name in _RESULTS:
                return [_RESULTS[name]]
        value: Value = []
        for callee in self._read(node.func):
            target = getattr(callee, "target", None) if isinstance(callee, Named) else None
            if isinstance(target, type):
                value.append(target)
            elif isinstance(callee, dict):
                value += callee.get(_CALLED, UNKNOWN)
            else:
                is_ours = getattr(target, "__module__", None) and target.__module__.startswith("clusterkit.")
                value += self._enter(callee, node).result() if is_ours else UNKNOWN
        return value


def _key(node: ast.AST) -> str:
    return f".{node.value}" if isinstance(node, ast.Constant) and isinstance(node.value, str) else ANY_KEY
