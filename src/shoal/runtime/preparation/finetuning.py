"""Chooses a fine-tuning job for a model and its data, with the reason for each value."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from shoal.core import loading, prompts, resolution
from shoal.core.checks import with_checked_model
from shoal.core.inputs import has_prompts
from shoal.core.loading import with_steps
from shoal.core.tasks import load_task, task_of
from shoal.data import Corpus
from shoal.data.accounting import TRAINING, accounting_of
from shoal.data.chat import load_template
from shoal.data.chat.formatted import Frame
from shoal.data.chat.reply_format import THINKING
from shoal.data.hub_datasets import names as dataset_names
from shoal.data.packing import DYNAMIC, Packed
from shoal.data.tasks.prompts import answer_lengths
from shoal.data.tokenizer import RENDERING
from shoal.data.turns import USER, Turn
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.job import from_source
from shoal.job.paths import absolute, value_of
from shoal.models import dequantized, freezing, hugging_face
from shoal.models.untrained_tokens import output_head, untrained
from shoal.runtime.preparation import data_names, model_kinds, resuming
from shoal.runtime.preparation.arrangement import Arranger
from shoal.runtime.preparation.devices import warn_of_unusable_gpus
from shoal.runtime.preparation.holding import FROZEN, Holder, kernel_hints, this_machine
from shoal.runtime.preparation.interpretation import Invocation, interpret
from shoal.runtime.preparation.job_writing import Setting, job_text
from shoal.runtime.preparation.slots import Slot
from shoal.runtime.worker import RunFolder
from shoal.tasks import Task
from shoal.tasks._families import Policy
from shoal.utils import added_tokens, toml
from shoal.utils.files import Source
from shoal.utils.text import count, plural

LONGEST = 2048
"""The longest sequence that is chosen. Attention's cost grows with it, so a longer one is the user's decision."""
LONGEST_ANSWER = 1024
"""Likewise, of an answer that is rewarded."""
TEXT_SEQUENCE = 512
"""The sequence length for plain text, which has no length of its own."""
SHORTEST_WINDOW = 32
SMALL_MODEL = 150e6
"""A model with fewer parameters trains all of them, if that is usual for its task."""
EVALUATED = 128
"""Held-out samples per evaluation."""
EVALUATION_SHARE = 0.05
FEWEST_EVALUATIONS = 3
MOST_EVALUATIONS = 10
"""After the first step, a run evaluates as often as that share of its time allows, within these bounds."""
EXPECTED_MEMBERS = 4
"""In a private run or on a cluster, a batch has at least a sample for each of this many machines. Otherwise it may be
smaller, since on little data more steps reach a lower loss."""
PRIVATE_STEPS = 20
"""The fewest steps with private data: the first ones pass while the members join."""
_KEPT_ON_RESUME = ("data.source", "data.fields", "data.labels", "data.sequence", "model.task", "model.add_tokens")


class _Draft:
    """A job in the making. What the user has set is never replaced."""

    def __init__(self, given: Source) -> None:
        self.source = given
        self.reasons: dict[str, str] = {}

    def has(self, *keys: str) -> bool:
        return any(self.source.value(tuple(key.split("."))) is not None for key in keys)

    def default(self, key: str, value: Any, reason: str) -> None:
        if not self.has(key):
            self.revise(key, value, reason)

    def revise(self, key: str, value: Any, reason: str) -> None:
        """As `default`, but it also replaces an earlier choice."""
        if key in self.reasons or not self.has(key):
            self.source = _with(self.source, key, value)
            self.reasons[key] = reason

    def job(self) -> Job:
        """The job so far."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", Notice)
            return published.pinned(from_source(self.source), weights=False)

    def any_job(self) -> Job:
        """The job so far, before its source is known."""
        if self.has("data.source"):
            return self.job()
        return _Draft(_with(self.source, "data.source", "records")).job()

    def settings(self) -> list[Setting]:
        return [Setting(key, value, self.reasons.get(key, "")) for key, value in _leaves(self.source.raw)]


