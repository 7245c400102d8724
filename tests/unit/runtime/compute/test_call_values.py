"""An executor's values arrive as they were sent, or are refused."""

from __future__ import annotations

import base64
import enum
import json
import sys
from collections import Counter, OrderedDict, defaultdict
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from unittest import mock
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from celery import Celery
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from kombu.utils import json as kombu_json

from clusterkit.runtime import script
from clusterkit.runtime.compat.app import numpy_types
from clusterkit.runtime.compute import attachments, call_values, calls
from clusterkit.runtime.compute.call_values import EXACT, PICKLED
from clusterkit.runtime.contract import numpy_values
from clusterkit.runtime.core.store.encoding import EncodingBackend
from clusterkit.runtime.errors import BadInputError, NotCallableError

KEYS = st.none() | st.integers() | st.sampled_from(["1", "__type__", "__value__"]) | st.tuples(st.booleans())
VALUES = st.recursive(
    KEYS
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3)
    | st.dates()
    | st.decimals(allow_nan=False),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(KEYS, inner, max_size=3)
        | st.dictionaries(KEYS, inner, max_size=2).map(OrderedDict)
        | st.lists(KEYS, max_size=3).map(Counter)
    ),
    max_leaves=8,
)


def sent(value: Any) -> Any:
    return decoded(calls.to_json([value]))[0]


def decoded(encoded: attachments.Encoded, codec: call_values.Encoding = EXACT) -> list[Any]:
    text, attached = attachments.unpacked(attachments.packed(*encoded))
    return codec.restore(call_values.parse(text, attachments.Reader(attached)))


@settings(max_examples=100, derandomize=True, deadline=None)
@given(VALUES)
def test_containers_keep_their_types_and_keys(value: Any) -> None:
    assert repr(sent(value)) == repr(value)


def test_a_dict_that_looks_like_an_envelope_stays_a_dict() -> None:
    value = {"__type__": "clusterkit.tuple", "__value__": [1]}
    assert sent(value) == value


@settings(max_examples=40, derandomize=True, deadline=None)
@given(
    arrays.arrays(arrays.nested_dtypes(max_leaves=3), arrays.array_shapes(min_dims=0, min_side=0, max_side=3))
)
def test_arrays_keep_their_type_shape_and_items(array: Any) -> None:
    values = (array, array.T, array[::2] if array.ndim else array)
    with mock.patch.object(attachments, "SMALLEST", 0):
        attached = sent(values)
    for value, received in zip(values * 2, sent(values) + attached, strict=True):
        assert (type(received), received.dtype, received.shape) == (np.ndarray, value.dtype, value.shape)
        assert repr(received.tolist()) == repr(value.tolist())
        assert received.flags.writeable
        assert received.flags.fnc == value.flags.fnc


@pytest.mark.parametrize(
    "scalar",
    [
        np.int64(3),
        np.float64(0.5),
        np.float32("nan"),
        np.True_,
        np.str_(""),
        np.str_("a"),
        np.bytes_(b"b"),
        np.complex128(1j),
        np.datetime64("2026-02-28"),
        np.zeros(1, [("x", "i4")])[0],
    ],
    ids=repr,
)
def test_scalars_keep_their_type(scalar: Any) -> None:
    assert repr(sent({"x": scalar})) == repr({"x": scalar})


def test_renaming_the_fields_of_a_received_array_changes_no_other() -> None:
    array = np.zeros(1, [("x", "i4")])
    sent(array).dtype.names = ("y",)
    assert sent(array).dtype.names == ("x",)


def test_each_of_several_arrays_keeps_its_place() -> None:
    value = [{"b": np.arange(2), "a": (np.ones(1), b"x")}, {np.int8(1): np.int8(2)}, np.zeros(0)]
    assert repr(sent(value)) == repr(value)


@pytest.mark.parametrize("codec", [EXACT, PICKLED], ids=lambda codec: codec.name)
def test_attachments_keep_their_places_when_lists_are_joined(codec: call_values.Encoding) -> None:
    first, second, third = (np.arange(2**11 + extra) * extra for extra in (1, 2, 3))
    values = [{"b": first, "a": (np.ones(1), second)}, "\0", {2: third, 1: first}]
    encoded = attachments.joined([codec.encode([value]) for value in values])
    assert len(encoded.text) < 2_000
    np.testing.assert_equal(decoded(encoded, codec), values)


@pytest.mark.parametrize("size", [9, -1, "8", None])
def test_refuses_a_reference_to_a_missing_attachment(size: Any) -> None:
    text = json.dumps([{"__type__": attachments.MARKER, "__value__": size}])
    with pytest.raises(ValueError, match="is missing"):
        decoded(attachments.Encoded(text, (bytes(8),)))


class Point(NamedTuple):
    """A subclass of tuple."""

    x: int


