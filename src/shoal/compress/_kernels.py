"""Fused CPU kernels of the codecs, compiled by Numba. Only `shoal.compress._fused` imports this module.

Each kernel reads its input once, works on one block at a time in the L1 cache, and releases the GIL. Loops run over
slices from index 0, because LLVM vectorises a loop only if it can prove that no index is negative. Magnitudes are
compared as integers: the bits of non-negative floats have the same order, with infinity and NaN above all others.

Arguments are contiguous vectors whose sizes the caller has checked; nothing here checks an index.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.cpython.unsafe.numbers import trailing_zeros
from numba.extending import intrinsic
from numpy.typing import NDArray

type Floats = NDArray[np.float32]
type Bytes = NDArray[np.uint8]
type Bits = NDArray[np.int32]

_GROUP = 64
_INFINITY, _MAGNITUDE = 0x7F800000, 0x7FFFFFFF
_NIBBLE = 8


def _kernel[F: Callable[..., Any]](function: F) -> F:
    try:
        return cast(F, njit(nogil=True, error_model="numpy", cache=True)(function))
    except RuntimeError:  # no folder for the cache is writable
        return cast(F, njit(nogil=True, error_model="numpy")(function))


def _inlined[F: Callable[..., Any]](function: F) -> F:
    return cast(F, njit(inline="always", error_model="numpy")(function))


@_inlined
def _largest_bits(bits: Bits) -> np.int32:
    largest = np.int32(0)
    for i in range(bits.size):
        largest = max(largest, np.int32(bits[i] & _MAGNITUDE))
    return largest


@_kernel
def quantise(x: Floats, carried: Floats, error: Floats, block: int, levels: int, packed: Bytes, scales: Floats) -> None:
    """Write `packed` and `scales` as `Blockwise.pack` does; two elements share a byte if `levels` is 7.

    Unless `error` is empty, the input is `x` + `carried`, and `error` receives what the packet lacks of it.
    """
    feedback, half, top = error.size > 0, packed.size, np.float32(levels)
    source = error if feedback else x
    source_bits, scale_bits, quanta = source.view(np.int32), scales.view(np.int32), np.empty(block, np.int8)
    for b in range(scales.size):
        start, stop = b * block, min(x.size, (b + 1) * block)
        values = source[start:stop]
        if feedback:
            own, old = x[start:stop], carried[start:stop]
            for i in range(values.size):
                values[i] = own[i] + old[i]
        scale_bits[b] = _largest_bits(source_bits[start:stop])
        scale = scales[b]
        if 0 < scale_bits[b] < _INFINITY:
            for i in range(values.size):
                quanta[i] = np.int8(np.int32(np.rint(values[i] / scale * top)))
        else:
            quanta[:] = 0
        if feedback:
            for i in range(values.size):
                values[i] -= np.float32(quanta[i]) / top * scale
        low = packed[start : min(stop, half)]
        offset = _NIBBLE if levels == 7 else 0
        for i in range(low.size):
            low[i] = np.uint8(quanta[i] + offset)
        if stop > half:
            high, rest = packed[start + low.size - half : stop - half], quanta[low.size :]
            for i in range(high.size):
                high[i] |= np.uint8((rest[i] + _NIBBLE) << 4)


@_kernel
def is_below_levels(packed: Bytes, numel: int, levels: int) -> bool:
    """Whether an element has the one code that `quantise` never writes."""
    found = np.uint8(0)
    if levels != 7:
        for i in range(packed.size):
            found |= np.uint8(packed[i] == 128)
        return found != 0
    for i in range(numel // 2):
        found |= np.uint8((packed[i] & 15 == 0) | (packed[i] < 16))
    return found != 0 or packed[-1] & 15 == 0


@_kernel
def dequantise(packed: Bytes, scales: Floats, block: int, levels: int, out: Floats, add: bool) -> None:
    """Write the decoded vector to `out`, or add it."""
    half, top = packed.size, np.float32(levels)
    mask, offset = (15, _NIBBLE) if levels == 7 else (255, 0)
    quanta = np.empty(block, np.int8)
    for b in range(scales.size):
        start, stop = b * block, min(out.size, (b + 1) * block)
        low = packed[start : min(stop, half)]
        for i in range(low.size):
            quanta[i] = np.int8((low[i] & mask) - offset)
        if stop > half:
            high, rest = packed[start + low.size - half : stop - half], quanta[low.size :]
            for i in range(high.size):
                rest[i] = np.int8((high[i] >> 4) - _NIBBLE)
        values, scale = out[start:stop], scales[b]
        if add:
            for i in range(values.size):
                values[i] += np.float32(quanta[i]) / top * scale
        else:
            for i in range(values.size):
                values[i] = np.float32(quanta[i]) / top * scale


def _hadamard_in_registers(typing_context: Any, array: Any) -> Any:
    """Generate the unnormalised Hadamard transform of the first 64 values of an array, in place.

    LLVM does not vectorise the short butterflies of a loop, so they are written as shuffles of one vector, which it
    divides among the registers of whatever processor this is.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        floats, lanes = ir.VectorType(ir.FloatType(), _GROUP), ir.VectorType(ir.IntType(32), _GROUP)
        address = builder.bitcast(context.make_array(array)(context, builder, arguments[0]).data, floats.as_pointer())
        values = builder.load(address, align=4, typ=floats)
        for stride in (1, 2, 4, 8, 16, 32):
            partners = builder.shuffle_vector(values, values, lanes([i ^ stride for i in range(_GROUP)]))
            signs = floats([-1.0 if i & stride else 1.0 for i in range(_GROUP)])
            values = builder.fadd(partners, builder.fmul(values, signs))
        builder.store(values, address, align=4)

    return types.void(array), generate