@resolution.resolving()
def choose(
    model: str,
    data: Sequence[str],
    overrides: Sequence[str] = (),
    *,
    shares_data: bool = False,
    private: bool = False,
    workers: int | None = None,
    memory_bytes: float | None = None,
    resumed_in: Path | None = None,
    class_names: Mapping[str, Sequence[str]] = MappingProxyType({}),
    options: Sequence[str] = (),
    trains: bool = True,
    starts: bool = True,
) -> list[Setting]:
    """The settings of a job that fine-tunes `model` on `data`. Paths are relative to the working folder.

    Reads the data and the model's configuration. The weights are needed only for a base model with a chat template.

    Args:
        model: a name on the Hugging Face Hub, or a folder.
        data: files, folders, globs or names of datasets on the Hub, as in ``data.validation``.
        overrides: ``"optimizer.lr=1e-4"``, as given to ``--set``. The other values adapt to them.
        shares_data: other machines will join, and train on the same data.
        private: other machines will train on their own data, and receive nothing of `data`.
        workers: on this machine, if the user has asked for a number.
        memory_bytes: the user's limit per worker, if any.
        resumed_in: the folder of runs, if one of them is resumed. It keeps its way of reading and packing the data.
        class_names: by field, the names of the classes that the data has as numbers.
        options: the command's other words, which an error repeats when it lists commands.
        trains: the job will run here. Otherwise no weights are read, and this machine's memory does not matter.
        starts: the job will start at once, so a model that this machine cannot hold is refused.

    Raises:
        UserError: the model, the data or an override cannot be used.
    """
    model_kinds.check_path(model)
    if trains:
        warn_of_unusable_gpus()
    name = "private" if private else _name_of(data[0])  # members see it
    tables = {"name": name, "model": {"pretrained": model}, "data": {"files": list(data)}}
    given = Source.parse(toml.dumps(tables), file="", overrides=overrides)
    if given.value(("data", "files")) != list(data):
        raise UserError("it would replace DATA", key="data.files", hint="name the files as DATA instead")
    draft = _Draft(replace(given, lines={}))
    if private:
        draft.default("data.private", True, "each member trains on its own data, and sends only updates")
        if draft.source.value(("data", "private")) is not True:
            raise UserError("it contradicts --private", key="data.private", hint="leave it out")
    if draft.has("model.adapt"):
        draft.default("model.adapt.name", "lora", "its settings are given")
    as_typed = draft.any_job()
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows them
        stored_jobs = _stored_jobs(as_typed, resumed_in, hosted=shares_data or private)
    stored = next(iter(stored_jobs), None)
    class_names = {**_choose_files(draft, as_typed, stored_jobs), **class_names}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # they are about trial values; the run repeats those that hold
        resumed = stored if stored is not None and _has_same_inputs(draft.any_job(), stored) else None
        invocation = Invocation(model=model, data=data, overrides=overrides, class_names=class_names, options=options)
        task = _choose_reading(draft, invocation, resumed)
        _choose_sequence(draft, task)
        _choose_answer_length(draft, stored)
        windowed = stored if stored is not None and stored.data.pack is True else None
        if windowed is None:
            _choose_packing(draft, task)
        base = loading.base_skeleton(draft.job())
        _choose_adapter(draft, task, base, resumed, shares_data=shares_data)
        _choose_learning_rate(draft, task, base)
        checked = with_checked_model(draft.job())
        corpus = loading.preview(checked).corpus  # an adapter that does not fit the model is refused here
    if not checked.data.pack:
        draft.revise("data.pack", False, "packed records might affect each other in this architecture")
    if private and (labels := getattr(corpus, "labels", None)):
        draft.default("data.labels", labels, "sent to all members; add any class that only they have")
    members = EXPECTED_MEMBERS if private or draft.has("cluster") else 1
    if shares_data and windowed is not None:
        members = min(EXPECTED_MEMBERS, windowed.batch.size)  # as released versions chose it for a hosted run
    _choose_length(draft, task, corpus, least_batch=max(members, workers or len(Slot.here().gpus)))
    if "batch.size" in draft.reasons and not private and (stored is None or stored.batch.adjustable):
        draft.default("batch.adjustable", True, "a large group of friends may take a multiple of the size")
    _choose_evaluations(draft, corpus, stored)
    if task.defaults.sample_tokens:
        draft.default("run.sample", task.defaults.sample_tokens, "tokens of a sample before and after training")
    if stored is not None:
        _keep_arrangement(draft, stored)
    elif trains:
        _choose_arrangement(draft, 1 if private else workers, memory_bytes, must_fit=starts and not shares_data)
    if resumed is None and trains:
        _choose_trained_tokens(draft, corpus)  # it may download the weights
    draft.job()  # checks the chosen values against the given ones
    return draft.settings()


