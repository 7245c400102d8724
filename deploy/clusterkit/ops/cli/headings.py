"""The headings under which `--help` lists commands."""

from typing import Any, ClassVar, Final

from typer.core import TyperGroup

#: The commands of `clusterkit cluster` that also work without that word.
SHORT: Final = ("up", "status", "logs", "release", "rollback", "repair")


class _Headed(TyperGroup):
    #: Heading -> its commands, which may be subcommands. The last heading also gets all unlisted commands.
    headings: ClassVar[dict[str, str]]

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 - typer's signature
        sections = {heading: names.split(", ") for heading, names in self.headings.items()}
        listed = {name for names in sections.values() for name in names}
        unlisted = [
            name for name, command in self.commands.items() if name not in listed and not command.hidden
        ]
        sections[list(sections)[-1]] += unlisted
        for heading, names in sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name, self._summary(name)) for name in names])

    def _summary(self, name: str) -> str:
        command: Any = self
        for word in name.split():
            command = command.commands[word]
        return str(command.get_short_help_str(200))


class Root(_Headed):
    """The group of `clusterkit`."""

    headings: ClassVar[dict[str, str]] = {
        "Get started": "init, check, up, status, logs, release, rollback, run, dev, submit, flower",
        "Operate": "cluster, repair, exec, task, failed, queue, schedule, alerts, worker, host, broker",
        "Credentials": "secrets, login, producer, tls",
        "Test clusters and tools": "lab, compose, drill, compare, bundle",
    }

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the command that ``args`` names. For a subcommand without its group, suggest the group."""
        name = args[0]
        if name not in self.commands and not ctx.resilient_parsing:
            matches = [
                f"'clusterkit {group} {name}'"
                for group, command in self.commands.items()
                if name in getattr(command, "commands", ())
            ]
            if matches:
                ctx.fail(f"No such command {name!r}. Did you mean {' or '.join(matches)}?")
        return super().resolve_command(ctx, args)


class Cluster(_Headed):
    """The group of `clusterkit cluster`."""

    headings: ClassVar[dict[str, str]] = {
        "Every day": "up, status, logs, release, rollback, releases",
        "Inspect": "plan, preflight, doctor, metrics, audit",
        "Restart and stop": "restart, down, destroy",
        "Recover and migrate": "repair, backup, restore, takeover, import",
    }
