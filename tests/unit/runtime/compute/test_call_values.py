"""An executor's values arrive as they were sent, or are refused."""

from __future__ import annotations

import base64
import enum
import hashlib
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, NamedTuple
from unittest import mock
from zoneinfo import ZoneInfo

import numpy as np
import pytest
import pytz
from celery import Celery
from dateutil import tz
from hypothesis import HealthCheck, given, settings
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


class Point(NamedTuple):
    """A subclass of tuple."""

    x: int


class Described:
    """kombu writes what `__json__` returns."""

    def __json__(self) -> str:
        return "described"


ZONES = st.sampled_from(
    [
        *(
            None,
            UTC,
            timezone(timedelta(hours=1)),
            timezone(timedelta(hours=1), "CET"),
            ZoneInfo("Europe/Berlin"),
        ),
        *(timezone(timedelta(seconds=-1, microseconds=5)), timezone(timedelta(microseconds=5))),
        *(pytz.timezone("Europe/Berlin"), tz.gettz("Europe/Berlin")),
    ]
)
KEYS = st.none() | st.integers() | st.sampled_from(["1", "__type__", "__value__"]) | st.tuples(st.booleans())
ARRAYS = arrays.arrays(arrays.scalar_dtypes(), arrays.array_shapes(min_dims=0, min_side=0, max_side=2))
LEAVES = st.one_of(
    KEYS,
    st.floats(),
    st.text(max_size=3),
    st.lists(st.sampled_from(["\ud83d", "\ude00", "\U0001f600", "\\", "ud83d"]), max_size=3).map("".join),
    st.binary(max_size=3),
    st.dates(),
    st.datetimes(timezones=ZONES.filter(lambda zone: not isinstance(zone, pytz.BaseTzInfo))),
    st.builds(time, st.integers(0, 23), tzinfo=ZONES, fold=st.integers(0, 1)),
    st.timedeltas(),
    st.decimals(),
    st.uuids(),
    st.tuples(st.sampled_from([Path, PurePosixPath, PureWindowsPath]), st.text("a/.:\\", max_size=4)).map(
        lambda pair: pair[0](pair[1])
    ),
    ARRAYS,
    st.builds(
        np.ma.MaskedArray, ARRAYS, st.sampled_from([np.ma.nomask, True, False]), hard_mask=st.booleans()
    ),
    st.sampled_from(
        [np.ma.masked, np.ma.array([1, 2], mask=[1, 0], fill_value=7), np.ma.array(["abc"], fill_value="a")]
    ),
    st.sampled_from([Point(1), Described(), 1j, range(2), {1}, bytearray(1), deque([1]), Fraction(1, 3)]),
)
FACTORIES = st.sampled_from([None, list, int, Counter, set, lambda: 1])
VALUES = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.tuples(inner, inner),
        st.dictionaries(KEYS, inner, max_size=3),
        st.dictionaries(KEYS, inner, max_size=2).map(OrderedDict),
        st.dictionaries(KEYS, inner, max_size=2).map(frozendict),
        st.builds(defaultdict, FACTORIES, st.dictionaries(KEYS, inner, max_size=2)),
        st.lists(KEYS, max_size=3).map(Counter),
    ),
    max_leaves=4,
)


def sent(value: Any, codec: call_values.Encoding = EXACT, room: int = calls.CHUNK_SIZE) -> Any:
    return decoded(attachments.fitted(calls.to_json([value], codec), room), codec)[0]


def decoded(encoded: attachments.Encoded, codec: call_values.Encoding = EXACT) -> list[Any]:
    text, attached = attachments.unpacked(attachments.packed(encoded))
    stored = {value.name: value.data for value in encoded.stored}
    reader = attachments.Reader(attached, lambda name, _: memoryview(bytearray(stored[name])))
    return codec.restore(call_values.parse(text, reader))


def described(value: Any) -> Any:
    """Return all that a program can observe of ``value``, with its types."""
    if isinstance(value, Mapping):
        return type(value), getattr(value, "default_factory", 0), described([*map(list, value.items())])
    if isinstance(value, list | tuple):
        return type(value), [*map(described, value)]
    if type(value) is np.ma.MaskedArray:
        return described(["masked", value.data, value.mask, value.fill_value, value.hardmask])
    if isinstance(value, np.ndarray) and value is not np.ma.masked:
        return type(value), value.dtype, value.shape, value.tobytes()
    return type(value), repr(value)


