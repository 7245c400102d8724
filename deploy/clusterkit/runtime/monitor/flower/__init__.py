"""The kit's pages in Flower (docs/howto/pages.md). Flower's configuration file calls `install`.

The pages are rendered on the server and have no inline script or style sheet, so they need no exception in
the proxy's content security policy. Tornado's templates escape every value. Of Flower's own files, they use
only the icon and the script that chooses the theme.

They read RabbitMQ's statistics, the history, and the reports that workers and the scheduler write to the
result store. Inspecting the workers for each view would let every open page slow every worker. Flower imports
neither the app nor the inventory, so the scheduler sends a periodic task on its behalf. The charts use
uPlot's release files, because the chart libraries on PyPI are far larger.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import flower.urls
from tornado import web

from clusterkit.runtime.compat import registry
from clusterkit.runtime.contract import logins
from clusterkit.runtime.monitor.flower import access, api, recording
from clusterkit.runtime.monitor.flower.audit import AuditPage
from clusterkit.runtime.monitor.flower.guide import GuidePage
from clusterkit.runtime.monitor.flower.home import HomePage
from clusterkit.runtime.monitor.flower.job_list import JobsPage
from clusterkit.runtime.monitor.flower.queues import QueuesPage
from clusterkit.runtime.monitor.flower.schedule import SchedulePage
from clusterkit.runtime.monitor.flower.site import Site
from clusterkit.runtime.monitor.flower.stack import StackPage
from clusterkit.runtime.monitor.flower.task import TaskPage
from clusterkit.runtime.monitor.flower.tasks import TasksPage
from clusterkit.runtime.monitor.flower.workers import WorkerPage, WorkersPage

if TYPE_CHECKING:
    from tornado.routing import URLSpec

    from clusterkit.runtime.monitor.flower.page import Page

#: In the order of their tabs. A page whose path has a parameter is below another page's tab.
_PAGES: Final[tuple[type[Page], ...]] = (
    HomePage,
    WorkersPage,
    WorkerPage,
    TasksPage,
    TaskPage,
    StackPage,
    JobsPage,
    QueuesPage,
    SchedulePage,
    AuditPage,
    GuidePage,
)
#: Seconds that a thread waits for the GIL after each system call while Flower is busy with events. A retry
#: makes about 30 such calls, so Python's default of 5 ms limited a busy Flower to 6 retries per second.
_SWITCH_INTERVAL: Final = 0.0003


def install(*, retry_file: str, broker_api: str, broker_ca: str = "") -> None:
    """Add the pages and the logins to Flower. Call this before Flower starts.

    ``retry_file`` is the path of the credentials for actions. The file ``broker_ca`` has the CA certificate
    of the URL ``broker_api``. Other files are found beside ``retry_file``, and are not arguments, because a
    rollback gives the same call to the Flower of an older release.
    """
    registry.apply(registry.Role.DEAD_LETTER_READER | registry.Role.FLOWER)
    sys.setswitchinterval(_SWITCH_INTERVAL)
    tabs = [page for page in _PAGES if page.tab and "(" not in page.path]
    flower.urls.settings.update(template_path=str(Path(__file__).parent / "templates"), tabs=tabs)
    site = Site(retry_file, broker_api, broker_ca)
    site.journal.open()
    site.recorder = recording.start(site.folder / "recorder.json")
    site.recorder.cluster = site
    site.watch()
    known = logins.Logins(**json.loads((site.folder / logins.FILE).read_bytes()))
    flower.urls.handlers[:] = [access.guarded(route, known, site) for route in routes(site)]


def routes(site: Site) -> list[URLSpec]:
    """Return the kit's routes, followed by those of Flower that they do not replace."""
    replaced = {page.name for page in _PAGES}
    listed: list[URLSpec | tuple[Any, ...]] = [
        web.url("/kit/(.*)", web.StaticFileHandler, {"path": Path(__file__).parent / "static"}, name="kit"),
        web.url("/recorder", recording.RecorderHealth, {"recorder": site.recorder}),
        *api.ROUTES,
        web.url("/broker", web.RedirectHandler, {"url": "queues", "permanent": False}),
        *(web.url(page.path, page, {"site": site}, name=page.name) for page in _PAGES),
        *(handler for handler in flower.urls.handlers if getattr(handler, "name", "") not in replaced),
    ]
    specs = (web.url(*route) if isinstance(route, tuple) else route for route in listed)
    # Flower's OAuth is not used, and its login handler would replace itself with one that has no gate.
    return [route for route in specs if route.handler_class.__module__ != "flower.views.auth"]