def _name_of(path: str) -> str:
    """A job's name from that of its data."""
    if (dataset := dataset_names.parse(path)) is not None:
        name = dataset.short
    else:
        name = Path(re.split(r"[*?]", path)[0] or ".").resolve().name.partition(".")[0]
    return re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-_")[:60] or "finetune"


def _stored_jobs(job: Job, runs: Path | None, *, hosted: bool) -> list[Job]:
    """Those of the runs of this name, the newest first."""
    if runs is None:
        return []
    with suppress(OSError):  # reported when the run is prepared
        folders = RunFolder.newest_first(runs, resuming.run_name(job, "open" if hosted else "processes"))
        return [stored for stored in map(resuming.stored_job, folders) if stored is not None]
    return []


def _choose_files(draft: _Draft, job: Job, stored_jobs: Sequence[Job]) -> dict[str, Sequence[str]]:
    """Put the copies of datasets in the place of their names, and return the names of their classes by field."""
    classes = dict[str, Sequence[str]]()
    for key, local in data_names.localised(job, stored_jobs).items():
        draft.source = _with(draft.source, key, local.paths)
        if local.datasets:
            draft.reasons[key] = f"from the Hub: {' '.join(str(copy.dataset) for copy in local.datasets)}"
        for copy in local.datasets:
            classes = {**copy.classes, **classes}
            if copy.dataset.fields:  # they have selected the images of the copy, which has no fields
                table = {name: value for name, value in draft.source.value(("data",)).items() if name != "fields"}
                draft.source = _with(draft.source, "data", table)
    return classes


def _has_same_inputs(job: Job, stored: Job) -> bool:
    is_same_model = Path(job.model.pretrained or "").name == Path(stored.model.pretrained or "").name
    return is_same_model and absolute(job.data.files, job.base) == absolute(stored.data.files, stored.base)


def _choose_reading(draft: _Draft, invocation: Invocation, resumed: Job | None) -> Task:
    """Set how the data is read, and return the task. A run that is `resumed` goes on reading it in the same way."""
    if resumed is None:
        choices = interpret(draft.any_job(), invocation, source=draft.source.value(("data", "source")))
    else:
        values = {key: value_of(resumed, key) for key in _KEPT_ON_RESUME}
        values["data.held_out"] = 0 if resumed.data.held_out == 0 else None
        values["data.rendering"] = None if resumed.data.rendering == RENDERING else resumed.data.rendering
        choices = {key: (value, "as in the run that is resumed") for key, value in values.items() if value is not None}
    for key, (value, reason) in choices.items():
        draft.default(key, value, reason)
    task = load_task(draft.job())
    draft.revise("model.task", task.name, task.purpose)
    return task


def _choose_sequence(draft: _Draft, task: Task) -> None:
    job = draft.job()
    if job.data.source == "images" or draft.has("data.sequence"):
        return
    config = published.configuration(job)
    config = config.get("text_config") or config
    known = [config.get(key) for key in ("max_position_embeddings", "n_positions", "max_seq_len")]
    longest = min([LONGEST, *(value for value in known if isinstance(value, int) and value > 1)])
    if job.data.source == "files":
        _choose_window(draft, longest)
        return
    accounting = None
    if job.data.source == "records":
        accounting = accounting_of(_measured_records(draft, longest))
    if accounting is None or not accounting.lengths:
        draft.default("data.sequence", min(TEXT_SEQUENCE, longest), "tokens in a window of text")
        return
    needed = accounting.length(1.0)
    share = "every record"
    if needed > max(1.5 * accounting.length(0.99), 256) and task.defaults.truncates_outliers:
        needed = accounting.length(0.99)
        share = "99 % of the records"
    sequence = min(longest, 32 * math.ceil(needed / 32))
    reason = f"holds {share}" if needed <= longest else f"the longest record has {accounting.length(1.0):,} tokens"
    draft.default("data.sequence", sequence, reason)


