"""Chooses a pretraining job for a corpus, with the reason for each value."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from shoal.core import loading, prompts
from shoal.data import Corpus
from shoal.data.shards import ShardedCorpus, Sources, surveyed
from shoal.data.shards.corpus import unrepeated_samples
from shoal.data.shards.sources import name_of
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.phases import of_model
from shoal.models.trained import sources
from shoal.preparation.choices.corpus import choose_corpus, has_ready_tokens
from shoal.preparation.choices.draft import Draft, with_value
from shoal.preparation.devices import warn_of_unusable_gpus
from shoal.preparation.finetuning import draft_for, name_implied_mixing
from shoal.preparation.initial_weights import own_tokenizer, refuse_other_tokenizer
from shoal.preparation.job_writing import Setting
from shoal.preparation.pretraining import dial as dials
from shoal.preparation.pretraining import mixtures, phases, scaling
from shoal.preparation.pretraining.dial import Dial, Prediction, StepTime
from shoal.preparation.pretraining.earlier_run import EarlierRun
from shoal.preparation.pretraining.scaling import MOST_PASSES, SIZE_TOLERANCE, Recipe, Shape
from shoal.preparation.pretraining.settings import recipe_for, set_model, set_training
from shoal.preparation.pretraining.tokenizers import trained_tokenizer
from shoal.utils import progress
from shoal.utils.text import count

EVALUATIONS = 10
"""The most of a run."""
FEWEST_EVALUATIONS = 3
EVALUATED_TOKENS = (2**18, 2**16, 2**14)
"""A run takes the first size of which it can afford `FEWEST_EVALUATIONS`, so that its held-out loss is a curve. There
are few sizes, so that runs of similar lengths are evaluated on the same text."""
SAMPLE_TOKENS = 48


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """The settings of a job, the expected time of its whole run, and how often that reads each source."""

    settings: list[Setting]
    seconds: float
    sources: Sequence[mixtures.Usage]


def choose(
    data: Sequence[str],
    overrides: Sequence[str],
    dial: Dial,
    step_time: StepTime,
    *,
    runs: Path,
    hosted: bool = False,
    workers: int = 1,
    model: str | None = None,
    earlier: EarlierRun | None = None,
) -> Choice:
    """The job that trains a model on `data`. Paths are relative to the working folder.

    Args:
        overrides: ``"optimizer.lr=1e-3"``, as given to ``--set``. The other values adapt to them.
        runs: the folder of runs, which also keeps trained tokenizers.
        workers: those of this machine, each of which needs a window in every step.
        model, earlier: the trained model to begin with instead of random weights, and its run if that is known.

    Warns:
        Notice: the corpus is too small for the run.

    Raises:
        UserError: the data, the dial or an override cannot be used.
    """
    warn_of_unusable_gpus()
    draft = typed_draft(data, overrides, model)
    if hosted:
        name_implied_mixing(draft)
    window = None if model is None else phases.longest_window(draft)
    if earlier is None or not earlier.keep_reading(draft):
        mixtures.choose_sources(draft)
    choose_corpus(draft, earlier=[] if earlier is None else [earlier.job])
    if earlier is not None:
        earlier.record_text(draft, runs)
    if window is None:
        recipe, seconds = _new_recipe(draft, dial, step_time, runs, hosted=hosted)
    else:
        recipe, seconds = _further_recipe(draft, dial, step_time, window, hosted=hosted)
    recipe = _with_least_batch(draft, recipe, workers)
    set_model(draft, recipe.shape)
    set_training(draft, recipe)
    sources = _usages(draft, recipe)
    _set_evaluations(draft, recipe, sources)
    mixtures.warn_of_repetitions(sources, "--size or --time" if model is None else "--time or --tokens")
    draft.job()  # checks the chosen values against the given ones
    return Choice(settings=draft.settings(), seconds=seconds, sources=sources)


def typed_draft(data: Sequence[str], overrides: Sequence[str], model: str | None = None) -> Draft:
    """The job with only what the user has typed. Arguments and errors as for `choose`."""
    name = name_of(data[0], "pretrain")
    draft = draft_for({"name": name}, data, overrides)
    if draft.has("model.pretrained"):
        raise UserError("pretraining begins with random weights", key="model.pretrained", hint="name it in --from")
    if model is None:
        return draft
    tables = {"model": {"pretrained": model}}
    number = max(1, len(of_model(draft_for(tables, data, overrides).any_job()))) + 1
    return draft_for({"name": f"{name[:50]}-phase-{number}", **tables}, data, overrides)


def _new_recipe(draft: Draft, dial: Dial, step_time: StepTime, runs: Path, *, hosted: bool) -> tuple[Recipe, float]:
    """The recipe and its time. The tokenizer is set in `draft`."""
    corpus = _survey(draft.job())
    if draft.has("model.weights"):
        _keep_tokenizer(draft)
    vocab = _vocab(draft.job()) if draft.has("data.tokenizer") else None
    if vocab is None and has_ready_tokens(draft.job()):
        hint = "name the one that has made them, such as --tokenizer openai-community/gpt2"
        raise UserError("DATA holds tokens already, so no tokenizer can be trained", key="--tokenizer", hint=hint)
    has_length = dial.tokens is not None or draft.has("run.steps", "run.epochs")
    corpus_tokens = corpus.unrepeated_tokens
    most = _most_parameters(corpus_tokens, vocab) if dial == Dial() and not has_length else math.inf
    parameters = dial.parameters or _parameters_for_time(draft, dial, step_time, vocab, corpus_tokens, most)
    is_limited_by_corpus = parameters >= most
    shape = scaling.shape_for(parameters, vocab or _train_tokenizer(draft, corpus, parameters, runs))
    if dial.parameters is not None and shape.parameters > SIZE_TOLERANCE * dial.parameters:
        problem = f"with a tokenizer of {shape.vocab:,} entries, the smallest model has {count(shape.parameters)}"
        raise UserError(problem, key="--size", value=count(dial.parameters), hint="raise it, or leave out --tokenizer")
    recipe = _with_length(draft, shape, recipe_for(draft, shape).window, dial.tokens)
    if is_limited_by_corpus:
        most_tokens = MOST_PASSES * recipe.window * unrepeated_samples(_corpus(draft, recipe.window).train)
        recipe = recipe_for(draft, shape, min(recipe.tokens, most_tokens))
    with progress.activity("timing a step"):
        step_s = _acceptable_step_s(draft, recipe, dial, step_time, hosted=hosted)
        time_s = dial.time_s or dials.DEFAULT_TIME_S
        has_time_left = recipe.steps < dials.steps_within(time_s, step_s)
        if dial.parameters is None and not has_length and not (is_limited_by_corpus and has_time_left):
            recipe, step_s = dials.filled(time_s, draft, recipe, step_time, step_s)
    return recipe, dials.run_seconds(recipe.steps, step_s)


def _further_recipe(
    draft: Draft, dial: Dial, step_time: StepTime, window: int, *, hosted: bool
) -> tuple[Recipe, float]:
    """The recipe for a model that is trained already, with at most this `window`, and its time."""
    shape = phases.shape_of(draft.job())

    def with_batch(recipe: Recipe) -> Recipe:
        return _with_least_batch(draft, recipe, phases.least_batch(draft, recipe))

    recipe = with_batch(_with_length(draft, shape, window, dial.tokens))
    with progress.activity("timing a step"):
        if not (dial.tokens or dial.parameters or draft.has("run.steps", "run.epochs")):
            sources = _usages(draft, recipe)
            most = min(max(1, MOST_PASSES - each.passes_before) * each.tokens / each.share for each in sources)
            for _ in range(2):  # the batch follows the length, and a step's time follows the batch
                step_s = _acceptable_step_s(draft, recipe, dial, step_time, hosted=hosted)
                recipe = dials.fit_steps_to_time(dial.time_s or dials.DEFAULT_TIME_S, recipe, step_s)
                tokens = recipe.tokens if dial.time_s else min(most, recipe.tokens)
                recipe = with_batch(recipe_for(draft, shape, tokens))
        step_s = _acceptable_step_s(draft, recipe, dial, step_time, hosted=hosted)
        if dial.time_s and not (dial.tokens or draft.has("run.steps", "run.epochs")):
            recipe, step_s = dials.filled(dial.time_s, draft, recipe, step_time, step_s)
    return recipe, dials.run_seconds(recipe.steps, step_s)


def _acceptable_step_s(draft: Draft, recipe: Recipe, dial: Dial, step_time: StepTime, *, hosted: bool) -> float:
    """The time of a step, unless the run is refused. A host's friends may be much faster than its own machine."""
    step_s = step_time(draft, recipe)
    is_club = isinstance(step_time, Prediction) and step_time.is_club
    if math.isinf(step_s) and isinstance(step_time, Prediction) and not (hosted or is_club):
        step_s = step_time.least_s(recipe)  # it needs less memory alone, so planning decides
    is_too_long = dial.parameters and dials.run_seconds(recipe.steps, step_s) > dials.LONGEST_S
    if math.isinf(step_s) or (is_too_long and (is_club or not hosted)):
        raise dials.refusal(draft, recipe, step_time, step_s, dial.tokens)
    return step_s


