"""Runs the scripts in clients/ as subprocesses, as a user would."""

from __future__ import annotations

import collections
import functools
import json
import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from uuid import UUID

import psutil
import pytest
from kombu.utils import json as kombu_json
from PIL import Image

from clusterkit.ops.operations import pause
from tests.support.commands import checkout
from tests.support.harness import BIN, ENVIRONMENT, ROOT, LocalCluster, eventually

LICENCES = Path("/usr/share/common-licenses")


@pytest.mark.gate
def test_submit_prints_the_result(cluster: LocalCluster) -> None:
    done = cluster.run_client("submit.py", "tasks.compute.fibonacci", "[30]", "--wait")
    assert (done.returncode, json.loads(done.stdout)) == (0, 832040)


def test_prints_results_whose_types_json_lacks(cluster: LocalCluster) -> None:
    values = [Decimal("12.00"), date(2027, 1, 2), UUID(int=1)]
    done = cluster.run_client("submit.py", "clusterkit.probe", kombu_json.dumps([values]), "--wait")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["note"] == [str(value) for value in values]
    (task_id,) = re.findall(r"submitted task (\S+)", done.stderr)
    assert cluster.run_client("result.py", task_id).stdout == done.stdout


@pytest.mark.gate
def test_minimal_client_runs_from_a_clone_as_the_readme_says(cluster: LocalCluster) -> None:
    (command,) = re.findall(r"`([^`]+ clients/minimal\.py [^`]+)`", (ROOT / "README.md").read_text())
    assert checkout.succeed(ROOT, f"CLUSTER={cluster.name} {command}") == "3\n"


def test_make_submit_prints_the_result(cluster: LocalCluster) -> None:
    done = subprocess.run(
        ["make", "submit", f"CLUSTER={cluster.name}", "TASK=tasks.compute.fibonacci", "ARGS=[30]"],
        cwd=ROOT,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == "832040\n"
    assert re.search(r"^submitted task [0-9a-f-]{36}$", done.stderr, re.MULTILINE)


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("tasks.compute.fibonaci", "[30]"), 10, "tasks.compute.fibonacci"),
        (("nothing",), 10, "clusterkit submit --list --cluster "),
        (("tasks.compute.fibonacci", "[30"), 2, "not JSON"),
        (("tasks.compute.fibonacci", "[30]", "--queue", "cpuu"), 16, "Did you mean 'cpu'?"),
        (("tasks.probes.fail", '["on purpose"]', "--wait"), 9, "on purpose"),
        (("tasks.compute.fibonacci", "[-1]", "--wait"), 9, "greater than or equal to 0"),
        (("tasks.probes.sleep", "[10]", "--wait", "--timeout", "0.5"), 11, "result.py"),
    ],
    ids=[
        "misspelt task",
        "unknown task",
        "bad JSON",
        "unknown queue",
        "failing task",
        "argument out of range",
        "not in time",
    ],
)
def test_each_error_has_a_message_and_an_exit_code(
    arguments: tuple[str, ...], code: int, expected: str, cluster: LocalCluster
) -> None:
    done = cluster.run_client("submit.py", *arguments)
    assert done.returncode == code, done.stderr
    assert expected in done.stderr
    assert "Traceback" not in done.stderr


