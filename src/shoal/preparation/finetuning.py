"""Chooses a fine-tuning job for a model and its data, with the reason for each value."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from shoal.core import loading, resolution
from shoal.core.checks import with_checked_model
from shoal.data.shards.sources import name_of
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.preparation import model_kinds
from shoal.preparation.choices.draft import Draft
from shoal.preparation.choices.length import choose_evaluations, choose_length
from shoal.preparation.choices.reading import choose_answer_length, choose_files, choose_packing, choose_reading
from shoal.preparation.choices.sequence import choose_sequence, fit_sequence
from shoal.preparation.choices.weights import (
    choose_adapter,
    choose_arrangement,
    choose_learning_rate,
    choose_trained_tokens,
    describe_adapter,
)
from shoal.preparation.defaults import implied_mixing
from shoal.preparation.devices import warn_of_unusable_gpus
from shoal.preparation.interpretation import Invocation
from shoal.preparation.job_writing import Setting, job_text
from shoal.preparation.slots import Slot
from shoal.utils import toml
from shoal.utils.files import Source

EXPECTED_MEMBERS = 4
"""In a private run or on a cluster, a batch has at least a sample for each of this many machines. Otherwise it may be
smaller, since on little data more steps reach a lower loss."""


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
    draft = typed_draft(model, data, overrides, private=private)
    if draft.has("model.adapt"):
        draft.default("model.adapt.name", "lora", "its settings are given")
    if shares_data:
        name_implied_mixing(draft)
    class_names = {**choose_files(draft, draft.any_job()), **class_names}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # they are about trial values; the run repeats those that hold
        invocation = Invocation(model=model, data=data, overrides=overrides, class_names=class_names, options=options)
        task = choose_reading(draft, invocation)
        choose_sequence(draft, task, with_friends=shares_data or private)
        choose_answer_length(draft)
        choose_packing(draft, task)
        base = loading.base_skeleton(draft.job())
        choose_adapter(draft, task, base, shares_data=shares_data)
        if trains:
            fit_sequence(draft, 1 if private else workers, memory_bytes)
        choose_learning_rate(draft, task, base)
        checked = with_checked_model(draft.job())
        preview = loading.preview(checked)  # an adapter that does not fit the model is refused here
    corpus = preview.corpus
    describe_adapter(draft, preview.model)
    if not checked.data.pack:
        draft.revise("data.pack", False, "packed records might affect each other in this architecture")
    if private and (labels := getattr(corpus, "labels", None)):
        draft.default("data.labels", labels, "sent to all members; add any class that only they have")
    members = EXPECTED_MEMBERS if private or draft.has("cluster") else 1
    choose_length(draft, task, corpus, least_batch=max(members, workers or len(Slot.here().gpus)))
    if "batch.size" in draft.reasons and not private:
        draft.default("batch.adjustable", True, "a group of friends may take more at once; false keeps the size")
    choose_evaluations(draft, corpus)
    if task.defaults.sample_tokens:
        draft.default("run.sample", task.defaults.sample_tokens, "tokens of a sample before and after training")
    if trains:
        must_fit = starts and not shares_data
        hosted = shares_data or private
        choose_arrangement(draft, 1 if private else workers, memory_bytes, must_fit=must_fit, hosted=hosted)
        choose_trained_tokens(draft, corpus)  # it may download the weights
    draft.job()  # checks the chosen values against the given ones
    return draft.settings()


def typed_draft(model: str, data: Sequence[str], overrides: Sequence[str], *, private: bool) -> Draft:
    """The job with only what the user has typed. Arguments and errors as for `choose`."""
    name = "private" if private else name_of(data[0], "finetune")  # members see it
    draft = draft_for({"name": name, "model": {"pretrained": model}}, data, overrides)
    if private:
        draft.default("data.private", True, "each member trains on its own data, and sends only updates")
        if draft.source.value(("data", "private")) is not True:
            raise UserError("it contradicts --private", key="data.private", hint="leave it out")
    return draft


def draft_for(tables: Mapping[str, Any], data: Sequence[str], overrides: Sequence[str]) -> Draft:
    """The job with these `tables` and data files, under the user's `overrides`.

    Raises:
        UserError: an override is malformed, or replaces the data.
    """
    given = Source.parse(toml.dumps({**tables, "data": {"files": list(data)}}), file="", overrides=overrides)
    if given.value(("data", "files")) != list(data):
        raise UserError("it would replace DATA", key="data.files", hint="name the files as DATA instead")
    return Draft(replace(given, lines={}))


def name_implied_mixing(draft: Draft) -> None:
    """Name the algorithm of a hosted run, if the user has given its options."""
    if draft.has("mixing") and (mixing := implied_mixing(draft.any_job())):
        draft.default("mixing.name", mixing, "its options are given")


def chosen_job(settings: Sequence[Setting]) -> Job:
    """The job that these settings give, with its model pinned and checked."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # the run shows them
        return with_checked_model(Draft(Source.parse(job_text(settings), file="")).job())


def default_workers(job: Job) -> int | None:
    """One worker on a machine without GPUs, which then holds the model once; otherwise as for any job."""
    is_planned = job.cluster is not None or job.plan.name != "data-parallel"
    return None if is_planned or Slot.here().gpus else 1