_hadamard: Any = intrinsic(_hadamard_in_registers)


@_kernel
def rotate_and_quantise(x: Floats, factors: Floats, levels: int, quanta: Bytes, scales: Floats) -> None:
    """Multiply each group of 64 by `factors`, transform it, and round it to 0 … 2 `levels`."""
    group, top = np.empty(_GROUP, np.float32), np.float32(levels)
    bits, scale_bits = group.view(np.int32), scales.view(np.int32)
    for g in range(scales.size):
        values, codes = x[g * _GROUP :], quanta[g * _GROUP :]
        for i in range(group.size):
            group[i] = values[i] * factors[i]
        _hadamard(group)
        scale_bits[g] = _largest_bits(bits)
        scale = scales[g]
        if 0 < scale_bits[g] < _INFINITY:
            for i in range(group.size):
                codes[i] = np.uint8(np.int32(np.rint(group[i] / scale * top)) + levels)
        else:
            codes[:_GROUP] = levels
            scales[g] = 0.0 if scale_bits[g] == 0 else np.nan


@_kernel
def dequantise_and_rotate(
    quanta: Bytes, steps: Floats, factors: Floats, levels: int, largest: np.float32, out: Floats
) -> None:
    """The inverse of `rotate_and_quantise`. `steps` are the scales over `levels`; `largest` caps the magnitudes."""
    group = np.empty(_GROUP, np.float32)
    for g in range(steps.size):
        codes, values, step = quanta[g * _GROUP :], out[g * _GROUP :], steps[g]
        for i in range(group.size):
            group[i] = np.float32(np.int32(codes[i] - levels))
        _hadamard(group)
        for i in range(group.size):
            value = (group[i] * factors[i] + np.float32(0)) * step  # adding 0 turns -0 into 0, as a matrix product does
            value = largest if value > largest else value
            values[i] = -largest if value < -largest else value


def _marks_in_registers(typing_context: Any, array: Any, start: Any, least: Any) -> Any:
    """Generate one bit for each of the 64 elements from `start` on: whether its magnitude is at least `least`."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        lanes = ir.VectorType(ir.IntType(32), _GROUP)
        first = builder.gep(context.make_array(array)(context, builder, arguments[0]).data, [arguments[1]])
        values = builder.load(builder.bitcast(first, lanes.as_pointer()), align=4, typ=lanes)
        limit = builder.insert_element(lanes(None), arguments[2], ir.IntType(32)(0))
        limits = builder.shuffle_vector(limit, limit, lanes(None))
        reached = builder.icmp_signed(">=", builder.and_(values, lanes([_MAGNITUDE] * _GROUP)), limits)
        return builder.bitcast(reached, ir.IntType(_GROUP))

    return types.uint64(array, types.intp, types.int32), generate


_marks: Any = intrinsic(_marks_in_registers)


@_kernel
def at_least(bits: Bits, threshold: int, index: NDArray[np.int64], magnitudes: Bits) -> int:
    """Collect the ascending indices and the magnitudes of the elements whose magnitude is at least `threshold`.

    All are bits of floats, and NaN counts as infinity. Returns their number, or -1 if `index` may be too short.
    """
    found, least = 0, np.int32(threshold)
    last = np.zeros(_GROUP, np.int32)
    for start in range(0, bits.size, _GROUP):
        left = bits.size - start
        if left >= _GROUP:
            marks = _marks(bits, start, least)
        else:
            last[:left] = bits[start:]
            marks = _marks(last, 0, least) & ((np.uint64(1) << np.uint64(left)) - np.uint64(1))
        if found + _GROUP > index.size:
            return -1
        while marks:
            at = start + np.int64(trailing_zeros(marks))  # pyright: ignore[reportCallIssue, reportArgumentType]
            index[found], magnitudes[found] = at, min(bits[at] & _MAGNITUDE, _INFINITY)
            found, marks = found + 1, marks & (marks - np.uint64(1))
    return found
