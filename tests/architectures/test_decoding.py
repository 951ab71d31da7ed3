"""Every causal language model of transformers decodes as its own ``generate`` does, whole and in two stages."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.sweep import kinds, save_miniature
from architectures.test_sweep import VARIED
from shoal.core.graph.modules import boundaries, eager
from shoal.models import hugging_face, sample
from shoal.models.decoding import Decoder, Prompt
from shoal.models.losses import next_token

pytestmark = pytest.mark.system

PROMPT = Prompt(ids=tuple(range(20, 31)), max_tokens=5, context=64)
OTHER_INPUTS = ("camembert", "cpmant", "data2vec-text", "prophetnet", "roberta", "roberta-prelayernorm", "xlm")
OTHER_INPUTS += ("xlm-roberta", "xlnet", "xmod")
"""``generate`` gives them other positions or tokens than training does, so passes without a cache are the reference."""
CPU = torch.device("cpu")


def whole(model: Any) -> list[int]:
    decoder, written = Decoder(model, PROMPT, CPU), list[int]()
    while not PROMPT.ending(written):
        written.append(decoder.next_token(written))
    return written


def in_two_stages(model: Any) -> list[int] | None:
    """None if the model has no cut."""
    ids = torch.tensor([PROMPT.ids] * 2)
    with torch.enable_grad():
        cuts = boundaries.trace(model, next_token, (ids, ids)).cuts
    if (count := len(cuts.intervals)) < 2:
        return None
    ends = ((0, count // 2), (count // 2, count))
    spans = [cuts.span(*each, parameters=(), borrowed=(), by_block=False) for each in ends]
    stages, written = [(eager.Runner(span), Decoder(model, PROMPT, CPU, span.own)) for span in spans], list[int]()
    while not PROMPT.ending(written):
        result: Any = []
        for runner, decoder in stages:
            result = runner(model, partial(decoder.next_token, written), result, lambda _: None)
        written.append(result)
    return written


@pytest.mark.parametrize("kind", [k if k in VARIED else pytest.param(k, marks=pytest.mark.slow) for k in kinds()])
@torch.no_grad()
def test_greedy_tokens_are_those_of_generate(tmp_path: Path, kind: str) -> None:
    try:
        save_miniature(kind, tmp_path)
        model, ids = hugging_face.pretrained(tmp_path).eval(), torch.tensor([PROMPT.ids])
        settings = {"max_new_tokens": PROMPT.max_tokens, "do_sample": False, "use_cache": True, "num_beams": 1}
        free = {"eos_token_id": None, "forced_eos_token_id": None, "attention_mask": torch.ones_like(ids)}
        wanted = model.generate(ids, **settings, **free)[0, ids.shape[1] :].tolist()
    except Exception as error:
        if kind in VARIED:
            raise
        pytest.skip(f"transformers cannot generate with a miniature: {error!r}")
    if kind in OTHER_INPUTS:
        wanted = sample(model, PROMPT.ids, tokens=PROMPT.max_tokens, context=64, temperature=0)[ids.shape[1] :]
    assert whole(model) == wanted
    assert in_two_stages(model) in (wanted, *[None] * (kind not in VARIED))
