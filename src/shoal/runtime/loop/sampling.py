"""The sample of text that a run prints: its prompt, and its completion by a model that one worker has gathered."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn

from shoal.core.world import Work, World
from shoal.data import Corpus
from shoal.data.text import TextCorpus
from shoal.job import Job
from shoal.models.decoding import Decoder, Prompt, answering
from shoal.models.losses import IGNORE
from shoal.runtime.step.generation import SAMPLE, Completion

_CODE = "def "
_OPENING_TOKENS = 12


def prompt_of(world: World, job: Job, corpus: Corpus) -> Prompt:
    """For a pretrained model the first held-out question, or the opening of a held-out text. It answers greedily, so
    that samples before and after training can be compared."""
    prompt = partial(Prompt, max_tokens=job.run.sample, context=corpus.tokens_per_sample)
    text = getattr(corpus, "whole", corpus)
    if job.model.pretrained is None or not isinstance(text, TextCorpus):
        return prompt(ids=tuple(corpus.encode(_CODE)), temperature=0.8, seed=world.rng(SAMPLE).initial_seed())
    dataset = corpus.held_out if len(corpus.held_out) else corpus.train
    inputs, targets, *_ = dataset.batch([0])
    first_target = int((targets[0] != IGNORE).int().argmax())
    length = first_target + 1 if first_target else _OPENING_TOKENS
    return prompt(ids=tuple(inputs[0, :length].tolist()), stop=tuple(text.end))


async def gathered(world: World, model: nn.Module, prompt: Prompt) -> Completion:
    """The answer of a whole `model` that is not the one of this worker's stages."""
    answer = Completion()
    decoder = Decoder(model, prompt, next(model.parameters()).device)
    next_token = torch.no_grad()(partial(decoder.next_token, answer.tokens))
    with answering(model, prompt):
        while not prompt.ending(answer.tokens):
            answer.tokens.append(await world.run(next_token, Work(SAMPLE, slow=True)))
    return answer
