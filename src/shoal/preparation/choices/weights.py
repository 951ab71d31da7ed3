"""Chooses which weights are trained, at which rate, and how this machine holds the others."""

from __future__ import annotations

import warnings
from functools import partial
from typing import Any

from torch import nn

from shoal.core import prompts
from shoal.core.checks import with_checked_model
from shoal.core.inputs import has_prompts
from shoal.core.loading import with_steps
from shoal.data import Corpus
from shoal.data.chat import load_template
from shoal.data.chat.formatted import Frame
from shoal.errors import Notice, UserError
from shoal.hub import added_tokens
from shoal.job import Job, published
from shoal.job.phases import is_own_model
from shoal.models import freezing, hugging_face
from shoal.models.adapters import lora
from shoal.models.frozen import dequantized
from shoal.models.untrained_tokens import output_head, untrained
from shoal.preparation.arrangement import Arranger
from shoal.preparation.checked_plans import has_own_plans
from shoal.preparation.choices.draft import Draft
from shoal.preparation.gpu_choice import may_choose
from shoal.preparation.holding import FROZEN, Holder, has_several_gpus, kernel_hints, this_machine
from shoal.preparation.slots import Slot
from shoal.tasks import Task
from shoal.tasks._families import Policy
from shoal.tasks.causal_lm import CausalLM
from shoal.utils import toml
from shoal.utils.text import count

EXPERTS = "model.adapt.experts"
SMALL_MODEL = 150e6
"""A model with fewer parameters trains all of them, if that is usual for its task."""
NEW_MODEL_RATE = 0.4
"""The learning rate times the width, for all weights of an export of ``shoal pretrain``. Its weights are larger than
those of most published models. At a width of 96, a tenth of it left six times the loss. No wider one was tried."""


def _is_new_language_model(job: Job, task: Task) -> bool:
    """Whether the job goes on with an export of ``shoal pretrain``, whose head may never have seen an answer end."""
    return isinstance(task, CausalLM) and is_own_model(job)


def choose_adapter(draft: Draft, task: Task, base: Any, *, shares_data: bool) -> None:
    parameters = sum(parameter.numel() for parameter in base.parameters())
    amount = f"{count(parameters)} parameters"
    if draft.job().model.adapt.initial is None:
        frozen = sum(parameter.numel() for parameter in freezing.matching(base, draft.job().model.freeze or ()))
        if frozen and parameters - frozen < SMALL_MODEL and not isinstance(task, Policy):  # that needs an adapter
            draft.default("model.adapt.name", "none", f"{count(parameters - frozen)} of {amount} are not frozen")
        if task.defaults.small_models_whole and parameters < SMALL_MODEL and not shares_data:
            draft.default("model.adapt.name", "none", f"all {amount} are trained")
        if parameters < SMALL_MODEL and _is_new_language_model(draft.job(), task):
            draft.default("model.adapt.name", "none", f"all {amount} of a small, newly pretrained model are trained")
        draft.default("model.adapt.name", "lora", f"the {amount} stay frozen")
        if draft.job().model.adapt.name == "lora":
            draft.default("model.adapt.rank", task.defaults.rank, "raise it if the model underfits")
            draft.default("model.adapt.alpha", 32.0, "the same learning rate suits any rank")
    else:
        draft.default("model.adapt.name", "lora", "the given adapter is trained further")
    job = draft.job()
    quantization = dequantized.settings_in(published.configuration(job))
    if job.model.adapt.name == "lora" and quantization.get("load_in_4bit"):
        hints = [hint for gpu in Slot.here().gpus[:1] for hint in kernel_hints(gpu.kind)]
        draft.default(FROZEN, "nf4", "; ".join(["the model is published in 4 bits", *hints]))


def describe_adapter(draft: Draft, model: nn.Module) -> None:
    """Make the job's choices say what has an adapter and what has none."""
    if (coverage := lora.coverage(model)) is None:
        return
    draft.reasons["model.adapt.name"] = "; ".join(filter(None, [draft.reasons.get("model.adapt.name"), coverage.text]))
    if coverage.has_experts:
        draft.default(EXPERTS, False, "true gives every routed expert adapters too")


def choose_learning_rate(draft: Draft, task: Task, model: Any) -> None:
    job = draft.job()
    has_adapter = job.model.adapt.name == "lora"
    width = getattr(model.config.get_text_config(), "hidden_size", None)
    rate, reason = task.learning_rate(width if isinstance(width, int) else None, adapter=has_adapter)
    if not has_adapter and isinstance(width, int) and _is_new_language_model(job, task):
        rate = NEW_MODEL_RATE / width
        reason = f"for all weights of a newly pretrained model at a width of {width:,}"
    draft.default("optimizer.lr", float(f"{rate:.0e}"), reason)
    draft.default("optimizer.clip", 1.0, "limits the effect of an unusual batch")


def choose_trained_tokens(draft: Draft, corpus: Corpus) -> None:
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


def choose_arrangement(
    draft: Draft, workers: int | None, memory_bytes: float | None, *, must_fit: bool, hosted: bool
) -> None:
    """A job with a cluster file or with a planner that cuts the model is not meant for this machine alone."""
    job = draft.job()
    if job.cluster is not None or job.plan.name != "data-parallel":
        return
    may_quantise = job.model.adapt.name == "lora" and not draft.has(FROZEN)
    may_split = not draft.has("plan.name") and workers != 1
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows those that hold
        job = with_steps(with_checked_model(job))
        machine = this_machine(job, workers, memory_bytes)
        try:
            holder = Holder(Arranger(job))
            decide = holder.decide
            if has_several_gpus(machine):
                uses_all = not (may_choose(workers) and has_own_plans(job, hosted=hosted))
                decide = partial(holder.decide_among, hosted=hosted, uses_all=uses_all)
            decision = decide(machine, may_quantise=may_quantise, may_split=may_split)
        except UserError:
            return  # the run reports it, unless it only lacked the weights
        if must_fit and not decision.fits:
            decision = holder.last_resort(machine, may_quantise=may_quantise)
    settings = decision.settings or ({FROZEN: "published"} if may_quantise else {})
    reason = decision.text
    for key, value in settings.items():
        draft.default(key, value, reason)
        reason = "as above"