def test_reports_an_unknown_cluster(cluster: LocalCluster) -> None:
    done = subprocess.run(
        [BIN / "python", ROOT / "clients/submit.py", "--cluster", "nowhere", "tasks.probes.echo"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 13
    assert "clusterkit up --cluster nowhere" in done.stderr


@pytest.mark.gate
def test_word_counts_equal_those_of_sort_and_uniq(cluster: LocalCluster) -> None:
    files = sorted(path for path in LICENCES.iterdir() if path.is_file() and not path.is_symlink())
    assert files
    done = cluster.run_client("wordcount.py", "--json", "--all", *map(str, files))
    assert done.returncode == 0, done.stderr
    pipeline = "cat \"$@\" | tr -cs 'A-Za-z' '\\n' | tr A-Z a-z | sed '/^$/d' | sort | uniq -c"
    counted = subprocess.run(
        ["bash", "-c", pipeline, "-", *map(str, files)],
        capture_output=True,
        text=True,
        check=True,
        env={"LC_ALL": "C", "PATH": "/usr/bin:/bin"},
    )
    expected = {word: int(count) for count, word in (line.split() for line in counted.stdout.splitlines())}
    assert words_of(done.stdout) == expected


@pytest.mark.gate
def test_gather_waits_for_its_tasks_with_asyncio(cluster: LocalCluster) -> None:
    done = cluster.run_client("gather.py", "10", "20")
    assert sorted(done.stdout.splitlines()) == ["10 55", "20 6765"], done.stderr


def words_of(output: str) -> dict[str, int]:
    return dict(json.loads(output))


def test_mandelbrot_writes_a_symmetric_image(cluster: LocalCluster, tmp_path: Path) -> None:
    path = tmp_path / "picture.png"
    done = cluster.run_client(
        "mandelbrot.py", "--out", str(path), "--width", "320", "--height", "240", "--tile", "64"
    )
    assert done.returncode == 0, done.stderr
    with Image.open(path) as picture:
        assert picture.size == (320, 240)
        pixels = picture.convert("RGB")
        colours = collections.Counter(pixels.get_flattened_data())
        # The set has one colour, covers the centre, and is symmetric about the real axis.
        assert pixels.getpixel((160, 120)) == colours.most_common(1)[0][0]
        upper, lower = pixels.getpixel((60, 20)), pixels.getpixel((60, 219))
        assert upper == lower
        assert len(colours) > 20


def test_fibonacci_prints_values(cluster: LocalCluster) -> None:
    done = cluster.run_client("fibonacci.py", "10", "20")
    assert done.returncode == 0, done.stderr
    assert re.search(r"\b55\b", done.stdout)
    assert re.search(r"\b6765\b", done.stdout)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[str]:
    (tmp_path / "index.html").write_text(
        '<title>Home</title><a href="a.html">a</a> <a href="private/x.html">x</a>'
    )
    (tmp_path / "a.html").write_text('<title>A</title><a href="index.html">home</a>')
    (tmp_path / "robots.txt").write_text("User-agent: *\nDisallow: /private/\n")

    handler = functools.partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}/"
    server.shutdown()


def test_crawl_follows_links_and_obeys_robots_txt(cluster: LocalCluster, site: str) -> None:
    refused = cluster.run_client("crawl.py", site, "--json")
    assert "private" in refused.stdout + refused.stderr or refused.returncode == 9
    done = cluster.run_client("crawl.py", site, "--json", "--allow-private")
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert {page["title"] for page in summary["pages"]} == {"Home", "A"}
    assert "robots" in json.dumps(summary["skipped"])


def test_ctrl_c_prints_how_to_get_the_result_later(cluster: LocalCluster) -> None:
    command = ["--cluster", cluster.name, "tasks.probes.echo", "[10]", "--queue", "cpu", "--wait"]
    pause.pause(cluster.model, "cpu", "holds the task", print)
    try:
        with subprocess.Popen(
            [BIN / "python", ROOT / "clients/submit.py", *command],
            stderr=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        ) as script:
            assert script.stderr is not None
            task_id = script.stderr.readline().split()[-1]
            notice = script.stderr.readline()  # the script's next blocking call waits for the result
            waiting = psutil.Process(script.pid)
            eventually(lambda: waiting.status() == psutil.STATUS_SLEEPING, every=0.01, what="it waits")
            script.send_signal(signal.SIGINT)
            output = script.stderr.read()
    finally:
        pause.resume(cluster.model, "cpu", print)
    assert "holds the task" in notice
    assert script.returncode == 130
    assert f"result.py {task_id}" in output
    later = cluster.run_client("result.py", task_id, "--wait")
    assert (later.returncode, later.stdout.strip()) == (0, "10")
