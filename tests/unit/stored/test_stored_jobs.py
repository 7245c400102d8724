"""A job's record opens in every later release, and a newer or damaged one gives no item a wrong result."""

from __future__ import annotations

import copy
import json

import pytest
from celery import Celery, Signature

from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.formats import NewerFormatError
from clusterkit.runtime.core.publish import job_context, jobs
from clusterkit.runtime.core.publish.pipeline import Message
from clusterkit.runtime.core.store import named_jobs
from clusterkit.runtime.errors import BadInputError
from tests.tools.samples import JOB_CALLS

KEY = job_records.key("prices")


@pytest.fixture
def store(sample):
    """The sample's keys and values. Like a Redis client, the dict has `get`."""
    return json.loads((sample("job-1") / "store.json").read_text())


def test_opens_the_job(store):
    job = named_jobs.read(store, "prices")
    assert (job.task, job.total, job.has_results) == ("shop.price", 3, True)
    assert named_jobs.unconfirmed(store, job) == [range(1, 3)]
    assert job.digest == jobs.digest(Celery(set_as_current=False), job.task, {}, JOB_CALLS)


def test_a_later_release_computes_the_same_context():
    link = Signature("shop.notify", ["tea"], options={"task_id": "any", "queue": "mail"})
    notice = {"id": "1", "tenant": "acme"}, "default", (("tea",), {}, {"callbacks": [link], "chain": None})
    message = Message(0, "1", b"", b"", b"", source=notice)
    assert job_context.of(message, {"time_limit": 5}, (("tea",), {}), 0) == {
        "queue": "1080a60800d9e5bddc69f51489c636a7",
        "set of added arguments": "8ac7013cbde6653282485bd35d0b6806",
        "header 'tenant'": "eb737e40d6ac063f0352520f443534d3",
        "link": "a72b8afaf91ad98d82cbd03de97b4fc6",
        "time_limit": "ef2d127de37b942baad06145e54b0c61",
    }


@pytest.mark.parametrize(
    ("item", "other"),
    [
        ({1: "a"}, {"1": "a"}),
        ([{"a": {None: 1}}], [{"a": {"null": 1}}]),
        ({1: "a", "2": "b"}, {"1": "a", 2: "b"}),
        ([[1], (1,)], [(1,), [1]]),
    ],
)
def test_the_digest_differs_for_items_with_the_same_json(item, other):
    def digest(value):
        return jobs.digest(Celery(set_as_current=False), "shop.price", {}, [((value,), {})])

    assert json.dumps(item) == json.dumps(other)
    assert digest(copy.deepcopy(item)) == digest(item) != digest(other)


def test_refuses_a_newer_job(store):
    store[KEY] = json.dumps(json.loads(store[KEY]) | {"format": 99})
    with pytest.raises(NewerFormatError, match="format 99"):
        named_jobs.read(store, "prices")


@pytest.mark.parametrize(
    "change",
    [{"prefix": ""}, {"total": -1}, {"total": "3"}, {"started": 1e30}, {"name": "other"}, {"task": 1}],
)
def test_refuses_a_damaged_job(store, change):
    store[KEY] = json.dumps(json.loads(store[KEY]) | change)
    with pytest.raises(BadInputError, match="is damaged"):
        named_jobs.read(store, "prices")


@pytest.mark.parametrize("stored", [None, "text", "7", "[[2, 1]]", "[[0, 4]]", "[[-1, 2]]", "[[0, 1.5]]"])
def test_no_item_is_confirmed_without_a_valid_list(store, stored):
    job = named_jobs.read(store, "prices")
    store[job_records.unconfirmed_key(job)] = stored
    assert named_jobs.unconfirmed(store, job) == [range(3)]
