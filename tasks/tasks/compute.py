"""CPU-bound example tasks: Fibonacci numbers, primes, a Monte Carlo estimate of pi, and Mandelbrot tiles."""

from __future__ import annotations

import base64
import math
import random
import sys
import time
import zlib
from array import array
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from clusterkit.runtime.errors import BadInputError
from tasks.app import app
from tasks.checks import checked

if TYPE_CHECKING:
    from collections.abc import Sequence

# Python refuses to print or parse integers of more than 4300 digits (sys.set_int_max_str_digits),
# so JSON cannot carry them; fibonacci(20_000) has 4180.
MAX_FIBONACCI = 20_000
MAX_NUMBERS = 200
# Below 2**64 the first twelve primes as bases make Miller-Rabin exact (Sorenson and Webster,
# "Strong pseudoprimes to twelve prime bases", 2015: exact below 3.18e23).
MAX_PRIME = 2**64 - 1
WITNESSES = (2, 3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37)
# The sieve uses one byte per number and needs the primes up to the square root of `stop`.
MAX_SIEVE_STOP = 10**12
MAX_SIEVE_SPAN = 10**7
# About 7 s a task (measured: 7.6 million samples a second).
MAX_SAMPLES = 50_000_000
MAX_TILE_SIDE = 512
MAX_TILES = 20_000
# About 17 s a task (measured: 11 million steps a second).
MAX_TILE_WORK = 200_000_000
# The squared escape radius (16), large enough for smooth shading.
ESCAPE = 256.0
PIXEL_MAX = 65_535

FibonacciIndex = Annotated[int, Field(ge=0, le=MAX_FIBONACCI)]
TileSide = Annotated[int, Field(ge=1, le=MAX_TILE_SIDE)]
Coordinate = Annotated[float, Field(ge=-10, le=10, allow_inf_nan=False)]


@app.task
@checked
def fibonacci(n: FibonacciIndex) -> int:
    """Return Fibonacci number `n` (0 to 20,000), where `fibonacci(0)` is 0."""
    return _fibonacci(n)


@app.task
@checked
def fibonacci_many(numbers: Annotated[list[FibonacciIndex], Field(max_length=MAX_NUMBERS)]) -> list[int]:
    """Return the Fibonacci number of each of up to 200 `numbers`, in order."""
    return [_fibonacci(n) for n in numbers]


@app.task
@checked
def is_prime(n: Annotated[int, Field(ge=0, le=MAX_PRIME)]) -> bool:
    """Return whether `n` (below 2**64) is prime. The test is deterministic."""
    if n < 2:  # noqa: PLR2004 - the definition
        return False
    for prime in WITNESSES:
        if n % prime == 0:
            return n == prime
    return all(_passes_miller_rabin(n, witness) for witness in WITNESSES)


@app.task
@checked
def count_primes(
    start: Annotated[int, Field(ge=0, le=MAX_SIEVE_STOP)],
    stop: Annotated[int, Field(ge=0, le=MAX_SIEVE_STOP)],
) -> int:
    """Count the primes in `range(start, stop)`. Limits: `stop - start` <= 10**7 and `stop` <= 10**12."""
    if stop - start > MAX_SIEVE_SPAN:
        message = f"count_primes: the range has {stop - start} numbers, at most {MAX_SIEVE_SPAN} in one task"
        raise ValueError(message)
    start = max(start, 2)
    if stop <= start:
        return 0
    return _sieve(start, stop).count(1)


@app.task(bind=True)
@checked
def count_primes_below(
    task: Any,
    stop: Annotated[int, Field(ge=0, le=MAX_SIEVE_STOP)],
    cursor: int = 0,
    count: int = 0,
    started: float | None = None,
) -> Any:
    """Count the primes below `stop` (at most 10**12) in batches. Return `primes`, and the `seconds` taken."""
    started = started or time.time()
    end = min(cursor + MAX_SIEVE_SPAN, stop)
    count += count_primes(cursor, end)
    if end == stop:
        return {"primes": count, "seconds": round(time.time() - started, 1)}
    task.update_state(state="PROGRESS", meta={"current": end, "total": stop})
    return task.replace(task.s(stop, cursor=end, count=count, started=started))


@app.task
@checked
def monte_carlo_pi(
    samples: Annotated[int, Field(ge=1, le=MAX_SAMPLES)],
    seed: Annotated[int, Field(ge=0, le=2**63 - 1)] = 0,
) -> dict[str, float]:
    """Estimate pi from `samples` random points. The same `seed` gives the same result.

    Return `pi`, `samples` and `inside` (the points inside the circle). Sum the counts to combine results.
    """
    dart = random.Random(seed).random  # noqa: S311 - not for cryptography
    inside = sum(1 for _ in range(samples) if dart() ** 2 + dart() ** 2 <= 1.0)
    return {"inside": inside, "samples": samples, "pi": 4 * inside / samples}


