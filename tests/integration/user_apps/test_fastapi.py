"""A FastAPI project: tasks run on a gevent node, and the web application uses exported producer files."""

from __future__ import annotations

import asyncio
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.ports import free_ports

pytestmark = [pytest.mark.long, pytest.mark.redeploys()]
API = ROOT / "tests" / "apps" / "api"
#: Concurrent requests: equal to the web application's threads and the worker node's greenlets.
AT_ONCE = 100


class Supplier(ThreadingHTTPServer):
    """A fake price API. It holds its responses until ``AT_ONCE`` requests wait and the test releases them."""

    request_queue_size = AT_ONCE
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), SupplierHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        #: Passed twice: when all requests have arrived, and when the test releases them.
        self.barrier = threading.Barrier(AT_ONCE + 1)


class SupplierHandler(BaseHTTPRequestHandler):
    """Handles one price request."""

    server: Supplier

    def do_GET(self) -> None:
        product = self.path.strip("/")
        known = product.isdecimal() and self.headers["Authorization"] == "Bearer of a test"
        if known:
            self.server.barrier.wait(WAIT_TIMEOUT)
            self.server.barrier.wait(WAIT_TIMEOUT)
        price = f"{product}.5".encode()
        self.send_response(200 if known else 404)
        self.send_header("Content-Length", str(len(price)))
        self.end_headers()
        self.wfile.write(price)

    def log_message(self, *_: object) -> None:
        """Disable request logging."""


@pytest.fixture(scope="module")
def supplier() -> Iterator[Supplier]:
    with Supplier() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, supplier: Supplier) -> Iterator[LocalCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "SUPPLIER_KEY", "of a test")
        shared.ensure_deployed(
            celery_app="prices.tasks",
            app_source="tests/apps/api",
            environment={"SUPPLIER": supplier.url, "TIMEOUT": str(WAIT_TIMEOUT)},
            secrets={"SUPPLIER_KEY": {"variable": "SUPPLIER_KEY"}},
            queues={"default": {}},
            worker_nodes=[{"name": "io", "pool": "gevent", "queues": ["default"], "concurrency": AT_ONCE}],
        )
        yield shared


@pytest.fixture(scope="module")
def web(cluster: LocalCluster, supplier: Supplier, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of the web application, which runs with only the files from `clusterkit producer export`."""
    home = tmp_path_factory.mktemp("web")
    cluster.make("producer-export", "NAME=web", f"OUT={home / 'export'}")
    (library,) = (home / "export").glob("*.whl")
    uv, python = str(BIN / "uv"), str(home / "venv" / "bin" / "python")
    subprocess.run([uv, "venv", "-q", "--python", BIN / "python", home / "venv"], check=True)
    needed = ["-r", str(API / "requirements.txt"), str(library)]
    subprocess.run([uv, "pip", "install", "-q", "--python", python, *needed], check=True)
    (port,) = free_ports(1)
    environment = {
        "CLUSTERKIT_CONFIG": str(home / "export" / "cluster.json"),
        "SUPPLIER": supplier.url,
        "SUPPLIER_KEY": "of no use here",
        "TIMEOUT": str(WAIT_TIMEOUT),
    }
    log = home / "log"
    with log.open("w") as output:
        uvicorn = [python, "-m", "uvicorn", "prices.web:web", "--port", str(port)]
        server = subprocess.Popen(uvicorn, cwd=API, env=environment, stdout=output, stderr=output)
    address = f"http://127.0.0.1:{port}"
    try:
        eventually(lambda: "running on" in log.read_text() or server.poll(), what="uvicorn runs")
        assert server.poll() is None, log.read_text()
        yield address
    finally:
        server.terminate()
        server.wait(WAIT_TIMEOUT)


def test_100_requests_waiting_for_tasks_do_not_block_the_event_loop(web: str, supplier: Supplier) -> None:
    async def fetch_prices() -> list[float]:
        no_limits = httpx.Limits()  # the default is at most 100 connections
        async with httpx.AsyncClient(base_url=web, timeout=WAIT_TIMEOUT, limits=no_limits) as client:
            prices = [asyncio.create_task(client.get(f"/prices/{number}")) for number in range(AT_ONCE)]
            await asyncio.to_thread(supplier.barrier.wait, WAIT_TIMEOUT)
            assert (await client.get("/health")).json() == "ok"
            await asyncio.to_thread(supplier.barrier.wait, WAIT_TIMEOUT)
            return [(await price).json() for price in prices]

    assert asyncio.run(fetch_prices()) == [number + 0.5 for number in range(AT_ONCE)]


def test_task_exception_is_raised_in_the_web_application(web: str) -> None:
    answer = httpx.get(f"{web}/prices/unicorn", timeout=WAIT_TIMEOUT)
    assert (answer.status_code, answer.json()) == (404, {"detail": "the supplier has no unicorn"})
