"""Finds what an app does when a worker node starts or stops, and what its pool processes inherit."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterable
from typing import Final

from celery import Celery

from clusterkit.runtime.worker.node import start_up

_STOP_SIGNALS: Final = (
    "worker_shutting_down",
    "eventlet_pool_preshutdown",
    "eventlet_pool_postshutdown",
    "worker_shutdown",
)


def node_hooks(app: Celery) -> list[str]:
    """Describe the receivers and bootsteps of ``app`` that may fail or do harm beside another node."""
    receivers = start_up.receivers((*start_up.NODE_SIGNALS, *_STOP_SIGNALS))
    steps = (step for steps in app.steps.values() for step in steps)
    hooks = {
        *(description for _, description in receivers),
        *(f"{start_up.name_of(step)}, a bootstep" for step in steps),
    }
    return sorted(hook for hook in hooks if not hook.startswith(start_up.SHARES_NOTHING))


def random_generators(modules: Iterable[str]) -> list[str]:
    """Return the global variables that hold a random number generator, in the packages of ``modules``."""
    numpy = sys.modules.get("numpy.random")
    kinds = (random.Random, *((numpy.Generator, numpy.RandomState) if numpy else ()))
    packages = {name.partition(".")[0] for name in modules} - {"celery", "clusterkit"}
    return sorted(
        f"{name}.{variable}"
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] in packages
        for variable, value in getattr(module, "__dict__", {}).items()
        # Not `isinstance`, which would evaluate a lazy object such as Django's settings.
        if issubclass(type(value), kinds) and not issubclass(type(value), random.SystemRandom)
    )
