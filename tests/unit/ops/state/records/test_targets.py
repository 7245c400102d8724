"""What each command deploys, after any sequence of commands, failures and kills."""

from __future__ import annotations

import os
import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterkit.ops.operations.deploy.options import Options
from clusterkit.ops.state.records import configurations, releases, targets
from clusterkit.ops.state.records.configurations import Configuration, Scope
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.errors import BadInputError

CLUSTER = SimpleNamespace(name="test", app_source=".", command=lambda *words: " ".join(words))
#: How a command can fail. `refused` is before it has written its entry, and `unhealthy` after the last host.
FAILURES = ("refused", "killed", "failed", "withdrawn", "unhealthy")


@pytest.fixture(autouse=True)
def _in_memory(monkeypatch):
    monkeypatch.setattr(releases, "write_private", lambda *_: None)
    monkeypatch.setattr(releases, "asdict", lambda _: None)


class World:
    """An inventory with a version of the code and one variable, and a history that commands write."""

    def __init__(self):
        self.code, self.mode, self.known, self.record = "A", "1", {}, Record(Path(), [])

    def release_of(self, entry):
        return entry.id, self.known[entry.name].scopes[""].environment["MODE"]

    def run(self, verb, end="", **options):
        """Record a deployment as the pipeline does. Return its code and variable, or None if it has none."""
        record = self.record = Record(Path(), [*self.record.withdrawn, *self.record.entries])
        try:
            target = self.target = Options(**options).target(CLUSTER, record, verb)
        except BadInputError:
            return None
        self.again = Options(**options).again(record, verb, target)
        build, restored = target.build or self.code, self.known.get(target.configuration)
        configuration = restored or Configuration({"": Scope({}, {"MODE": self.mode}, [])}, {})
        deployed = build, configuration.scopes[""].environment["MODE"]
        if end == "refused":
            return deployed
        number = configurations.number(record, self.known, build, configuration, target.configuration)
        entry = replace(releases.new_entry(build, target.how, ".", {}), configuration=number)
        self.known[entry.name] = configuration
        if entry := targets.recorded(record.entries, target, entry, is_restored=bool(restored)):
            record.start(entry)
            if end == "withdrawn" and target.how != "rollback":
                record.abandon()
            elif end in {"failed", "withdrawn"}:
                record.fail()
            elif end != "killed" and target.how != "rollback":
                record.complete()
        if not end:
            record.reach_target()
        return deployed

    def deploy(self, *versions):
        for self.code, self.mode in versions:
            self.run("release")
        return self


def options_of(arguments):
    """Return the verb and the options of an advised rollback."""
    verb, name, *flags = arguments
    return verb, {"release": name, "code_only": flags == ["--code-only"]}


@pytest.mark.parametrize("seed", range(5))
def test_a_repeat_reaches_the_same_target_and_no_rejected_release_returns_unasked(seed):
    chance = random.Random(f"{os.environ.get('TEST_SEED')} {seed}")  # noqa: S311 - test data
    for _ in range(30):
        world, rejected, is_pinned, log = World().deploy("A1"), set(), False, []
        for _ in range(25):
            if chance.random() < 0.5:
                world.code, world.mode = chance.choice("ABCD"), chance.choice("123")
            name = chance.choice(world.record.entries).name
            verb, options = chance.choice(
                [
                    *[("rollback", {})] * 3,
                    *[("release", {})] * 3,
                    ("rollback", {"release": name}),
                    ("rollback", {"code_only": True}),
                    ("up", {}),
                    ("up", {"unpin": True}),
                    ("redeploy", {}),
                ]
            )
            end, newest = chance.choice(("", "", "", *FAILURES)), world.record.entries[-1]
            log.append((world.code, world.mode, verb, options, end))
            deployed = world.run(verb, end, **options)
            if deployed is None:
                continue
            target, again = world.target, world.again
            is_new = verb == "release" or "unpin" in options or (verb == "up" and not is_pinned)
            assert is_new == (not target.build), log
            if target.configuration and "release" not in options:
                assert deployed not in rejected, log
            if end and chance.random() < 0.5:
                by_advice = verb == "rollback" and chance.random() < 0.5
                repeat, repeated = options_of(again) if by_advice else (verb, options)
                end = chance.choice(("", *FAILURES[1:]))
                log.append((repeat, repeated, end))
                assert world.run(repeat, end, **repeated) == deployed, log
            if verb == "rollback" and end != "refused":
                is_resumed = newest.how == "rollback" and not newest.complete
                is_repeat = not newest.complete and newest.name == target.configuration
                if not (options or is_resumed or is_repeat):
                    assert deployed != world.release_of(newest), log
                    rejected.add(world.release_of(newest))
                is_pinned = True
            if world.release_of(world.record.target) == deployed and end != "refused":
                rejected.discard(deployed)
                is_pinned &= world.record.target.pinned


