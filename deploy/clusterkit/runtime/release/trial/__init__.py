"""The roles as `clusterkit check` starts them: on throwaway servers, and without running the app's tasks."""

import os
from pathlib import Path
from typing import Final, NoReturn

#: The only queue that a worker node consumes. The app does not know it, so it holds only a probe.
QUEUE_VARIABLE: Final = "CLUSTERKIT_TRIAL_QUEUE"
#: The file that `finish` writes. An exit status is no evidence, because the app may exit too.
DONE_VARIABLE: Final = "CLUSTERKIT_TRIAL_DONE"
#: Set if a deployment would run hooks first, which may create the scheduler's tables.
HOOKS_VARIABLE: Final = "CLUSTERKIT_TRIAL_HOOKS"
#: The release's packages that the app does not require, separated by spaces. A producer would lack them.
ADDED_VARIABLE: Final = "CLUSTERKIT_TRIAL_ADDED"


def finish(*untried: str) -> NoReturn:
    """Record that the role has started, and what was left out. Exit without the app's shutdown code."""
    Path(os.environ[DONE_VARIABLE]).write_text("\n".join(untried), encoding="utf-8")
    os._exit(0)
