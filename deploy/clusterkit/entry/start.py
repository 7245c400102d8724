"""Entry point of the `clusterkit` command. Tunes the garbage collector before the large imports."""

import atexit
import gc
import sys
import warnings
from typing import NoReturn
lazy from importlib.metadata import version

lazy from clusterkit import runtime
lazy from clusterkit.entry import main as commands
lazy from clusterkit.ops.cli import submit
lazy from clusterkit.ops.common import resources


def tune_collector() -> None:
    """Collect garbage less often, and not at exit. Imports create many objects, but little garbage."""
    gc.set_threshold(200_000)
    atexit.register(gc.freeze)


def _check_runtime() -> None:
    """Exit with code 4 if a separately installed runtime library hides our own and has another version.

    This comes before the imports, which that library may not satisfy.
    """
    if not resources.INSTALLED or runtime.__file__.startswith(str(resources.KIT)):
        return

    own = version("celery-clusterkit")
    if runtime.__version__ != own:
        sys.stderr.write(
            f"error: clusterkit {own} cannot run with celery-clusterkit-runtime {runtime.__version__},"
            f" which is also installed in {sys.prefix}\n"
            "next:  install the same version of both, or give the command an environment of its own\n"
        )
        sys.exit(4)


def main() -> NoReturn:
    """Run the `clusterkit` command."""
    # The variable is meant for the app, and not for the command's own Celery.
    warnings.filterwarnings("ignore", r"\s*Environment variable DJANGO_SETTINGS_MODULE is defined")
    tune_collector()
    _check_runtime()
    if sys.argv[1:2] == ["submit"] and (options := submit.parse(sys.argv[2:])):
        submit.run(**options)
    commands.main()
