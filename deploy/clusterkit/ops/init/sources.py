"""Choose the files that the development clusters follow, and those that `production` follows."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from clusterkit.ops.build.declared.search import DEVELOPMENT, PRODUCTION
from clusterkit.ops.build.declared.services import REPLACED
from clusterkit.ops.init.translate import Translation, translate, unread
from clusterkit.ops.inventory.env_files import SWITCH, UNKNOWN, is_passed, looks_secret
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from clusterkit.ops.build.declared.services import Project, Service

#: Files of a real deployment. A local cluster must not get their database, which its hook would migrate.
_REMOTE: Final = re.compile(r"(?<![a-z])(prod|production|prd|stage|staging)(?![a-z])")


def translate_both(project: Project, app: str, named: Sequence[Path] = ()) -> tuple[Translation, Translation]:
    """Return the keys for `local` and `compose`, and those for `production`.

    ``app`` is the user's choice, or "". The files ``named`` are merged, and take precedence over the search.

    Raises:
        BadInputError: ``named`` starts no worker; or the workers run several apps, and ``app`` is empty.
    """
    files = dict([project.read(named)] if named else []) | project.files
    names = [name for name, services in files.items() if _has_worker(services)]
    if named and (chosen := next(iter(files))) not in names:
        problem = "\n  ".join([f"--from {chosen}: found no `celery worker` command", *project.warnings])
        raise BadInputError(problem, next_step="repeat --from for each file that you pass to Compose's -f")
    if not names:
        omitted = [f"{name}: found no `celery worker` command" for name in files]
        omitted += (line for services in files.values() for line in unread(services))
        return Translation(app, omitted=omitted), Translation(app)

    local = min(names, key=lambda name: bool(_REMOTE.search(name)))
    services = [_for_this_machine(service, local) for service in files[local]]
    development = translate(services, app)
    development.taken.insert(0, f"{local}: the workers")

    remote = min(names, key=lambda name: (not PRODUCTION.search(name), bool(DEVELOPMENT.search(name))))
    development.omitted += [f"{name}: not used; see --from" for name in names if name not in {local, remote}]
    is_borrowed = not PRODUCTION.search(remote)
    paths = [project.root / name for name in remote.split(" + ")]
    if not is_borrowed:  # this machine's `.env` is not that of a production host
        _, plain = project.read(paths, use_dotenv=False)
        files[remote] = plain if _has_worker(plain) else files[remote]
    elif DEVELOPMENT.search(remote):  # such as Compose's default file with its override file
        base, alone = project.read(paths[:1])
        if _has_worker(alone):
            remote, files[base] = base, alone
    shared = files[remote] if is_borrowed else services
    production = _production(project.root, files[remote], shared, development.app)
    production.is_borrowed = is_borrowed
    production.taken.insert(
        0, f"{remote}: the workers{'; no file is named for production' if is_borrowed else ''}"
    )
    return development, production


def _has_worker(services: list[Service]) -> bool:
    return any(service.is_worker for service in services)


def _for_this_machine(service: Service, file: str) -> Service:
    """Return ``service``, which ``file`` declares, without the variables of a real deployment."""
    places = [name for name in (file, *service.env_files) if _REMOTE.search(name)]
    if not places:
        return service
    notice = f"{places[0]}: the variables of `{service.name}` for `local` and `compose`; add this machine's"
    return replace(service, variables={}, env_files={}, omitted=[*service.omitted, notice])


def _production(root: Path, services: list[Service], development: list[Service], app: str) -> Translation:
    """Translate ``services`` without the values that may be meant for ``development``."""
    shared = {(name, variable) for service in development for name, variable in service.variables.items()}
    omitted: dict[str, dict[str, None]] = {}
    required: dict[str, None] = {}
    cleaned = []
    for service in services:
        env_files = {name: values for name, values in service.env_files.items() if PRODUCTION.search(name)}
        variables = {}
        for name, variable in service.variables.items() if service.commands else ():
            file = variable.place.partition(":")[0]
            # A private value may come from an env file for development.
            is_known = variable.is_public and UNKNOWN not in variable.value
            if file in env_files or (
                is_known and (PRODUCTION.search(file) or (name, variable) not in shared)
            ):
                variables[name] = variable
            elif PRODUCTION.search(file) or _is_secret(name, variable.value):
                required[name] = None
            else:
                omitted.setdefault(file, {})[name] = None
        commands = [command._replace(options=dict(command.options)) for command in service.commands]
        for command in (command for command in commands if command.options.get("pool") == "solo"):
            file = command.place.partition(":")[0]
            if not (PRODUCTION.search(file) and "solo" in (root / file).read_text(errors="replace")):
                omitted.setdefault(command.place, {})[f"--pool {command.options.pop('pool')}"] = None
        cleaned.append(replace(service, variables=variables, env_files=env_files, commands=commands))
    production = translate(cleaned, app)
    production.unset = [name for names in omitted.values() for name in names if not name.startswith("-")]
    production.omitted += [
        f"{place}: {', '.join(names)}, which may be meant for development" for place, names in omitted.items()
    ]
    if missing := [name for name in required if name not in production.secrets]:
        production.common_secrets += missing
        production.omitted.append(f"the values of {', '.join(missing)}; write them to its secrets.yml")
    return production


def _is_secret(name: str, value: str) -> bool:
    """Return whether production needs its own value. Without one, the app may use a public default."""
    is_used = is_passed(name) and not REPLACED.search(name)
    return is_used and looks_secret(name, value) and not SWITCH.fullmatch(value)
