"""JSON Schemas of an inventory's files, for editors. Only the loader checks how keys relate to each other."""

import ast
import inspect
import json
from itertools import pairwise
from typing import Any, Final
lazy from pathlib import Path

from pydantic.json_schema import GenerateJsonSchema

from clusterkit.ops.inventory.host_groups import ADDRESS_VARIABLE
from clusterkit.ops.inventory.model import GROUPS, Settings
from clusterkit.ops.inventory.model.fields import PYTHONS
from clusterkit.ops.inventory.strict import Model, none_as_empty

#: The newest draft that all common editors support.
_DRAFT: Final = "http://json-schema.org/draft-07/schema#"
_ANSIBLE: Final[dict[str, Any]] = {"patternProperties": {"^ansible_": {}}}


def documents(folder: Path) -> dict[Path, str]:
    """Map file paths in ``folder`` to the text of the JSON Schemas for group_vars/all.yml and hosts.yml."""
    return {
        folder / f"{name}.schema.json": json.dumps({"$schema": _DRAFT, **schema}, indent=2) + "\n"
        for name, schema in (("settings", _settings()), ("hosts", _hosts()))
    }


def descriptions(model: type) -> dict[str, str]:
    """Return the docstring of each field of ``model``, including inherited fields.

    Pydantic's `use_attribute_docstrings` would parse the source in every command, on import.
    """
    texts = {}
    for base in reversed(model.__mro__[: model.__mro__.index(Model)]):
        definition: Any = ast.parse(inspect.getsource(base)).body[0]
        for pair in pairwise(definition.body):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    texts[name] = inspect.cleandoc(text)
    return texts


class _Generator(GenerateJsonSchema):
    def model_schema(self, schema: Any) -> dict[str, Any]:
        generated, texts = super().model_schema(schema), descriptions(schema["cls"])
        for name in generated.get("properties", {}).keys() & texts.keys():
            generated["properties"][name]["description"] = texts[name]
        return generated

    def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ARG002 - a title would repeat the key
        return False

    def function_before_schema(self, schema: Any) -> dict[str, Any]:
        inner = super().function_before_schema(schema)
        may_be_empty = schema["function"]["function"] is none_as_empty
        return {"anyOf": [inner, {"type": "null"}]} if may_be_empty else inner


def _settings() -> dict[str, Any]:
    schema = Settings.model_json_schema(ref_template="#/definitions/{model}", schema_generator=_Generator)
    schema["definitions"] = schema.pop("$defs")
    # Any top-level key may be in another file, and every port has a computed default.
    del schema["required"], schema["definitions"]["Ports"]["required"]
    keys = schema["properties"]
    for name in ("app_source", "beat_scheduler"):
        keys[name] |= {"type": ["string", "array"], "items": {"type": "string"}}
    keys["python"] |= {"type": ["string", "number"], "enum": [*PYTHONS, *map(float, PYTHONS), ""]}
    return schema | _ANSIBLE


def _mapping(**properties: Any) -> dict[str, Any]:
    return {"type": ["object", "null"], "properties": properties, "additionalProperties": False}


def _hosts() -> dict[str, Any]:
    def text(description: str) -> dict[str, str]:
        return {"type": "string", "description": description}

    login = {
        "ansible_host": text("Address for SSH."),
        "ansible_user": text("User for SSH: root, or a user with passwordless sudo."),
    }
    address = {ADDRESS_VARIABLE: text("Address for other hosts and clients. Default: `ansible_host`.")}
    groups = _mapping(**{name: {"$ref": "#/definitions/Group"} for name in ("all", *GROUPS)})
    group = _mapping(
        hosts={"type": ["object", "null"], "additionalProperties": _mapping(**login, **address) | _ANSIBLE},
        children=groups | {"additionalProperties": {"$ref": "#/definitions/Group"}},
        vars=_mapping(**login) | _ANSIBLE,
    )
    return {"description": "The groups and hosts of `hosts.yml`.", **groups, "definitions": {"Group": group}}
