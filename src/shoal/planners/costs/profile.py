"""The profile file: measured layer times, which planners use as efficiencies.

``shoal plan --measure`` writes one entry per layer, micro-batch size, dtype and device kind. An entry applies to every
device of its kind, whatever its speed; the size nearest to the job's is used. The file also holds operator models from
``shoal probe --operators`` (`shoal.planners.costs.durations`) and planner results from ``shoal plan --learn``
(`shoal.planners.costs.experience`). For a job with ``plan.fuse``, ``--measure`` adds the gain from compiling.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from shoal.cluster import Cluster
from shoal.core.durations.curve import Curve
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners._cases import Case

if TYPE_CHECKING:
    from shoal.core.graph import Layer
    from shoal.core.graph.choice import Graph

Shapes = tuple[tuple[int, ...], ...]
"""The shapes of a layer's inputs for one sample, in graph order."""
Key = tuple[str, Shapes, int, str, str]
"""Layer, shapes, samples, dtype, kind of device."""

FORMAT: Literal[1] = 1
AGAIN = "run `shoal plan --measure` again"


class Timing(BaseModel):
    """One layer on one kind of device, forward and backward, for a micro-batch.

    Args:
        dtype: ``run.precision``.
        kind: torch device type, as in the cluster file.
        forward_s, backward_s: medians, in seconds.
        roofline_s: the time of both passes predicted from `flops_per_s` and `bytes_per_s`.
        flops_per_s, bytes_per_s: the device's speed in large matrix products and large copies.
        repeats: the number of measurements.
        host: the machine's name as in `shoal probe`, if recorded.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    layer: str
    inputs: Shapes
    samples: int = Field(ge=1)
    dtype: str
    kind: str
    forward_s: float = Field(ge=0)
    backward_s: float = Field(ge=0)
    roofline_s: float = Field(ge=0)
    flops_per_s: float = Field(gt=0)
    bytes_per_s: float = Field(gt=0)
    repeats: int = Field(ge=1)
    host: str | None = None

    @property
    def key(self) -> Key:
        return self.layer, self.inputs, self.samples, self.dtype, self.kind

    @property
    def seconds(self) -> float:
        return self.forward_s + self.backward_s

    @property
    def ratio(self) -> float:
        """Roofline time over measured time; 1 if either is zero. It exceeds 1 if the layer's data stays in cache."""
        return self.roofline_s / self.seconds if self.roofline_s and self.seconds else 1.0

    @property
    def efficiency(self) -> float:
        """`ratio` capped at 1, so that a plan never assumes more speed than the cluster file states."""
        return min(1.0, self.ratio)


class FusionTiming(BaseModel):
    """What compiling achieves on one kind of device: the measured ``plan.fuse_gain`` and ``plan.fuse_time``."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    kind: str
    dtype: str
    backend: str
    gain: float = Field(ge=0, lt=1)
    compile_s: float = Field(ge=0)

    @property
    def key(self) -> tuple[str, str, str]:
        return self.kind, self.dtype, self.backend


class Profile(BaseModel):
    """The whole file."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    format: Literal[1]
    entries: tuple[Timing, ...]
    operators: tuple[Curve, ...] = ()
    cases: tuple[Case, ...] = ()
    fusion: tuple[FusionTiming, ...] = ()

    @classmethod
    def of(
        cls,
        entries: Iterable[Timing] = (),
        operators: Iterable[Curve] = (),
        cases: Iterable[Case] = (),
        fusion: Iterable[FusionTiming] = (),
    ) -> Profile:
        return cls(
            format=FORMAT, entries=tuple(entries), operators=tuple(operators), cases=tuple(cases), fusion=tuple(fusion)
        )

    def merged(self, new: Profile) -> Profile:
        """The union of both profiles; `new` wins on equal keys."""
        entries = {timing.key: timing for timing in (*self.entries, *new.entries)}
        operators = {curve.key: curve for curve in (*self.operators, *new.operators)}
        cases = {case.key: case for case in (*self.cases, *new.cases)}
        fusion = {timing.key: timing for timing in (*self.fusion, *new.fusion)}
        return Profile.of(entries.values(), operators.values(), cases.values(), fusion.values())

    def as_text(self) -> str:
        """The file's JSON, with one line per entry, operator and case."""

        def lines(rows: Sequence[BaseModel]) -> str:
            return ",\n".join(f"  {row.model_dump_json(exclude_none=isinstance(row, Timing))}" for row in rows)

        optional = {"operators": self.operators, "cases": self.cases, "fusion": self.fusion}
        more = "".join(f',\n "{key}": [\n{lines(rows)}\n ]' for key, rows in optional.items() if rows)
        return f'{{\n "format": {FORMAT},\n "entries": [\n{lines(self.entries)}\n ]{more}\n}}\n'


