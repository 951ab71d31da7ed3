"""The job's schema, loading, validation and template. Unknown keys are rejected; quantities carry units.

Strategy options stay unvalidated in their table (`extra`) until a run is built (`Job.options`), so that loading a job
never imports torch.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, Field, PrivateAttr, ValidationError, model_validator

from shoal.errors import UserError
from shoal.job import migrations
from shoal.job.adapters import continuing, is_adapter
from shoal.job.data import Data, is_private
from shoal.job.model import Model
from shoal.job.tables import (
    AUTO,
    Batch,
    Compression,
    Keep,
    Mix,
    Optim,
    Planning,
    Run,
    Schedule,
    Simulate,
    Table,
)
from shoal.job.tables.rewards import Grpo
from shoal.utils import imports, registry, schema, toml
from shoal.utils.files import Source, check
from shoal.utils.toml import KeyPath
from shoal.utils.units import FILE, WrongValueError

FUSED_PASS_TOKENS = 4096
"""The least tokens of a default micro-batch under ``model.kernels = "fused"``."""
OPTION_TABLES = {
    "optim": "optimizer",
    "mixing": "mixing",
    "planners": "plan",
    "compress": "compress",
    "topology": "topology",
}
"""Extension point → its table in `Job.defaults`, for those whose options affect the results of a run."""
_TEMPLATE_HEAD = """\
What to train, how, and for how long. Every key is optional and is shown with its default.
Quantities carry their unit: "15 s", "4 MiB". A commented-out key shows an example.
Check the job with `shoal simulate job.toml`; run it with `shoal train job.toml`."""


class Job(Table):  # noqa: PLW1641 (it holds dicts, so it has no hash)
    """What to train, how, and for how long."""

    name: str = Field(
        default="job",
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$",
        description="Names the folder of the runs: letters, digits, dots, dashes and underscores.",
    )
    folder: str = Field(
        default_factory=os.getcwd,
        examples=["."],
        description="Base folder for relative paths and your own modules (default: the folder of this file).",
    )
    cluster: str | None = Field(
        default=None,
        examples=["cluster.toml"],
        description="Path of the cluster file. Without this key or --cluster, the job runs on this machine alone.",
    )
    model: Model = Field(default_factory=Model)
    data: Data = Field(default_factory=Data)
    grpo: Grpo = Field(default_factory=Grpo)
    batch: Batch = Field(default_factory=Batch)
    optimizer: Optim = Field(default_factory=Optim)
    schedule: Schedule = Field(default_factory=Schedule)
    mixing: Mix = Field(default_factory=Mix)
    plan: Planning = Field(default_factory=Planning)
    memory: Keep = Field(default_factory=Keep)
    compress: Compression = Field(default_factory=Compression)
    run: Run = Field(default_factory=Run)
    simulate: Simulate = Field(default_factory=Simulate)
    defaults: dict[str, dict[str, dict[str, Any]]] | None = Field(
        default=None,
        examples=[{"optimizer": {"adamw": {"betas": [0.9, 0.999]}}}],
        description="Written into a run's job: by table and strategy, the values of the options that were not given."
        " They take the place of the strategy's own defaults.",
    )

    _source: Source | None = PrivateAttr(None)
    _options: dict[str, BaseModel] | None = PrivateAttr(None)
    _by_mixing: tuple[Job, ...] | None = PrivateAttr(None)
    _mixing_at: KeyPath = PrivateAttr(("mixing",))
    _inputs: Path | None = PrivateAttr(None)

    @model_validator(mode="before")
    @classmethod
    def _default_tokenizer(cls, given: Any) -> Any:
        """Default to a pretrained model's own tokenizer."""
        model, data = (given.get(name, {}) for name in ("model", "data")) if isinstance(given, dict) else ({}, {})
        folder = model.get("pretrained") if isinstance(model, dict) else getattr(model, "pretrained", None)
        if folder is None or not isinstance(data, dict) or "tokenizer" in data:
            return given
        return {**given, "data": {**data, "tokenizer": folder}}

    @model_validator(mode="before")
    @classmethod
    def _default_codec(cls, given: Any) -> Any:
        """The default codec of a pretrained model, whose activations have outliers that other codecs destroy."""
        model, table = (given.get(name, {}) for name in ("model", "compress")) if isinstance(given, dict) else ({}, {})
        pretrained = model.get("pretrained") if isinstance(model, dict) else getattr(model, "pretrained", None)
        if pretrained is None or not isinstance(table, dict) or table.keys() & {"name", "gradients"}:
            return given
        if table.get("policy") != "adaptive":
            return {**given, "compress": {**table, "name": AUTO}}
        shared = {key: value for key, value in table.items() if key != "values"}  # an option of top-k alone
        return {**given, "compress": {**shared, "name": "rotated"}}

    @model_validator(mode="before")
    @classmethod
    def _default_mixing(cls, given: Any) -> Any:
        """Private data is trained on with federated averaging."""
        data, mixing = (given.get(name, {}) for name in ("data", "mixing")) if isinstance(given, dict) else ({}, {})
        if not is_private(data) or not isinstance(mixing, dict):
            return given
        return {**given, "mixing": {"name": "federated", **mixing}}

    @model_validator(mode="after")
    def _default_micro(self) -> Job:
        """Fill a pass with short windows. The key stays unset, so planners may lower it."""
        batch = self.batch
        if self.model.kernels == "fused" and "micro" not in batch.model_fields_set:
            micro = max(batch.micro, min(batch.size, FUSED_PASS_TOKENS // self.data.sequence))
            vars(self)["batch"] = batch.model_construct(batch.model_fields_set, **{**dict(batch), "micro": micro})
        return self

    @model_validator(mode="after")
    def _data_stays_private(self) -> Job:
        if not self.data.private:
            return self
        if self.plan.name != "data-parallel":
            problem = "it may send activations of private data to other members, who could reconstruct the records"
            raise WrongValueError(problem, 'write "data-parallel"', key="plan.name")
        if self.mixing.undecided or self.mixing.group:
            problem = "with private data, all parameters are synchronised by one federated algorithm"
            raise WrongValueError(problem, "leave it out", key="mixing.group" if self.mixing.group else "mixing.name")
        return self

    @model_validator(mode="after")
    def _rewards_are_used(self) -> Job:
        if self.grpo.rewards and self.model.task not in (AUTO, "grpo"):
            raise WrongValueError("this task does not learn from rewards", "leave it out", key="model.task")
        return self

    @model_validator(mode="after")
    def _objective_is_used(self) -> Job:
        if self.plan.objective != "time" and (self.mixing.policy is None or self.plan.name != "data-parallel"):
            problem = 'only used with mixing.policy and plan.name = "data-parallel"'
            raise WrongValueError(problem, "set those, or leave this key out", key="plan.objective")
        return self

    def __eq__(self, other: object) -> bool:
        """Compare content, ignoring the file that it came from."""
        return isinstance(other, Job) and self.model_dump() == other.model_dump()

    @property
    def base(self) -> Path:
        """Absolute base folder for relative paths and the user's modules."""
        return Path(self.folder)

    @property
    def inputs(self) -> Path | None:
        """For the job of a run, the folder in which that run keeps its inputs; see `shoal.core.inputs`."""
        return self._inputs

    def with_values(self, values: Mapping[str, Any]) -> Self:
        """A copy with new values for dotted keys, such as ``{"run.steps": 20}``. They are not validated."""
        return with_values(self, values)

    def with_inputs(self, inputs: Path | None) -> Self:
        copied = self.model_copy()
        copied._inputs = inputs
        return copied

    @property
    def options(self) -> Mapping[str, BaseModel]:
        """Extension point → validated options of the job's strategy. Cached; see `validate_options`."""
        if self._options is None:
            self._options = validate_options(self)
            for part in self.by_mixing[:-1]:
                part.options  # noqa: B018 (checks them)
        return self._options

    @property
    def by_mixing(self) -> Sequence[Job]:
        """One copy of this job per synchronisation algorithm: each of ``mixing.group`` in order, then the one for the
        remaining parameters. Just the job itself if there are no groups."""
        if not self.mixing.group:
            return (self,)
        if self._by_mixing is None:
            parts = list[Job]()
            for k, group in enumerate(self.mixing.group):
                table = {"name": group.name, "topology": group.topology, "bucket": self.mixing.bucket, **group.extra}
                parts.append(self.model_copy(update={"mixing": Mix.model_validate(table)}))
                parts[-1]._mixing_at = ("mixing", "group", k)
            rest = self.mixing.model_copy(update={"group": None})
            self._by_mixing = (*parts, self.model_copy(update={"mixing": rest}))
        return self._by_mixing

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        copied = super().model_copy(update=update, deep=deep)
        copied._options = copied._by_mixing = None  # it may name other strategies
        return copied

    @property
    def source(self) -> Source:
        """The parsed file, with the position of each key."""
        return self._source or Source(raw=self.model_dump(context=FILE))

    def error(self, key: str, problem: str, *, hint: str = "", shown: bool = True) -> UserError:
        """An error about `key` (``"run.steps"``) with its file, line and value."""
        at = self.place(tuple(key.split("."))) if key.startswith("mixing.") else key
        return self.source.error(at, problem, hint=hint, shown=shown)

    def place(self, path: KeyPath) -> KeyPath:
        """The file path of the key `path`. For a job of `by_mixing`, mixing keys are in their group's table."""
        return (*self._mixing_at, *path[1:]) if path[0] == "mixing" else path

    def check_peers(self, peers: Sequence[str]) -> None:
        """Check the device names in the job against the cluster's.

        Raises:
            UserError: no device has the straggler's name.
        """
        straggler = self.simulate.straggler
        if straggler is not None and straggler not in peers:
            raise self.error("simulate.straggler", "no such device", hint=schema.nearest(straggler, list(peers)))


def with_values[T: BaseModel](table: T, values: Mapping[str, Any]) -> T:
    """As `Job.with_values`, also for one of a job's tables."""
    for key, value in values.items():
        name, _, inner_key = key.partition(".")
        replacement = with_values(getattr(table, name), {inner_key: value}) if inner_key else value
        table = table.model_copy(update={name: replacement})
    return table


def load(path: str | Path, overrides: Sequence[str] = ()) -> Job:
    """Load the job file at `path`.

    Args:
        overrides: ``"run.steps=20"``, as given to ``--set``.

    Raises:
        UserError: lists every problem with its file, line, key, value and hint.
    """
    return from_source(Source.read(path, overrides=overrides))


def from_source(source: Source) -> Job:
    """Build the job from a parsed file. Errors as for `load`."""
    source = migrations.job_source(source)
    job = source.validate(Job)
    folder = Path(source.file).parent / (job.folder if "folder" in job.model_fields_set else ".")
    if job.model.pretrained is not None and is_adapter(adapter := folder.resolve() / job.model.pretrained):
        source = continuing(source, adapter, folder.resolve())
        job = source.validate(Job)
    placed = job.model_copy(update={"folder": str(folder.resolve())})
    placed._source = source
    return placed


def dump(job: Job) -> str:
    """`job` as a complete job file, every key written out; it loads back to an equal job from any folder."""
    tables = job.model_dump(context=FILE, exclude_none=True)
    return "# A complete job: every key, with the value that was used.\n" + toml.dumps(tables)


def validate_options(job: Job) -> dict[str, BaseModel]:
    """Validate the names and options of all strategies of `job`. `Job.options` caches the result.

    Called when a run is built, since it imports the strategies, and torch with them.

    Returns:
        Extension point → the validated options, for each strategy that has an ``Options`` model.

    Raises:
        UserError: an unknown strategy, an unknown option or an invalid value.
    """
    problems = _name_problems(job, "transport", "run.transport", job.run.transport)
    problems += _name_problems(job, "schedule", "plan.schedule", job.plan.schedule)
    validated: dict[str, BaseModel] = {}
    context = FILE if job.source.file else None
    for kind, at, chosen in _strategies(job):
        name, _ = registry.split(chosen)
        wrong = _name_problems(job, kind, ".".join(at if isinstance(chosen, str) else (*at, "name")), name)
        problems += wrong
        if wrong:
            continue
        try:
            options = registry.options(kind, with_recorded_options(job, kind, chosen), context=context)
        except ValidationError as failed:
            problems += job.source.problems(
                failed, type(job), at=job.place(at), options=registry.options_model(kind, name)
            )
        else:
            if options is not None:
                validated[kind] = options
    check(problems, file=job.source.file)
    return validated


def _strategies(job: Job) -> Iterator[tuple[str, tuple[str, ...], registry.Chosen]]:
    """The extension point, the place in the file and the table of each strategy that `job` has chosen."""
    yield "optim", ("optimizer",), job.optimizer.chosen
    yield "mixing", ("mixing",), job.mixing.chosen
    yield "planners", ("plan",), job.plan.chosen
    if job.memory.name != AUTO:
        yield "memory", ("memory",), job.memory.chosen
    if job.compress.name != AUTO:
        yield "compress", ("compress",), job.compress.chosen
    if job.mixing.topology is not None:
        yield "topology", ("mixing", "topology"), job.mixing.topology


def with_recorded_options(job: Job, kind: str, chosen: registry.Chosen) -> registry.Chosen:
    """`chosen` with those of `Job.defaults` that are no longer the strategy's own.

    Raises:
        pydantic.ValidationError: `chosen` has an unknown option or an invalid value.
    """
    name, given = registry.split(chosen)
    recorded = (job.defaults or {}).get(OPTION_TABLES.get(kind, ""), {}).get(name)
    if not recorded or (options := registry.options(kind, chosen)) is None:
        return chosen
    unset = type(options).model_fields.keys() - given.keys()
    current = _default_options(options)
    changed = {key: value for key, value in recorded.items() if key in unset and value != current.get(key)}
    return {"name": name, **changed, **given} if changed else chosen


def _default_options(options: BaseModel) -> dict[str, Any]:
    """Those of the `options` that were not given, as a job file would have them."""
    return options.model_dump(mode="json", context=FILE, exclude=options.model_fields_set, exclude_none=True)


def with_default_options(job: Job) -> Job:
    """`job` with the `Job.defaults` of those of its strategies that are part of Shoal."""
    defaults = dict[str, dict[str, dict[str, Any]]]()
    for part in job.by_mixing:
        for kind, _, chosen in _strategies(part):
            name, _ = registry.split(chosen)
            if kind in OPTION_TABLES and ":" not in name:
                table = OPTION_TABLES[kind]
                recorded = (job.defaults or {}).get(table, {}).get(name, {})
                if values := _default_options(part.options[kind]) | recorded:
                    defaults.setdefault(table, {}).setdefault(name, {}).update(values)
    return job.with_values({"defaults": defaults or None})


def _name_problems(job: Job, kind: str, key: str, name: str) -> list[UserError]:
    """The error in a strategy's name, as a list of at most one."""
    known = registry.names(kind)
    if name in known:
        return []
    if ":" not in name:
        return [job.error(key, f"no such {kind}", hint=schema.nearest(name, known))]
    imports.append_to_path(job.base)
    try:
        registry.strategy(kind, name)
    except UserError as error:
        return [job.error(key, error.problem, hint=error.hint or "write package.module:name")]
    return []


def template() -> str:
    """The commented ``job.toml`` that ``shoal init`` writes, with every key, its meaning and its default."""
    return schema.template(Job, head=_TEMPLATE_HEAD)
