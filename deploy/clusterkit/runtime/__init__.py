"""What every worker and producer of a cluster imports, in any Celery app.

    from celery import Celery
    from clusterkit.runtime import configure

    app = configure(Celery("mycompany"))

is the whole change an app needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from clusterkit.runtime._setup import configure

__all__ = ["__version__", "configure"]
#: Of the whole kit; the packages take it from here.
__version__ = "0.2.0"


def __getattr__(name: str) -> Any:
    """Import `configure` when it is asked for: the operator's command need not wait for Celery."""
    if name != "configure":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from clusterkit.runtime._setup import configure  # noqa: PLC0415

    return configure