def test_a_generated_value_arrives_exactly_or_is_refused() -> None:
    outcomes = Counter[str]()

    @settings(max_examples=400, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
    @given(VALUES, st.booleans())
    def send(value: Any, is_large: bool) -> None:
        limits = {"SMALLEST": 1, "LARGE": 1} if is_large else {"LARGE": attachments.LARGE}
        try:
            with mock.patch.multiple(attachments, **limits):
                received = sent(value, room=0 if is_large else calls.CHUNK_SIZE)
        except BadInputError:
            outcomes["refused"] += 1
            with pytest.raises(BadInputError):
                calls.check_json([value])
        else:
            outcomes["equal"] += 1
            assert described(received) == described(value)

    send()
    assert outcomes["equal"] > 3 * outcomes["refused"] > 0


@pytest.mark.parametrize(
    "value",
    [
        frozendict({1: (2, 3)}),
        defaultdict(list, {1: [2]}),
        timedelta(-1, 2, 3),
        Path("/a/b"),
        np.ma.array([1, 2, 3], "i1", mask=[0, 1, 0]),
        time(1, tzinfo=ZoneInfo("Europe/Berlin")),
        datetime(2027, 1, 5, tzinfo=timezone(timedelta(hours=1), "CET"), fold=1),
        "\U0001f600 \ud83d",
    ],
    ids=lambda value: type(value).__name__,
)
def test_these_values_are_not_refused(value: Any) -> None:
    assert described(sent(value)) == described(value)


def test_a_type_that_the_app_has_registered_with_kombu_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_encoders", "_decoders"):
        monkeypatch.setattr(kombu_json, name, dict(getattr(kombu_json, name)))
    kombu_json.register_type(Fraction, "fraction", str, Fraction)
    kombu_json.register_type(range, None, list)
    assert sent(Fraction(1, 3)) == Fraction(1, 3)
    for changed in (range(2), type("Share", (Fraction,), {})(1, 3)):
        with pytest.raises(BadInputError, match="would not arrive as it is"):
            sent(changed)


@pytest.mark.parametrize("rows", [2, attachments.LARGE // 8], ids=["small", "large"])
@pytest.mark.parametrize("codec", [EXACT, PICKLED], ids=lambda codec: codec.name)
def test_a_write_to_a_memmap_raises(codec: call_values.Encoding, rows: int, tmp_path: Path) -> None:
    mapped = np.memmap(tmp_path / "output", "f8", "w+", shape=(rows, 2))
    mapped[:] = np.arange(rows * 2).reshape(rows, 2)
    for view in (mapped, mapped.T, mapped[:, 1], np.asarray(mapped)):
        received = sent(view, codec)
        assert described(received) == described(view)
        with pytest.raises(ValueError, match="read-only"):
            received[0] = 1
    for private in (mapped.copy(), np.memmap(tmp_path / "output", "f8", "c")):
        sent(private, codec)[0] = 1


@pytest.mark.parametrize("codec", [EXACT, PICKLED], ids=lambda codec: codec.name)
@pytest.mark.parametrize("items", [attachments.LARGE, 2**22 + 2], ids=["bytes", "huge pages"])
def test_calls_share_the_snapshot_of_a_large_array_until_it_changes(
    codec: call_values.Encoding, items: int
) -> None:
    array = np.zeros(items, "M8[s]")[::2]
    first, second = (calls.to_json([[array, number]], codec) for number in range(2))
    array[12_345] = 1
    third = calls.to_json([[array, 2]], codec)
    assert first.stored == second.stored != third.stored
    assert first.inline_size < 1_000
    assert [value.name for value in third.stored] == [hashlib.sha256(third.stored[0].data).hexdigest()]
    assert [decoded(call, codec)[0][0][12_345].astype(int) for call in (first, third)] == [0, 1]


@pytest.mark.parametrize("size", [0, -1, "8"])
def test_refuses_a_large_value_without_a_size(size: Any) -> None:
    text = json.dumps([{"__type__": attachments.STORED, "__value__": ["name", size]}])
    with pytest.raises(ValueError, match="cannot exist"):
        decoded(attachments.Encoded(text))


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


@pytest.mark.parametrize(
    "value",
    [
        Point(1),
        type("Timestamp", (datetime,), {})(2027, 1, 5),
        type("Day", (date,), {})(2027, 1, 5),
        type("Price", (Decimal,), {})("0.5"),
        defaultdict(lambda: 1),
        Described(),
        datetime(2027, 1, 5, tzinfo=tz.gettz("Europe/Berlin")),
        "\ud83d\ude00",
        enum.IntEnum("Size", "small").small,
        {Point(1): 2},
        np.array([None]),
        np.zeros(1, [("x", object)]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_refuses_what_json_would_change(value: Any) -> None:
    for encode in (calls.check_json, calls.to_json):
        with pytest.raises(BadInputError, match=r"convert (it|them)"):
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
    with pytest.raises(TypeError, match="its data and its mask"):
        numpy_values.encode(np.ma.array([1], mask=[True]))


@pytest.mark.parametrize("index", [slice(None), 0], ids=["array", "scalar"])
def test_a_view_carries_no_bytes_of_the_columns_that_it_omits(index: Any) -> None:
    table = np.array([(1, b"private", (2.5,))] * 2, [("id", "i4"), ("iban", "S8"), ("point", [("x", "f8")])])
    view = table[["id", "point"]][index]
    fields = numpy_values.encode(view, memoryview)
    assert b"private" not in bytes(fields["data"])
    assert numpy_values.decode(fields).tolist() == view.tolist()
