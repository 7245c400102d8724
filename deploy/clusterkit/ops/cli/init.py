"""The command ``clusterkit init``."""

import os
import sys
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, print_warnings
from clusterkit.ops.cli.options import Json  # noqa: TC001 - typer reads the annotation
from clusterkit.ops.common import resources
from clusterkit.ops.inventory.project_root import CLUSTERS
lazy from clusterkit.ops.init import scaffold
lazy from clusterkit.ops.init.sources import Named


def init(
    directory: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="The app's repository.")
    ] = Path(),
    app: Annotated[
        str, typer.Option("--app", "-A", help="The app, as for celery -A. Default: detect it.")
    ] = "",
    named: Annotated[
        list[Path] | None,
        typer.Option(
            "--from",
            metavar="FILE",
            exists=True,
            dir_okay=False,
            help="Read this Compose file or Procfile. Repeat to merge files, as with Compose's -f. If a name"
            " has `prod`, the files are for `production`; otherwise for `local` and `compose`.",
        ),
    ] = None,
    production: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE",
            exists=True,
            dir_okay=False,
            help="Like --from, for `production`, whatever the name.",
        ),
    ] = None,
    package: Annotated[
        str, typer.Option(metavar="NAME==VERSION", help="Install the app from PyPI. Needs --app.")
    ] = "",
    github: Annotated[bool, typer.Option("--github", help="Also write a GitHub Actions workflow.")] = False,
    existing_servers: Annotated[
        str, typer.Option(metavar="CLUSTER", help="Use your RabbitMQ and Valkey for `local` or `production`.")
    ] = "",
    as_json: Json = False,
) -> None:
    """Add local, Compose and production inventories to an app's repository.

    Reads the app, its workers, variables, dependencies and Python version from the Compose files or the
    Procfile, or else from the code. Runs none of them. Overwrites no file but the two JSON Schemas for
    editors, so run it again after upgrading clusterkit.

    \b
    Examples:
      clusterkit init
      clusterkit init ../shop --app shop.worker:app
      clusterkit init --from compose.yml --from compose.jobs.yml
      clusterkit init --production stack.yml
      clusterkit init --package pretix==2026.8.0 --app pretix.celery_app
      clusterkit init --github
      clusterkit init --existing-servers production
    """
    root = directory.resolve()
    chosen = Named(
        *([path.parent.resolve() / path.name for path in each or ()] for each in (named, production))
    )
    done = scaffold.init(root, app, github=github, existing=existing_servers, package=package, named=chosen)
    files = {os.path.relpath(path, root): action for path, action in done.files.items()}
    details: dict[str, str | list[str]] = {}
    sources: dict[str, list[str]] = {}
    if detected := done.found:
        sources = {"taken": detected.lines("taken"), "omitted": detected.lines("omitted")}
        details = {
            "app": detected.app,
            "queues": detected.all_queues(),
            "python": detected.python_note,
        }
    if as_json:
        print_warnings(*done.warnings)
        print_json({**details, **sources, "files": files, "warnings": done.warnings})
        return
    no_queues = "found when the app is imported" if package else "only the default queue"
    for label, value in details.items():
        text = value if isinstance(value, str) else ", ".join(value) or no_queues
        print_line(f"{label:10}{text}")
    for label, lines in sources.items():
        for line in lines:
            print_line(f"{label:10}{line}")
    for name, action in files.items():
        print_line(f"{action:10}{name}")
    print_warnings(*done.warnings)
    program = (
        "clusterkit" if resources.INSTALLED else quote(str(Path(sys.executable).with_name("clusterkit")))
    )
    change = "" if root == Path.cwd() else f"cd {quote(str(directory))} && "
    if existing_servers:
        print_line(
            f"{'note':10}write `broker_url: amqps://USER:PASSWORD@HOST/VHOST` and `result_url:"
            f" rediss://:PASSWORD@HOST/0` to {CLUSTERS}/{existing_servers}/secrets.yml, with mode 600"
        )
    print_line(f"{'next':10}{change}{program} check")
    print_line(f"{'then':10}{program} up" + ("" if package else "  # or `dev`, which reloads on every save"))
    if detected and not package:
        manage = detected.folder / "manage.py"
        command = f"python {quote(os.path.relpath(manage, root))} runserver" if manage.exists() else "COMMAND"
        print_line(f"{'then':10}{program} run -- {command}  # your web process, connected to the cluster")