def _choose_answer_length(draft: _Draft, resumed: Job | None) -> None:
    """A truncated answer earns no built-in reward, so answers get more room than the data's own need."""
    job = draft.job()
    if task_of(job) != "grpo" or draft.has("grpo.max_tokens"):
        return
    if resumed is not None:
        length = resumed.grpo.max_tokens
        reason = "as in the run that is resumed"
    elif _reasons_first(job):
        length = LONGEST_ANSWER
        reason = "the model reasons first, unless data.variables.enable_thinking is false"
    else:
        lengths = sorted(answer_lengths(loading.load_corpus(job)))
        usual = lengths[int(0.95 * len(lengths))]
        length = max(job.grpo.max_tokens, min(LONGEST_ANSWER, 32 * math.ceil(1.25 * usual / 32)))
        reason = f"95 % of the data's answers have at most {usual:,} tokens"
    if length != job.grpo.max_tokens:
        draft.default("grpo.max_tokens", length, reason)


def _reasons_first(job: Job) -> bool:
    """Whether the job's prompts differ from those with thinking off."""
    prompting = prompts.prompting(job, loading.load_corpus(job))
    question = [Turn(role=USER, content="Why?")]
    with suppress(ValueError):
        return prompting.ids(question) != prompting.ids(question, variables={THINKING: False})
    return False


def _measured_records(draft: _Draft, longest: int) -> Corpus:
    try:
        return loading.load_corpus(draft.job().with_values({"data.sequence": longest}))
    except UserError as error:
        if error.key != "data.held_out" or draft.has("data.held_out"):
            raise
    draft.default("data.held_out", 0, "there are too few records to hold any out")
    return loading.load_corpus(draft.job().with_values({"data.sequence": longest}))