def _with_least_batch(draft: Draft, recipe: Recipe, batch: int) -> Recipe:
    """`recipe` with at least this `batch` and as many tokens, as far as the user has left those open."""
    if recipe.batch >= batch or draft.has("batch.size"):
        return recipe
    steps = recipe.steps if draft.has("run.steps") else max(1, recipe.steps * recipe.batch // batch)
    return replace(recipe, batch=batch, steps=steps)


def _keep_tokenizer(draft: Draft) -> None:
    """Set the tokenizer that ``model.weights`` were trained with, or check the one that the user has named."""
    job = draft.job()
    weights = job.model.weights
    assert weights is not None
    if draft.has("data.tokenizer"):
        refuse_other_tokenizer(job)
    elif own_tokenizer(job) is not None:
        draft.default("data.tokenizer", Path(weights).parent.as_posix(), "the one beside model.weights")
    else:
        sources(job.base / weights)  # a wrong path is the likelier mistake
        problem = "no tokenizer lies beside them, and they would be useless with a new one"
        hint = "name the one that they were trained with in --tokenizer"
        raise UserError(problem, key="model.weights", value=weights, hint=hint)


def _parameters_for_time(
    draft: Draft, dial: Dial, step_time: StepTime, vocab: int | None, corpus_tokens: float, most: float
) -> float:
    epochs = draft.job().run.epochs
    tokens = round(epochs * corpus_tokens) if epochs else dial.tokens
    time_s = dial.time_s or dials.DEFAULT_TIME_S
    with progress.activity("finding the size that fits the time"):
        return dials.parameters_for(time_s, draft, step_time, vocab=vocab, tokens=tokens, most=most)


def _most_parameters(corpus_tokens: float, vocab: int | None) -> float:
    """The largest model whose run repeats the corpus no more than `MOST_PASSES` times."""
    most_tokens = MOST_PASSES * corpus_tokens
    return dials.largest_size(lambda size: scaling.tokens_for(scaling.shape_for(size, vocab)) <= most_tokens)


def _train_tokenizer(draft: Draft, corpus: Sources, parameters: float, runs: Path) -> int:
    """Set a tokenizer that suits the size, and return its entries. Little text gives fewer than were wanted."""
    with progress.activity("training a tokenizer"):
        folder = trained_tokenizer(corpus, scaling.vocabulary_for(parameters), runs)
    draft.default("data.tokenizer", folder.as_posix(), "byte-level BPE, trained on a sample of the corpus")
    return _vocab(draft.job())


def _with_length(draft: Draft, shape: Shape, window: int, tokens: int | None) -> Recipe:
    """The recipe for `shape` and `tokens`, unless the user has given passes, with a window that the corpus fills."""
    window = _fitting_window(draft, window)
    draft.default("data.sequence", window, "tokens in a window of text")
    epochs = draft.job().run.epochs
    return recipe_for(draft, shape, epochs * window * len(_corpus(draft, window).train) if epochs else tokens)


def _fitting_window(draft: Draft, window: int) -> int:
    """The longest window up to `window` that both the training and the held-out text fill."""
    while not draft.has("data.sequence") and window > scaling.SHORTEST_WINDOW:
        try:
            _corpus(draft, window)
            break
        except UserError as error:
            if error.key not in ("data.sequence", "data.held_out", "data.validation"):
                raise
            window //= 2
    return window


def _set_evaluations(draft: Draft, recipe: Recipe, sources: Sequence[mixtures.Usage]) -> None:
    """Evaluations take about `EVALUATION_SHARE` of the time. A forward pass is a third of a step."""
    draft.default("run.sample", SAMPLE_TOKENS, "tokens of a sample")
    job = draft.job()
    with warnings.catch_warnings(action="ignore", category=Notice):
        held_out = len(loading.load_corpus(job).held_out)
    if not held_out:
        return
    budget = 3 * dials.EVALUATION_SHARE * recipe.steps * recipe.batch  # windows; a step costs three forward passes
    sizes = [min(held_out, max(1, tokens // recipe.window)) for tokens in EVALUATED_TOKENS]
    windows = next((size for size in sizes if budget / size >= FEWEST_EVALUATIONS + 1), sizes[-1])
    # The shortest runs may spend twice the budget to reach the fewest evaluations.
    affordable = max(int(budget / windows) - 1, min(FEWEST_EVALUATIONS, int(2 * budget / windows) - 1))
    period = math.ceil(recipe.steps / max(1, min(EVALUATIONS, affordable)))
    draft.default("run.eval_every", period, "steps between evaluations")
    draft.default("run.eval_batches", math.ceil(windows / job.batch.micro), "micro-batches of held-out text")
    if any(each.is_repeated if phases.is_published(draft) else each.may_overfit for each in sources):
        draft.default("run.keep_best", True, "the model may overfit, so the lowest held-out loss is kept and used")


def _usages(draft: Draft, recipe: Recipe) -> list[mixtures.Usage]:
    corpus = _corpus(draft, recipe.window)
    windows = recipe.steps * recipe.batch
    if isinstance(corpus, ShardedCorpus):
        return mixtures.usages(corpus.index, windows)
    samples = len(corpus.train)
    return [mixtures.Usage(tokens=samples * recipe.window, passes=windows / samples)]


def _survey(job: Job) -> Sources:
    reading = job.data.model_dump(include={"validation", "fields", "encoding", "held_out", "shares", "source_fields"})
    with warnings.catch_warnings(action="ignore", category=Notice):
        return surveyed(job.data.files, job.base, **reading)


def _vocab(job: Job) -> int:
    return prompts.tokenizer_of(job).vocab


def _corpus(draft: Draft, window: int) -> Corpus:
    with warnings.catch_warnings(action="ignore", category=Notice):
        return loading.load_corpus(Draft(with_value(draft.source, "data.sequence", window)).job())
