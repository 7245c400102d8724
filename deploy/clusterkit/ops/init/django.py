"""Find a project's migration command, and Django's settings module for production."""

import re
from typing import Final
lazy from pathlib import Path

from clusterkit.ops.build.declared import shell
from clusterkit.ops.build.declared.search import DEVELOPMENT
lazy from clusterkit.ops.init.translate import Translation

_ALEMBIC: Final = "alembic.ini"
_MANAGE: Final = "manage.py"
_SETTINGS: Final = "DJANGO_SETTINGS_MODULE"
#: Settings that name a database server. A SQLite file would be in the release, which is read-only on hosts.
_SERVER: Final = re.compile(r"(?mi)^[^#\n]*(backends\.(postg|mysql|oracle)|database_url|env\.db|\bhost[\"'])")


def release_hook(root: Path, folder: Path, modules: list[Path], declared: dict[str, str]) -> tuple[str, str]:
    """Return the command for `before_release` and its source, or two empty strings.

    ``folder`` is the app's project in the repository ``root``, and ``modules`` are its Python files.
    ``declared`` has the place of each migration command that the project's services run.
    """
    for number, line in shell.lines(_text(root / "Procfile")):
        name, _, command = line.partition(":")
        if name.strip() == "release" and folder == root:
            return command.strip(), f"Procfile:{number}"
    manage = _manage(folder)
    if manage and any("DATABASES" in text and _SERVER.search(text) for text in map(_text, modules)):
        return _migrate(manage, folder), str(manage.relative_to(root))
    settings = _text(folder / _ALEMBIC)
    if settings and not re.search(r"(?m)^sqlalchemy\.url\W+sqlite", settings):
        for command in ("alembic upgrade head", "alembic upgrade heads"):
            if command in declared:
                return command, declared[command]
    return "", ""


def usual_migration(root: Path, folder: Path) -> dict[str, str]:
    """Return the migration command of the project's framework, if any, with the file that suggests it."""
    if (folder / _ALEMBIC).is_file():
        return {"alembic upgrade head": _ALEMBIC}
    # Settings that default to SQLite often take a server from a variable.
    manage = _manage(folder)
    return {_migrate(manage, folder): str(manage.relative_to(root))} if manage else {}


def add_settings(production: Translation, folder: Path) -> None:
    """Give ``production`` a settings module, unless it has one. The code's default is for development."""
    manage = _manage(folder)
    default = re.search(rf"{_SETTINGS}\W+(?:default\W+)?['\"]([\w.]+)", _text(manage)) if manage else None
    if not (manage and default) or _SETTINGS in {*production.environment, *production.common_secrets}:
        return
    if production.worker and production.env_files:
        files = production.worker.env_files
        if _SETTINGS in production.worker.variables or not all(files.values()):  # a clone lacks the files
            return
    for package in (default[1], default[1].rpartition(".")[0]):
        for name in ("production", "prod", "settings_production", "settings_prod"):
            module = f"{package}.{name}".lstrip(".")
            if (file := manage.parent / f"{module.replace('.', '/')}.py").is_file():
                production.environment[_SETTINGS] = module
                production.taken.append(f"{file.relative_to(folder)}: {_SETTINGS}, instead of {default[1]}")
                return
    if DEVELOPMENT.search(default[1]):
        production.common_secrets.append(_SETTINGS)
    production.omitted.append(
        f"{_SETTINGS}; set it if the default, {default[1]}, has DEBUG or other development values"
    )


def _migrate(manage: Path, folder: Path) -> str:
    return f"python {manage.relative_to(folder)} migrate --noinput"


def _manage(folder: Path) -> Path | None:
    files = [*folder.glob(_MANAGE)] or sorted(folder.glob(f"*/{_MANAGE}"))
    return files[0] if len(files) == 1 and "django" in _text(files[0]).lower() else None


def _text(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