@app.task
@checked
def mandelbrot_tile(
    corner: Annotated[list[Coordinate], Field(min_length=2, max_length=2)],
    step: Annotated[float, Field(gt=0, le=10, allow_inf_nan=False)],
    width: TileSide,
    height: TileSide,
    iterations: Annotated[int, Field(ge=1, le=100_000)] = 256,
) -> dict[str, int | str]:
    """Compute ``width`` x ``height`` pixels of the Mandelbrot set.

    ``corner`` is the upper left pixel as [real, imaginary], and ``step`` is the distance between pixels.
    Decode the result with ``tile_pixels``. The result for 512 x 512 pixels is smaller than 0.7 MB.
    """
    if fault := _too_much_work(width, height, iterations):
        raise ValueError(f"mandelbrot_tile: {fault}")
    left, top = corner
    values = array("H")
    for row in range(height):
        imaginary = top - row * step
        values.extend(_shade(left + column * step, imaginary, iterations) for column in range(width))
    if sys.byteorder == "little":
        values.byteswap()
    pixels = base64.b64encode(zlib.compress(values.tobytes())).decode("ascii")
    return {"width": width, "height": height, "pixels": pixels}


def plan_tiles(
    width: int, height: int, tile: int, view: Sequence[float], iterations: int
) -> dict[tuple[int, int], dict[str, Any]]:
    """Split an image into tiles: map each tile's top left pixel (x, y) to arguments of `mandelbrot_tile`.

    `view` is the image's centre (real, imaginary) and its width in the complex plane. Raise `BadInputError`
    if a size is invalid or there would be more than 20,000 tiles.
    """
    if not (1 <= tile <= MAX_TILE_SIDE and width >= 1 and height >= 1):
        raise BadInputError(
            f"invalid size: a tile is 1 to {MAX_TILE_SIDE} pixels wide, and an image is at least 1 x 1"
        )
    if (tiles := -(-width // tile) * -(-height // tile)) > MAX_TILES:
        raise BadInputError(
            f"the image needs {tiles} tiles, but the limit is {MAX_TILES}: choose larger ones"
        )
    if fault := _too_much_work(min(tile, width), min(tile, height), iterations):
        raise BadInputError(fault)
    real, imaginary, span = view
    step = span / width
    left, top = real - step * (width - 1) / 2, imaginary + step * (height - 1) / 2
    return {
        (x, y): {
            "corner": [left + x * step, top - y * step],
            "step": step,
            "width": min(tile, width - x),
            "height": min(tile, height - y),
            "iterations": iterations,
        }
        for y in range(0, height, tile)
        for x in range(0, width, tile)
    }


def tile_pixels(tile: dict[str, int | str]) -> array[int]:
    """Decode a `mandelbrot_tile` result into pixels, row by row: 0 inside the set, else 1 to 65,535."""
    values = array("H", zlib.decompress(base64.b64decode(str(tile["pixels"]))))
    if sys.byteorder == "little":
        values.byteswap()
    return values


def _too_much_work(width: int, height: int, iterations: int) -> str:
    if (work := width * height * iterations) <= MAX_TILE_WORK:
        return ""
    return (
        f"a tile of {width} x {height} pixels of {iterations} iterations takes {work} steps, "
        f"at most {MAX_TILE_WORK} in one task: choose smaller tiles"
    )


def _fibonacci(n: int) -> int:
    current, following = 0, 1
    for _ in range(n):
        current, following = following, current + following
    return current


def _passes_miller_rabin(n: int, witness: int) -> bool:
    """Run one Miller-Rabin round on an odd ``n``. A result of False proves that ``n`` is composite."""
    twos = ((n - 1) & (1 - n)).bit_length() - 1
    power = pow(witness, (n - 1) >> twos, n)
    if power in (1, n - 1):
        return True
    for _ in range(twos - 1):
        power = power * power % n
        if power == n - 1:
            return True
    return False


def _sieve(start: int, stop: int) -> bytearray:
    """Return one byte per number in `range(start, stop)`, 1 for a prime. `start` must be at least 2."""
    root = math.isqrt(stop - 1)
    small = bytearray([1]) * (root + 1)
    marks = bytearray([1]) * (stop - start)
    for number in range(2, root + 1):
        if not small[number]:
            continue
        small[number * number :: number] = bytes(len(range(number * number, root + 1, number)))
        first = max(number * number, -(-start // number) * number)
        marks[first - start :: number] = bytes(len(range(first, stop, number)))
    return marks


def _shade(real: float, imaginary: float, iterations: int) -> int:
    """Return a pixel's value: its escape time, interpolated between iterations."""
    if _surely_inside(real, imaginary):
        return 0
    x = y = x2 = y2 = 0.0
    for iteration in range(iterations):
        y = 2 * x * y + imaginary
        x = x2 - y2 + real
        x2, y2 = x * x, y * y
        if x2 + y2 > ESCAPE:
            stayed = iteration + 1 - math.log2(math.log2(x2 + y2) / math.log2(ESCAPE))
            share = min(max(stayed / iterations, 0.0), 1.0)
            return 1 + round(share * (PIXEL_MAX - 1))
    return 0


def _surely_inside(real: float, imaginary: float) -> bool:
    """Return whether a point is in the main cardioid or the period-2 bulb, which never escape."""
    square = imaginary * imaginary
    q = (real - 0.25) ** 2 + square
    return q * (q + real - 0.25) <= square / 4 or (real + 1) ** 2 + square <= 1 / 16