def _choose_window(draft: _Draft, longest: int) -> None:
    """For plain text: the longest window that both the training and the held-out text fill."""
    lengths = [min(longest, TEXT_SEQUENCE)]
    while lengths[-1] > SHORTEST_WINDOW:
        lengths.append(lengths[-1] // 2)
    length = _first_fitting(draft.job(), lengths)
    if length is None and not draft.has("data.held_out", "data.validation"):
        draft.default("data.held_out", 0, "there is too little text to hold any out")
        length = _first_fitting(draft.job(), lengths)
    reason = "tokens in a window of text" if length == lengths[0] else "the text is too short for longer windows"
    draft.default("data.sequence", length or lengths[-1], reason)


def _first_fitting(job: Job, lengths: Sequence[int]) -> int | None:
    for length in lengths:
        try:
            loading.load_corpus(job.with_values({"data.sequence": length}))
        except UserError as error:
            if error.key not in ("data.sequence", "data.held_out", "data.validation"):
                raise
        else:
            return length
    return None


def _choose_trained_tokens(draft: _Draft, corpus: Corpus) -> None:
    """With a frozen head, a model could not learn to end its answers with a token that it has never been trained on."""
    job = draft.job()
    if job.model.adapt.name != "lora" or job.model.adapt.initial is not None or not has_prompts(corpus):
        return
    tokenizer = prompts.tokenizer_of(job)
    template = load_template(job.data.template, tokenizer, job.base)
    end_token = template.endings.answer
    written = Frame(template).tokens
    if end_token not in written or end_token in (job.model.add_tokens or ()):
        return
    ids = added_tokens.vocabulary(job.base / published.tokenizer(job))
    config = published.configuration(job)
    config |= config.get("text_config") or {}
    ends = config.get("eos_token_id")
    if ids.get(end_token) in (ends if isinstance(ends, list) else [ends, None]):
        return
    sources = hugging_face.sources_in(published.model_folder(job, weights=True))
    shape = (config.get("vocab_size", 0), config.get("hidden_size", 0))
    special = [ids[token] for token in tokenizer.added]
    if not untrained(output_head(sources, shape), shape, [ids[end_token]], special):
        return
    untrained_ids = untrained(sources, shape, [ids[token] for token in written], special)
    tokens = [token for token in written if ids[token] in untrained_ids]
    if draft.has("model.add_tokens"):
        problem = f"the model has never learned {end_token}, so its answers would not end"
        raise UserError(problem, key="model.add_tokens", hint=f"add {', '.join(map(toml.inline, tokens))}")
    draft.default("model.add_tokens", tokens, "the model has never learned these tokens of its chat template")


def _choose_packing(draft: _Draft, task: Task) -> None:
    """An operator graph needs batches of one shape, and members with private data do not divide their steps."""
    job = draft.job()
    if job.data.source == "records" and task.continues_text and job.plan.execution != "graph" and not job.data.private:
        draft.default("data.pack", DYNAMIC, "each micro-batch is one row of records")


def _choose_adapter(draft: _Draft, task: Task, base: Any, resumed: Job | None, *, shares_data: bool) -> None:
    parameters = sum(parameter.numel() for parameter in base.parameters())
    amount = f"{count(parameters)} parameters"
    if draft.job().model.adapt.initial is None:
        frozen = sum(parameter.numel() for parameter in freezing.matching(base, draft.job().model.freeze or ()))
        if frozen and parameters - frozen < SMALL_MODEL and not isinstance(task, Policy):  # that needs an adapter
            draft.default("model.adapt.name", "none", f"{count(parameters - frozen)} of {amount} are not frozen")
        if task.defaults.small_models_whole and parameters < SMALL_MODEL and not shares_data:
            draft.default("model.adapt.name", "none", f"all {amount} are trained")
        draft.default("model.adapt.name", "lora", f"the {amount} stay frozen")
        if draft.job().model.adapt.name == "lora":
            draft.default("model.adapt.rank", task.defaults.rank, "raise it if the model underfits")
            draft.default("model.adapt.alpha", 32.0, "the same learning rate suits any rank")
    else:
        draft.default("model.adapt.name", "lora", "the given adapter is trained further")
    job = draft.job()
    quantization = dequantized.settings_in(published.configuration(job))
    if job.model.adapt.name == "lora" and quantization.get("load_in_4bit") and resumed is None:
        hints = [hint for gpu in Slot.here().gpus[:1] for hint in kernel_hints(gpu.kind)]
        draft.default(FROZEN, "nf4", "; ".join(["the model is published in 4 bits", *hints]))


def _keep_arrangement(draft: _Draft, resumed: Job) -> None:
    """The free memory may have changed, so it is not decided again."""
    job = draft.job()
    keys = ["plan.name", FROZEN] if job.model.adapt.name == "lora" else ["plan.name"]
    for key in keys:
        was_decided = key == FROZEN and resumed.cluster is None and resumed.plan.name == "data-parallel"
        if was_decided or value_of(resumed, key) != value_of(job, key):
            draft.default(key, value_of(resumed, key), "as in the run that is resumed")


def _choose_arrangement(draft: _Draft, workers: int | None, memory_bytes: float | None, *, must_fit: bool) -> None:
    """A job with a cluster file or with a planner that cuts the model is not meant for this machine alone."""
    job = draft.job()
    if job.cluster is not None or job.plan.name != "data-parallel":
        return
    may_quantise = job.model.adapt.name == "lora" and not draft.has(FROZEN)
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows those that hold
        job = with_steps(with_checked_model(job))
        machine = this_machine(job, workers, memory_bytes)
        try:
            holder = Holder(Arranger(job))
            decision = holder.decide(machine, may_quantise=may_quantise, may_split=not draft.has("plan.name"))
        except UserError:
            return  # the run reports it, unless it only lacked the weights
        if must_fit and not decision.fits:
            decision = holder.last_resort(machine, may_quantise=may_quantise)
    settings = decision.settings or ({FROZEN: "published"} if may_quantise else {})
    reason = decision.text
    for key, value in settings.items():
        draft.default(key, value, reason)
        reason = "as above"


def _choose_learning_rate(draft: _Draft, task: Task, model: Any) -> None:
    lora = draft.job().model.adapt.name == "lora"
    width = getattr(model.config.get_text_config(), "hidden_size", None)
    rate, reason = task.learning_rate(width if isinstance(width, int) else None, adapter=lora)
    draft.default("optimizer.lr", float(f"{rate:.0e}"), reason)
    draft.default("optimizer.clip", 1.0, "limits the effect of an unusual batch")


def _choose_length(draft: _Draft, task: Task, corpus: Corpus, *, least_batch: int) -> None:
    samples = len(corpus.train)
    accounting = accounting_of(corpus)
    counted = accounting is not None and accounting.unit == "record" and TRAINING in accounting.kept
    records = max(samples, accounting.kept[TRAINING].count) if accounting and counted else samples
    if accounting and accounting.further_samples and isinstance(corpus.train, Packed):
        counted = False  # of a conversation that is split, each sample is as much work as a record
        records = len(corpus.train.kept)
    unit = "record" if counted else "sample"
    per_step = task.defaults.records_per_step * (1 if records < 2_000 else 2)
    batch = max(least_batch, per_step * samples // records, draft.source.value(("batch", "micro")) or 1)
    about = "samples"
    if records > samples:
        about = f"about {batch * records / samples:.0f} {unit}s"
    elif counted and records == samples:
        about = "records"
    draft.default("batch.size", batch, f"{about} per step")
    if not draft.has("run.steps"):
        epochs = epochs_for(records)
        passes = f"passes over {plural(records, unit)}"
        if (job := draft.job()).data.private and job.data.split is None:
            steps = max(PRIVATE_STEPS, math.ceil(epochs * job.data.min_members * samples / job.batch.size))
            draft.default("run.steps", steps, f"at least {epochs} {passes} at each member")
        else:
            draft.default("run.epochs", epochs, passes)
    job = with_steps(draft.job())
    steps = job.run.steps
    if job.data.private and job.mixing.name == "federated":
        draft.default("mixing.period", max(1, min(20, steps // 10)), "local steps between two averages")
    draft.default("schedule.warmup", min(100, steps // 20), f"of {plural(steps, 'step')}")
    draft.default("run.log_every", max(1, min(10, steps // 10)), "steps between progress lines")


def _choose_evaluations(draft: _Draft, corpus: Corpus, resumed: Job | None) -> None:
    job = with_steps(draft.job())
    if not len(corpus.held_out):
        if job.run.patience:
            hint = "leave it out, or give --validation"
            raise UserError("no data is held out to stop by", key="run.patience", value=job.run.patience, hint=hint)
        return
    samples = min(len(corpus.held_out), EVALUATED)
    if resumed is not None and not resumed.run.keep_best and not job.run.keep_best:
        draft.default("run.eval_every", resumed.run.eval_every, "as in the run that is resumed")
    else:
        draft.default("run.eval_every", _evaluation_period(job, samples), "steps between evaluations")
        objective = load_task(job).objective
        best = f"highest held-out {objective}" if objective else "lowest held-out loss"
        draft.default("run.keep_best", True, f"the checkpoint with the {best} is kept and used")
    draft.default("run.eval_batches", samples, "at most this many micro-batches of held-out data")


def _evaluation_period(job: Job, samples: int) -> int:
    cost_in_steps = samples / (3 * job.batch.size)  # a forward pass is about a third of a step
    count = min(MOST_EVALUATIONS, max(FEWEST_EVALUATIONS, int(EVALUATION_SHARE * job.run.steps / cost_in_steps)))
    round_steps = getattr(job.options.get("mixing"), "period", 1) if job.data.private else 1
    return round_steps * math.ceil(job.run.steps / (count * round_steps))


def epochs_for(records: int) -> int:
    """The passes over so many records that are chosen."""
    if records < 2_000:
        return 3
    return 2 if records < 20_000 else 1


def chosen_job(settings: Sequence[Setting]) -> Job:
    """The job that these settings give, with its model pinned and checked."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # the run shows them
        return with_checked_model(_Draft(Source.parse(job_text(settings), file="")).job())


def _with(source: Source, key: str, value: Any) -> Source:
    def placed(table: Mapping[str, Any], path: Sequence[str]) -> dict[str, Any]:
        inner = table.get(path[0], {})
        if len(path) > 1 and not isinstance(inner, Mapping):
            raise source.error(key.rpartition(".")[0], "must be a table")
        return {**table, path[0]: placed(inner, path[1:]) if len(path) > 1 else value}

    return replace(source, raw=placed(source.raw, key.split(".")))


def _leaves(table: Mapping[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _leaves(value, (*path, name))
        else:
            yield toml.dotted((*path, name)), value


def default_workers(settings: Sequence[Setting]) -> int | None:
    """One worker on a machine without GPUs, which then holds the model once; otherwise as for any job."""
    planned = any(setting.key in ("cluster", "plan.name") for setting in settings)
    return None if planned or Slot.here().gpus else 1