@pytest.mark.parametrize(
    "value",
    [
        Point(1),
        type("Timestamp", (datetime,), {})(2027, 1, 5),
        type("Day", (date,), {})(2027, 1, 5),
        type("Price", (Decimal,), {})("0.5"),
        defaultdict(list),
        enum.IntEnum("Size", "small").small,
        {Point(1): 2},
        np.array([None]),
        np.zeros(1, [("x", object)]),
        np.ma.array([1], mask=[True]),
    ],
    ids=repr,
)
def test_refuses_what_json_would_change(value: Any) -> None:
    for encode in (calls.check_json, calls.to_json):
        with pytest.raises(BadInputError, match="convert it"):
            encode([[value]])


def test_times_keep_their_types_and_zones() -> None:
    repeated_hour = datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    values = [repeated_hour, {repeated_hour.astimezone(UTC): date(2027, 1, 5)}, Decimal("0.50")]
    assert repr(decoded(EXACT.encode(values))) == repr(values)


def test_refuses_a_cycle() -> None:
    cycle: list[Any] = []
    cycle += [cycle, cycle]
    with pytest.raises(BadInputError, match="recursion"):
        calls.check_json(cycle)


@pytest.mark.parametrize(
    ("dtype", "shape", "reason"),
    [
        ("'|O'", [1], "Python objects"),
        ("[('x', '|O')]", [1], "Python objects"),
        ("'T'", [1], "Python objects"),
        ("'<f8'", [2], "do not fit"),
        ("'<f8'", [-1, -1], "negative"),
        ("len('')", [1], "malformed"),
        ("'<f8'", 1, "malformed"),
    ],
)
def test_decodes_neither_objects_nor_malformed_arrays(dtype: str, shape: Any, reason: str) -> None:
    fields = {"dtype": dtype, "shape": shape, "order": "C", "data": base64.b64encode(bytes(8)).decode()}
    with pytest.raises(ValueError, match=reason):
        numpy_values.decode(fields)


def test_the_apps_own_form_of_an_array_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_encoders", "_decoders"):
        monkeypatch.setattr(kombu_json, name, dict(getattr(kombu_json, name)))
    numpy_types.patch_numpy_types()
    assert repr(kombu_json.loads(kombu_json.dumps(np.arange(2)))) == "array([0, 1])"
    assert EncodingBackend.preview(None, np.arange(2)) == "array([0, 1])", "not the bytes, beside a pickle"
    kombu_json.register_type(np.ndarray, None, np.ndarray.tolist)
    assert kombu_json.dumps(np.arange(2)) == "[0, 1]"


def test_a_script_prints_every_item_of_an_array() -> None:
    text = json.dumps([np.arange(2_000), np.longdouble(0.5)], default=script._printable)
    assert json.loads(text) == [list(range(2_000)), "0.5"]


def test_calls_with_one_large_argument_send_it_rarely_and_each_get_a_copy() -> None:
    large = bytearray(10_000)
    encoded = PICKLED.encode([[large, number] for number in range(300)])
    assert encoded.size < 5 * len(large)
    received = list(PICKLED.restore_apart(call_values.parse(encoded.text)))
    assert received == [[large, number] for number in range(300)]
    assert len({id(argument) for argument, _ in received}) == 300


def test_only_bytecode_needs_the_same_python(monkeypatch: pytest.MonkeyPatch) -> None:
    by_name, by_value = (json.loads(PICKLED.dumps([function])) for function in (len, lambda: 1))
    monkeypatch.setattr(call_values, "_PYTHON", "cpython-399")
    assert PICKLED.restore(by_name) == [len]
    with pytest.raises(NotCallableError, match=f"{sys.implementation.cache_tag} cannot run on cpython-399"):
        PICKLED.restore(by_value)


@pytest.mark.parametrize("name", ["pickle", "yaml", ["pickle"]])
def test_a_worker_refuses_an_encoding_that_is_not_allowed(name: Any) -> None:
    with pytest.raises(NotCallableError):
        call_values.of_message(Celery(set_as_current=False), name)


def test_the_advice_for_a_masked_array_does_not_drop_its_mask() -> None:
    with pytest.raises(TypeError, match="filled"):
        numpy_values.encode(np.ma.array([1], mask=[True]))


@pytest.mark.parametrize("index", [slice(None), 0], ids=["array", "scalar"])
def test_a_view_carries_no_bytes_of_the_columns_that_it_omits(index: Any) -> None:
    table = np.array([(1, b"private", (2.5,))] * 2, [("id", "i4"), ("iban", "S8"), ("point", [("x", "f8")])])
    view = table[["id", "point"]][index]
    fields = numpy_values.encode(view, memoryview)
    assert b"private" not in bytes(fields["data"])
    assert numpy_values.decode(fields).tolist() == view.tolist()
