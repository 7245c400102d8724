"""The `hooks` settings: commands that run before and after a release."""

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from clusterkit.ops.inventory.strict import Model

#: Hooks that run on a host, in the app's environment.
type AppHook = Literal["before_release", "after_release", "on_failure"]


def _command(value: str) -> str:
    if not value.strip():
        raise ValueError("is empty: specify a command, or remove the entry")
    return value


Command = Annotated[str, AfterValidator(_command)]
Commands = Annotated[tuple[Command, ...], Field(strict=False)]


class Hooks(Model):
    """Shell commands to run with a release. Each list runs in order and stops at the first failure."""

    before_release: Commands = ()
    """Commands to run before any service switches to the release, such as `python manage.py migrate
    --noinput`. A failure aborts the release. They can run more than once, so make them idempotent."""

    after_release: Commands = ()
    """Commands to run after all worker nodes have switched to the release and responded."""

    on_failure: Commands = ()
    """Commands to run if the release fails after `before_release` has started. Some hosts may already be
    running the new release."""

    time_limit: int = Field(default=3_600, ge=1)
    """Timeout for each `before_release`, `after_release` and `on_failure` command, in seconds."""

    notify: Commands = ()
    """Commands to run on the control machine after a release or rollback. They receive the outcome as JSON on
    standard input. A failure is reported but otherwise ignored."""

    def steps(self) -> list[str]:
        """Return the `before_release` and `after_release` commands."""
        return [*self.before_release, *self.after_release]
