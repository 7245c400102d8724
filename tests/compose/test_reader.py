"""`init` reads the same services from a project's files as `docker compose config` does."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.build import images
from clusterkit.ops.build.declared import compose_file
from clusterkit.ops.build.declared.services import Project
from clusterkit.ops.compose.images import compose_command
from tests.support.harness import ROOT
from tests.unit.ops.build.test_app_wheel import write

BASE = """\
x-shared: &shared {A: base, B: base}
services:
  a:
    build: {context: app, target: run, args: {X: base, Y: base}}
    command: celery worker
    entrypoint: [/entry]
    environment: *shared
    env_file: [one.env, two.env]
    volumes: [./data:/data, ./logs:/logs]
    networks: [back]
  b: {image: b, profiles: [debug]}
networks: {back: , front: }
"""
#: The files of every case.
FILES = {
    "base.yaml": BASE,
    ".env": "SET=set\nEMPTY=\nSPACED=it's so\nSUB=sub",
    "one.env": "FILE=one\nONE=1",
    "two.env": "FILE=two\nTWO=$ONE-$SET",
    "sub/.env": "SET=sub\nOWN=own",
    "sub/one.env": "FILE=sub",
    "sub/part.yaml": "services: {c: {extends: d, environment: [C=$SET, 'D=${OWN:-none}']},"
    " d: {build: ., env_file: one.env, volumes: ['./data:/data']}}",
    "quotes.env": r"""A='$SET # x'
B="$SET\t\"\$SET\" $$SET"
C=a b # comment
export D = ${NONE:-${SET}}
E="two
lines"
F=a#b
G="a\\$SET"
H='a\\b'
SET
""",
}
REFERENCES = [
    *(f"${{{name}{operator}x}}" for name in ("SET", "EMPTY", "NONE") for operator in (":-", "-", ":+", "+")),
    "${SET:?x} ${EMPTY?x} $SET.$SET",
    "$$SET $${SET} $$$SET $ $1",
    "${NONE:-${EMPTY:-${NONE:-${SET}}}}}",
    "${SET:+${NONE:-a}-${SET}} ${NONE:-b}",
    "${NONE:-$$SET}",
]
#: The keys of the service `a` in an override file, which is in another folder than the first file.
OVERRIDES = {
    "interpolation": f"environment: {json.dumps([f'V{n}={text}' for n, text in enumerate(REFERENCES)])}",
    "lists and mappings": "environment: [B=own, SET], build: {args: [Y=own]}, networks: {front: }",
    "paths": "env_file: [sub/one.env, one.env], volumes: [{type: bind, source: ./new, target: /data}]",
    "commands": "command: [celery, '$SPACED'], entrypoint: ''",
    "no command": "command: null",
    "!override": "environment: !override {C: own}, env_file: !override [one.env],"
    " networks: !override [front], volumes: !override ['./new:/new'], build: !override {context: $SUB}",
    "!reset": "environment: !reset {}, env_file: !reset [], volumes: !reset null, command: !reset [],"
    " networks: !reset []",
    "!reset of an entry": "environment: {A: !reset null}, build: {args: {X: !reset null}, target: !reset ''}",
    "quotes": "environment: !reset {}, env_file: [{path: quotes.env}, {path: absent.env, required: false}]",
}
PROJECTS = {
    **{name: "services: {a: {" + keys + "}}" for name, keys in OVERRIDES.items()},
    "!reset of a service": "services: {b: !reset null}",
    "!override of a service": "services: {a: !override {image: own}}",
    "extends": "services: {e: {extends: f}, f: {extends: {file: sub/part.yaml, service: c}, command: own}}",
    "extends with tags": "services: {e: {extends: {file: base.yaml, service: a}, env_file: !reset []}}",
    "include": "include: [$SUB/part.yaml]",
    "include with options": "include: [{path: [sub/part.yaml], project_directory: ., env_file: sub/.env}]",
}


def summary(keys: dict[str, Any], environment: dict[str, str], volumes: dict[str, str]) -> dict[str, Any]:
    """Return what the two readers must agree on."""
    build = keys.get("build") or {}
    words = {key: keys.get(key) for key in ("command", "entrypoint")}
    return {
        **{key: shlex.split(text) if isinstance(text, str) else text for key, text in words.items()},
        **{key: build.get(key) or None for key in ("context", "target", "args")},
        "networks": set(keys.get("networks") or ["default"]),
        "profiles": keys.get("profiles", []),
        "environment": environment,
        "volumes": volumes,
    }


@pytest.mark.parametrize("text", PROJECTS.values(), ids=PROJECTS)
def test_reads_what_compose_reads(tmp_path: Path, text: str) -> None:
    if not os.environ.get("CI") and (problem := images.engine_problem()):
        pytest.skip(f"no Docker engine: {problem}")
    write(tmp_path, **FILES, **{"more/own.yaml": text})
    files = [tmp_path / "base.yaml", tmp_path / "more/own.yaml"]
    options = [*(f"--file={file}" for file in files), "--profile=*", "config", "--format=json"]
    command = [*compose_command(ROOT, lambda _: None), *options]
    output = subprocess.check_output(
        command, env={name: os.environ[name] for name in ("PATH", "HOME")}, text=True
    )
    expected = {
        name: summary(
            keys,
            keys.get("environment", {}),
            {each["target"]: each["source"] for each in keys.get("volumes", ())},
        )
        for name, keys in json.loads(output.replace("$$", "$"))["services"].items()
    }

    project = Project(tmp_path)
    definitions = compose_file.Reader(tmp_path, tmp_path, project.warnings, {}).read(files)
    assert expected == {
        service.name: summary(
            definitions[service.name].model_dump(),
            {name: variable.value for name, variable in service.variables.items()},
            {target: str(tmp_path / source) for target, source in service.volumes.items()},
        )
        for service in project._compose(files)
    }
    assert not project.warnings