def test_each_rollback_goes_further_back_through_code_and_variables():
    world = World().deploy("A1", "B1", "B2", "C2")
    assert [world.run("rollback") for _ in range(4)] == [("B", "2"), ("B", "1"), ("A", "1"), None]


@pytest.mark.parametrize("end", FAILURES[1:])
@pytest.mark.parametrize("verb", ["rollback", "up", "redeploy"])
def test_an_unfinished_rollback_is_resumed(verb, end):
    world = World().deploy("A1", "B1", "C2")
    world.run("rollback", end)
    assert world.run(verb) == ("B", "1")
    assert world.run("rollback") == ("A", "1")


@pytest.mark.parametrize("end", ["", "killed", "withdrawn"])
def test_a_fix_after_an_unfinished_rollback_does_not_lead_back_to_the_bad_release(end):
    world = World().deploy("A1", "B2")
    world.run("rollback", "failed")
    world.code = "C"
    world.run("release", end)
    assert world.run("rollback") == ("A", "1")


def test_a_rollback_can_be_given_up_and_made_again():
    world = World().deploy("A1", "A2")
    world.run("rollback", "failed")
    assert world.record.way_to(world.record.current) == ("rollback", "A.2")
    assert world.run("rollback", release="A.2") == ("A", "2")
    assert world.run("rollback") == ("A", "1")


def test_code_only_skips_releases_of_the_same_code_and_follows_the_inventory():
    world = World().deploy("A1", "B1", "B2")
    assert world.run("rollback", code_only=True) == ("A", "2")
    world.mode = "3"
    assert world.run("up") == ("A", "3")
    assert world.run("rollback") == ("A", "2")


@pytest.mark.parametrize("code_only", [False, True])
def test_a_rollback_after_an_interrupted_repeat_of_the_current_release_stays_on_it(code_only):
    world = World().deploy("A1", "B1")
    world.run("release", "killed")
    assert [world.run("rollback", code_only=code_only) for _ in range(2)] == [("B", "1"), ("A", "1")]


@pytest.mark.parametrize("end", ["", "failed"])
def test_code_only_does_not_return_to_code_that_it_has_left(end):
    world = World().deploy("A1", "B1", "C1")
    world.code, world.mode = "B2"
    world.run("release", end)
    assert [world.run("rollback", code_only=True) for _ in range(2)] == [("C", "2"), ("A", "2")]


def test_a_shortened_history_keeps_a_rejected_release_rejected(monkeypatch):
    monkeypatch.setattr(releases, "_MAX_ENTRIES", 3)
    world = World().deploy("A1", "B1", "C1")
    world.run("rollback", release="A")
    assert world.run("rollback") is None
    world.deploy("D1", "E1", "F1")
    assert [entry.id for entry in world.record.entries] == ["D", "E", "F"]


def test_up_records_a_changed_variable_without_running_the_hooks_again():
    world = World().deploy("A1")
    world.record.record_hooks(["migrate"])
    world.run("up")
    world.mode = "2"
    world.run("up")
    assert [entry.name for entry in world.record.entries] == ["A.1", "A.2"]
    assert not world.record.needs_hooks("A", ["migrate"])


def test_undrain_does_not_deploy_the_variable_of_a_withdrawn_release():
    world = World().deploy("A1")
    world.code, world.mode = "B2"
    world.run("release", "withdrawn")
    assert world.run("redeploy") == ("A", "1")
    assert world.run("redeploy", code_only=True) == ("A", "2")


def test_code_counts_as_rolled_back_until_it_is_deployed_again():
    world = World().deploy("A1", "B1", "C1", "C2")
    world.run("rollback")
    assert targets.rolled_back(world.record.entries) == set(), "only a variable was rolled back"
    world.run("rollback")
    world.run("rollback")
    assert targets.rolled_back(world.record.entries) == {"B", "C"}
    world.deploy("B1")
    assert targets.rolled_back(world.record.entries) == {"C"}