def read(path: Path) -> Profile:
    """The profile at `path`.

    Raises:
        UserError: it cannot be read, or is no profile; names the key.
    """
    try:
        return Profile.model_validate_json(path.read_bytes())
    except OSError as error:
        raise UserError(
            f"cannot be read: {error.strerror}", file=str(path), hint="`shoal plan --measure` writes it"
        ) from None
    except ValidationError as failed:
        first = failed.errors(include_url=False)[0]
        key = ".".join(str(part) for part in first["loc"]) or None
        value = None if isinstance(first["input"], bytes | dict | list) else first["input"]
        hint = f"delete the file and {AGAIN}"
        raise UserError(f"not a profile: {first['msg']}", file=str(path), key=key, value=value, hint=hint) from None


def shapes_of(captured: Graph, layer: Layer) -> Shapes:
    """The shapes of the inputs of `layer`, including the batch and other layers' parameters."""
    graph = captured.graph
    wanted = {name for op in layer.ops for name in graph.by_name[op].inputs} - set(layer.ops)
    return tuple(captured.shape(op.name, 1) for op in graph.ops if op.name in wanted)


def nearest(timings: Iterable[Timing], samples: int) -> Timing:
    """The timing whose micro-batch size is nearest to `samples` by ratio; ties go to the smaller."""
    return min(timings, key=lambda timing: (abs(math.log(timing.samples / samples)), timing.samples))


def choose(
    timings: Sequence[Timing], shapes: Mapping[str, Shapes], *, samples: int, dtype: str, kind: str, file: str
) -> dict[str, Timing]:
    """Layer → its timing on devices of this kind.

    Args:
        shapes: layer → its input shapes, for all layers of the model.

    Raises:
        UserError: a layer has no matching entry. A partial profile would shift work to the unmeasured layers.
    """
    found = {}
    for layer, wanted in shapes.items():
        alike = [t for t in timings if (t.layer, t.dtype, t.kind) == (layer, dtype, kind)]
        fitting = [t for t in alike if t.inputs == wanted]
        if not fitting:
            problem = f"layer {layer!r} was not measured on {kind} in {dtype}"
            if alike:
                problem = f"layer {layer!r} reads {_text(wanted)} now, and was measured with {_text(alike[-1].inputs)}"
            raise UserError(problem, file=file, key="entries", hint=AGAIN)
        found[layer] = nearest(fitting, samples)
    return found


def named(job: Job) -> tuple[Path, Profile] | None:
    """The path and contents of the job's profile; None if it has none.

    Raises:
        UserError: it cannot be read.
    """
    if job.plan.profile is None:
        return None
    path = job.base / job.plan.profile
    if not path.is_file():
        raise job.error(
            "plan.profile", "no such file", hint="`shoal plan --measure` writes it, or `shoal probe --operators`"
        )
    return path, read(path)


def by_kind(job: Job, cluster: Cluster, captured: Graph) -> dict[str, dict[str, Timing]]:
    """Kind of device → layer → timing, for the kinds that are in the cluster and were measured.

    Empty if the job has no profile, or the profile holds only planner results.

    Raises:
        UserError: the profile cannot be read, or is of other layers or other devices.
    """
    found = named(job)
    if found is None or (found[1].cases and not found[1].entries):
        return {}
    path, timings = found[0], found[1].entries
    there, measured = {device.kind for device in cluster.devices}, {timing.kind for timing in timings}
    if not there & measured:
        problem = f"measured on {_list(measured)}, but the cluster has only {_list(there)}"
        raise UserError(
            problem, file=str(path), key="entries", hint="run `shoal plan --measure` there, or leave out the key"
        )
    shapes = {layer.name: shapes_of(captured, layer) for layer in captured.graph.layers}
    wanted = {"samples": job.batch.micro, "dtype": job.run.precision, "file": str(path)}
    return {kind: choose(timings, shapes, kind=kind, **wanted) for kind in sorted(there & measured)}


def efficiency(job: Job, cluster: Cluster, captured: Graph) -> dict[tuple[str, str], float]:
    """(layer, device) → fraction of the device's speed, for `Problem.efficiency`. Raises as `by_kind` does."""
    chosen = by_kind(job, cluster, captured)
    return {
        (layer, device.name): timing.efficiency
        for device in cluster.devices
        for layer, timing in chosen.get(device.kind, {}).items()
    }


def of_whole(chosen: Mapping[str, Timing], flops: float) -> float:
    """The fraction of the device's FLOP/s that the whole model attains, at most 1.

    Unlike a layer's efficiency, this counts memory traffic as lost time, because it scales costs given in FLOPs only.

    Args:
        flops: of the whole model, forward and backward, per sample.
    """
    possible = sum(timing.flops_per_s * timing.seconds / timing.samples for timing in chosen.values())
    return min(1.0, flops / possible) if possible and flops else 1.0


def _text(shapes: Shapes) -> str:
    return ", ".join("×".join(map(str, shape)) or "a number" for shape in shapes) or "nothing"


def _list(kinds: Iterable[str]) -> str:
    return ", ".join(sorted(kinds)) or "nothing"
