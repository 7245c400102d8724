"""A service learns which of its variables to mask in events."""

from __future__ import annotations

from clusterkit.ops.inventory.app_variables import SecretSource
from clusterkit.runtime.masking import masker
from clusterkit.runtime.release.environment import file_value
from tests.unit.ops.config.roles.example import CLUSTER
from tests.unit.ops.config.roles.test_worker import service_of


def test_names_the_secrets_and_the_long_values_of_an_env_file_that_look_like_one() -> None:
    source = SecretSource.model_validate({"variable": "ANY"})
    cluster = CLUSTER.model_copy(update={"secrets": {"PIN": source, "CERT": source}, "env_file": ("a.env",)})
    variables = {"PIN": "1234", "CERT": file_value(b"a"), "LOG": "json"}
    variables |= {"KEY_PREFIX": "shop", "STRIPE_KEY": "a-long-enough-value"}
    assert service_of(variables, cluster)["environment"][masker.VARIABLE] == "@CERT PIN STRIPE_KEY"
    assert masker.VARIABLE not in service_of({"LOG": "json"})["environment"]
