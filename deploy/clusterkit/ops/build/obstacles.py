"""Find the variables and packages that the app's import will miss, without building or running the app.

An import stops at its first error, so each would otherwise cost one run of `check` or `up`. Only the
statements that run on every import count as needs. The app may still set a variable in an unusual way, so
nothing here refuses it.
"""

import ast
import contextlib
import os
import re
import warnings
from pathlib import Path
from typing import Final
lazy from collections.abc import Collection, Iterator

from clusterkit.ops.build import import_failure, plain_folder
from clusterkit.ops.inventory import env_files
lazy from clusterkit.ops.inventory.model import Cluster

#: The nodes whose children always run.
_CERTAIN: Final = re.compile(r"Module|ClassDef|\w*Assign|Expr|Call|keyword|Attribute|BinOp|Dict|List|Tuple")
#: A read without a default, as `ast.unparse` writes it.
_REQUIRED: Final = r"(?:os\.)?environ\['(\w+)'\]"
#: The same with django-environ, environs or python-decouple.
_BY_LIBRARY: Final = r"|(?:env|config)(?!\.get\(|\.read_env)(?:\.\w+)?\('([A-Z]\w+)'(?:, cast=[\w.()]+)?\)"
#: Any read of a variable, also with a default or under a condition.
_READ: Final = re.compile(r"\b(?:environ|getenv|env|config)(?:\.\w+)?[(\[]'([A-Z]\w+)'")
#: The variables that every service has, or that the cluster replaces.
_PROVIDED: Final = re.compile(r"HOME|PATH|USER|LANG|CELERY_(BROKER_URL|RESULT_BACKEND)")
_LIBRARY: Final = re.compile(r"^(from|import) (environs?|decouple)\b", re.MULTILINE)
#: A variable that the code sets, or for which it declares a default, as in `Env(DEBUG=(bool, False))`.
_SET: Final = re.compile(r"(?:setdefault\(|environ\[(?='\w+'\] =))'(\w+)'|[( ]([A-Z]\w+)=")
_SETTINGS: Final = re.compile(r"DJANGO_SETTINGS_MODULE'(?:, |\] = )'([\w.]+)'")


def of(cluster: Cluster, dotenv_only: Collection[str] = ()) -> list[str]:
    """Return a message for each kind of obstacle, with files and lines.

    ``dotenv_only`` are the variables that only the app's `.env` sets.
    """
    if cluster.app.kind != "path" or not (folder := Path(cluster.app.location)).is_dir():
        return []
    variables: dict[str, str] = {}
    for name in cluster.env_file:
        with contextlib.suppress(ValueError):  # `app_environment.load` reports it
            variables |= env_files.read(cluster.root / Path(name).expanduser(), variables)
    variables |= {**cluster.environment, **dict.fromkeys(cluster.secrets, "")}
    trees: dict[Path, ast.Module] = {}
    _read(f"{cluster.celery_app.partition(':')[0]}.celery", folder, trees)  # as `celery -A` looks for it
    defaults = _SETTINGS.findall("\n".join(map(ast.unparse, trees.values())))
    _read(variables.get("DJANGO_SETTINGS_MODULE", defaults[0] if defaults else ""), folder, trees)
    code = "\n".join(map(ast.unparse, trees.values()))
    required = re.compile(_REQUIRED + (_BY_LIBRARY if _LIBRARY.search(code) else ""))
    given = {key.removesuffix("_FILE") for key in variables}.union(variables, *_SET.findall(code))
    unset: dict[str, str] = {}
    modules: dict[str, str] = {}
    for file, node in ((file, node) for file, tree in trees.items() for node in _executed(tree)):
        place = f"{file.relative_to(folder)}:{getattr(node, 'lineno', 1)}"
        if isinstance(node, ast.Call | ast.Subscript) and (read := required.fullmatch(ast.unparse(node))):
            unset.setdefault("".join(read.groups("")), place)
        for module in _modules(node, ""):
            modules.setdefault(module.partition(".")[0], place)
    # `clusterkit dev` passes the shell's variables on, so the app may have worked there.
    shell = os.environ.keys() - given - {*dotenv_only} if cluster.service_backend == "supervisor" else set()
    in_shell = sorted(key for key in shell.intersection(_READ.findall(code)) if not _PROVIDED.fullmatch(key))
    is_accepted = "dotenv-only" in cluster.accepted_findings
    subjects = {
        "a `.env` file sets these variables, but is not deployed. If its values are meant for this cluster,"
        " name it in `env_file`": [", ".join(dotenv_only)] if dotenv_only and not is_accepted else [],
        "the app reads these variables of your shell, which a deployment does not pass on. Add those that it"
        " needs to `secrets`": [f"{key}: {{variable: {key}}}" for key in in_shell],
        "the app reads these variables without a default, but the inventory does not set them"
        " (docs/howto/secrets.md)": [f"{place}: {key}" for key, place in unset.items() if key not in given],
        "the app imports these packages, but the inventory does not select their group, extra or file"
        " (docs/reference/init.md#dependencies)": [
            f"{modules[module]}: {package}, which is in {where}"
            for module, package, where in import_failure.unselected(modules, folder, cluster)
        ],
    }
    return ["\n  ".join([f"{title}:", *lines]) for title, lines in subjects.items() if lines]


def _read(module: str, folder: Path, trees: dict[Path, ast.Module]) -> None:
    """Add ``module``, its packages, and the project's modules that they always import, to ``trees``."""
    if not re.fullmatch(r"\w+(\.\w+)*", module):
        return
    _read(package := module.rpartition(".")[0], folder, trees)
    path = plain_folder.import_root(folder, module.partition(".")[0]).joinpath(*module.split("."))
    for file, parent in ((path / "__init__.py", module), (path.with_suffix(".py"), package)):
        if file not in trees:
            with (
                contextlib.suppress(OSError, SyntaxError, ValueError),
                warnings.catch_warnings(action="ignore"),
            ):
                trees[file] = ast.parse(file.read_bytes())
            for node in _executed(trees[file]) if file in trees else ():
                for imported in _modules(node, parent):
                    _read(imported, folder, trees)


def _executed(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    if _CERTAIN.fullmatch(type(node).__name__):
        for child in ast.iter_child_nodes(node):
            yield from _executed(child)


def _modules(node: ast.AST, package: str) -> list[str]:
    """Return the modules that a statement in ``package`` may import, or that Django imports for it."""
    match node:
        case ast.Import(is_lazy=0):
            return [alias.name for alias in node.names]
        case ast.ImportFrom(is_lazy=0):
            start = package.rsplit(".", node.level - 1)[:1] if node.level else []
            return [
                ".".join([*start, *filter(None, [node.module]), alias.name]).removesuffix(".*")
                for alias in node.names
            ]
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AugAssign(target=ast.Name(id=name)):
            values = _executed(node) if name.endswith(("INSTALLED_APPS", "PARTY_APPS")) else ()
            return [str(value.value) for value in values if isinstance(value, ast.Constant)]
    return []
