"""Choose the files that the development clusters follow, and those that `production` follows."""

import re
from dataclasses import replace
from typing import Final, NamedTuple
lazy from collections.abc import Collection, Sequence
lazy from pathlib import Path

from clusterkit.ops.build.declared.search import DEVELOPMENT, PRODUCTION
from clusterkit.ops.build.declared.services import REPLACED, Project, Service
from clusterkit.ops.init.translate import Translation, stand_in, translate, unread
from clusterkit.ops.inventory.env_files import SWITCH, UNKNOWN, is_passed, looks_secret
from clusterkit.runtime.errors import BadInputError

#: Files of a real deployment. A local cluster must not get their database, which its hook would migrate.
_REMOTE: Final = r"(?<![a-z])(prod|production|prd|stage|staging)(?![a-z])"
_MAX_LISTED: Final = 6


class Named(NamedTuple):
    """The files that the user has chosen. Each list is merged, and takes precedence over the search."""

    files: Sequence[Path] = ()
    production: Sequence[Path] = ()


def translate_both(project: Project, app: str, named: Named) -> tuple[Translation, Translation]:
    """Return the keys for `local` and `compose`, and those for `production`.

    ``app`` is the user's choice, or "".

    Raises:
        BadInputError: ``named`` starts no worker; or the workers run several apps, and ``app`` is empty.
    """
    chosen = dict(project.read(paths) for paths in (named.production, named.files) if paths)
    files = chosen | project.files
    names = [name for name, services in files.items() if _has_worker(services)]
    if useless := [name for name in chosen if name not in names]:
        problem = "\n  ".join([f"{useless[0]}: found no `celery worker` command", *project.warnings])
        raise BadInputError(
            problem, next_step="repeat the option for each file that you pass to `compose -f`"
        )
    names = names or [name for name, services in files.items() if stand_in(services)]
    if not names:
        omitted = [f"{name}: found no `celery worker` command" for name in files]
        omitted += (line for services in files.values() for line in unread(services))
        if (project.root / ".env").is_file():
            omitted.append(
                ".env: its variables; if the app needs them, name the file in `local`'s `env_file`"
            )
        return Translation(app, omitted=omitted), Translation(app)

    # Only the last file of --production is production's own: development may use the earlier ones too.
    last = re.escape(next(iter(files)).rpartition(" + ")[2])
    also = rf"|(^| ){last}(:|$| )" if named.production else ""
    own, deployed = re.compile(PRODUCTION.pattern + also), re.compile(_REMOTE + also)
    local = min(names, key=lambda name: bool(deployed.search(name)))
    services = [_for_this_machine(service, local, deployed) for service in files[local]]
    development = translate(services, app)
    development.taken.insert(0, _origin(local, services))

    remote = min(names, key=lambda name: (not own.search(name), bool(DEVELOPMENT.search(name))))
    remote = names[0] if named.production else remote
    development.omitted += [f"{name}: not used; see --from" for name in names if name not in {local, remote}]
    is_borrowed = not own.search(remote)
    paths = [project.root / name for name in remote.split(" + ")]
    if not is_borrowed:  # this machine's `.env` is not that of a production host
        _, plain = project.read(paths, use_dotenv=False)
        files[remote] = plain if _has_worker(plain) else files[remote]
    elif DEVELOPMENT.search(remote):  # such as Compose's default file with its override file
        base, alone = project.read(paths[:1])
        if _has_worker(alone):
            remote, files[base] = base, alone
    shared = files[remote] if is_borrowed else services
    production = _production(project.root, files[remote], shared, development.app, own)
    production.is_borrowed = is_borrowed
    production.taken.insert(0, _origin(remote, files[remote]))
    if is_borrowed:
        production.omitted.insert(
            0, f"{remote} counts as a file for development; if you deploy with it, pass it to --production"
        )
    return development, production


def _origin(file: str, services: list[Service]) -> str:
    if web := stand_in(services):
        return f"{file}: no `celery worker` command, so the workers follow the service `{web.name}`"
    return f"{file}: the workers"


def _has_worker(services: list[Service]) -> bool:
    return any(service.is_worker for service in services)


def _for_this_machine(service: Service, file: str, deployed: re.Pattern[str]) -> Service:
    """Return ``service``, which ``file`` declares, without the variables of a real deployment."""
    places = [name for name in (file, *service.env_files) if deployed.search(name)]
    if not places:
        return service
    notice = f"{places[0]}: the variables of `{service.name}` for `local` and `compose`; add this machine's"
    return replace(service, variables={}, env_files={}, omitted=[*service.omitted, notice])


def _production(
    root: Path, services: list[Service], development: list[Service], app: str, own: re.Pattern[str]
) -> Translation:
    """Translate ``services`` without the values that may be meant for ``development``.

    ``own`` matches the names of production's files.
    """
    shared = {(name, variable) for service in development for name, variable in service.variables.items()}
    omitted: dict[str, dict[str, None]] = {}
    required: dict[str, None] = {}
    cleaned, web = [], stand_in(services)
    for service in services:
        env_files = {name: values for name, values in service.env_files.items() if own.search(name)}
        variables = {}
        runs_app = service is web or any(command.name != "flower" for command in service.commands)
        for name, variable in service.variables.items() if runs_app else ():
            file = variable.place.partition(":")[0]
            # A private value may come from an env file for development.
            is_known = variable.is_public and UNKNOWN not in variable.value
            if file in env_files or (is_known and (own.search(file) or (name, variable) not in shared)):
                variables[name] = variable
            elif own.search(file) or _is_secret(name, variable.value):
                required[name] = None
            else:
                omitted.setdefault(file, {})[name] = None
        commands = [command._replace(options=dict(command.options)) for command in service.commands]
        for command in (command for command in commands if command.options.get("pool") == "solo"):
            file = command.place.partition(":")[0]
            if not (own.search(file) and "solo" in (root / file).read_text(errors="replace")):
                omitted.setdefault(command.place, {})[f"--pool {command.options.pop('pool')}"] = None
        cleaned.append(replace(service, variables=variables, env_files=env_files, commands=commands))
    production = translate(cleaned, app)
    production.unset = [name for names in omitted.values() for name in names if not name.startswith("-")]
    production.omitted += [
        f"{place}: {_some(names)}, which may be meant for development" for place, names in omitted.items()
    ]
    if missing := [name for name in required if name not in production.secrets]:
        production.common_secrets += missing
        production.omitted.append(f"the values of {_some(missing)}; write them to its secrets.yml")
    return production


def _some(names: Collection[str]) -> str:
    """Name the first few of the variables ``names``. Production's inventory has them all."""
    more = f" and {len(names) - _MAX_LISTED} more (see all.yml)" if len(names) > _MAX_LISTED else ""
    return ", ".join(list(names)[:_MAX_LISTED]) + more


def _is_secret(name: str, value: str) -> bool:
    """Return whether production needs its own value. Without one, the app may use a public default."""
    is_used = is_passed(name) and not REPLACED.search(name)
    return is_used and looks_secret(name, value) and not SWITCH.fullmatch(value)
