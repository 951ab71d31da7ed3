"""Which modules get adapters, and which parameters start afresh."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from miniatures import BATCH, VOCAB, loss_and_gradients, miniature
from shoal.errors import Notice, UserError
from shoal.models import heads, hugging_face
from shoal.models.adapters import lora
from shoal.models.layer_roles import Role, layers_of
from shoal.utils.text import count

peft = pytest.importorskip("peft", reason="needs shoal[hf]")

_SMALL = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_SHARED = {**_SMALL, "shared_expert_intermediate_size": 32}
_LINEAR_ATTENTION = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
}
MIXTURES: dict[str, dict[str, Any]] = {
    "qwen3_moe": {},
    "gpt_oss": {},
    "qwen2_moe": _SHARED,
    "qwen3_5_moe_text": _SHARED | _LINEAR_ATTENTION,
    "lfm2_moe": _SMALL | {"layer_types": ["conv", "full_attention"], "num_dense_layers": 1},
    "phimoe": {"num_local_experts": 4},
    "jetmoe": {"num_local_experts": 4, "kv_channels": 16},
}


def adapt(model: nn.Module, **settings: Any) -> Any:
    return lora.adapt(model, **{"rank": 2, "alpha": 2.0, "dropout": 0.0, "targets": None, "freeze_a": False} | settings)


def adapted(model: nn.Module) -> set[str]:
    return {path.rpartition(".")[2] for path, module in model.named_modules() if hasattr(module, "lora_A")}


def test_mamba_has_default_targets() -> None:
    assert adapted(adapt(miniature("mamba"))) == {"in_proj", "x_proj", "dt_proj"}


def mixture(family: str) -> nn.Module:
    return miniature(family, **MIXTURES[family])


def assert_peft_reloads(model: Any, base: nn.Module, folder: Path) -> None:
    """After some training, plain `peft` finds the same adapters in the saved files, and computes the same."""
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(torch.randn_like(parameter), alpha=0.05)
    model.eval().save_pretrained(folder, save_embedding_layers=False)
    loaded = peft.PeftModel.from_pretrained(base, folder)
    assert lora.adapted_paths(loaded) == lora.adapted_paths(model)
    torch.testing.assert_close(loaded(BATCH[0]).logits, model(BATCH[0]).logits)


def trained_count(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)


def text_of(model: nn.Module) -> str:
    coverage = lora.coverage(model)
    assert coverage is not None
    return coverage.text


@pytest.mark.system
@pytest.mark.parametrize("family", MIXTURES)
def test_every_family_adapts_all_linear_layers_but_head_routers_and_experts(family: str, tmp_path: Path) -> None:
    base = mixture(family)
    linear = [path for path, module in base.named_modules() if isinstance(module, nn.Linear)]
    model = adapt(base)
    assert lora.adapted_paths(base) == [path for path in linear if not re.search("lm_head|router", path)]
    assert "no adapters on the embeddings, the head, the routers or the routed experts" in text_of(model)
    assert_peft_reloads(model, mixture(family), tmp_path)


@pytest.mark.system
@pytest.mark.parametrize("family", MIXTURES)
def test_one_setting_adapts_the_experts_of_every_family(family: str, tmp_path: Path) -> None:
    default = adapt(mixture(family))
    base = mixture(family)
    stacks = {name for name, weight in base.named_parameters() if weight.ndim == 3 and "conv" not in name}
    model = adapt(base, experts=True, dropout=0.5)
    assert {*lora.adapted_paths(base)} == stacks | {*lora.adapted_paths(default.get_base_model())}
    assert f"would add {count(trained_count(model) - trained_count(default))} trained" in text_of(default)
    assert "and the routed experts;" in text_of(model)
    gradients = loss_and_gradients(model.train())
    assert all(gradient.any() for name, gradient in gradients.items() if "lora_B" in name)
    assert_peft_reloads(model, mixture(family), tmp_path)
    assert loss_and_gradients(model.train())["loss"] != loss_and_gradients(model.eval())["loss"]


@pytest.mark.system
@pytest.mark.parametrize("family", ["qwen3_moe", "phimoe", "gpt_oss", "jetmoe"])
def test_routers_get_adapters_on_request(family: str, tmp_path: Path) -> None:
    model = adapt(mixture(family), routers=True)
    assert "and the routers;" in text_of(model)
    routers = [g for name, g in loss_and_gradients(model).items() if re.search(r"\.(gate|router)\..*lora_B", name)]
    assert routers and all(gradient.any() for gradient in routers)
    assert_peft_reloads(model, mixture(family), tmp_path)


@pytest.mark.system
def test_a_layer_whose_adapter_peft_would_drop_gets_none(tmp_path: Path) -> None:
    pytest.importorskip("transformers.models.inkling2")
    config = {"num_hidden_layers": 1, "layer_types": ["hybrid"], "head_dim": 16, "unpadded_vocab_size": VOCAB}
    config |= {"n_routed_experts": 4, "num_experts_per_tok": 2}
    model = adapt(miniature("inkling2_text", **config))
    assert "the layers that LoRA cannot wrap" in text_of(model)
    assert_peft_reloads(model, miniature("inkling2_text", **config), tmp_path)


def test_roles_do_not_depend_on_the_names_of_classes() -> None:
    class MoeGatedRouterLookalike(nn.Linear):
        pass

    block = nn.Module()
    block.mixer = MoeGatedRouterLookalike(8, 8)
    block.again = nn.Sequential(block.mixer)
    block.scores = nn.Linear(8, 3)
    block.experts = nn.ModuleList(nn.Sequential(nn.Linear(8, 8)) for _ in range(3))
    roles = {layer.path: layer.role for layer in layers_of(block)}
    assert roles == {"mixer": Role.LINEAR, "scores": Role.ROUTER} | {f"experts.{k}.0": Role.EXPERT for k in range(3)}
    adapt(block, experts=True)
    assert lora.adapted_paths(block) == ["mixer", "experts.0.0", "experts.1.0", "experts.2.0"]


@pytest.mark.system
@pytest.mark.parametrize("family", MIXTURES)
@pytest.mark.filterwarnings("error::shoal.errors.Notice")
def test_whole_paths_select_exactly_their_layers(family: str) -> None:
    paths = lora.adapted_paths(adapt(mixture(family), routers=True, experts=True).get_base_model())
    for targets in (paths[::2], paths[1::2]):
        assert lora.adapted_paths(adapt(mixture(family), targets=targets).get_base_model()) == targets


def test_a_target_that_matches_nothing_is_named() -> None:
    with pytest.warns(Notice, match="no module matches 'v_prj'; layers end with .*embed_tokens.*v_proj"):
        adapt(miniature("llama"), targets=["q_proj", "v_prj"])


@pytest.mark.system
@pytest.mark.filterwarnings("error::shoal.errors.Notice")
@pytest.mark.parametrize("targets", [["experts"], ["gate_up_proj", "down_proj"], ["gate_proj", "up_proj", "down_proj"]])
def test_targets_that_name_stacked_experts_match(targets: list[str], tmp_path: Path) -> None:
    model = adapt(mixture("gpt_oss"), targets=targets)
    names = {path.rpartition("mlp.")[2] for path in lora.adapted_paths(model)}
    assert names == {"experts.gate_up_proj", "experts.down_proj"}
    assert_peft_reloads(model, mixture("gpt_oss"), tmp_path)


@pytest.mark.system
def test_named_experts_get_the_adapters_that_peft_gives_them() -> None:
    targets = ["q_proj", "gate_proj", "up_proj", "down_proj"]
    theirs = peft.get_peft_model(mixture("qwen3_moe"), peft.LoraConfig(r=2, lora_alpha=2.0, target_modules=targets))
    ours = adapt(mixture("qwen3_moe"), targets=targets)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())


@pytest.mark.system
def test_a_long_list_of_layers_does_not_reach_the_experts_on_loading(tmp_path: Path) -> None:
    """Shared experts have the names of the routed ones, and `peft` shortens twenty targets or more."""
    settings = MIXTURES["qwen2_moe"] | {"num_hidden_layers": 6}
    targets = [f"layers.{k}.self_attn.{name}_proj" for k in range(5) for name in "qkvo"]
    model = adapt(miniature("qwen2_moe", **settings), targets=[*targets, "shared_expert.down_proj"])
    assert len(lora.adapted_paths(model)) == 26
    assert_peft_reloads(model, miniature("qwen2_moe", **settings), tmp_path)


@pytest.mark.filterwarnings("error")
def test_the_default_targets_can_be_extended() -> None:
    model = adapt(miniature("llama"), targets=["all-linear", "embed_tokens", "lm_head"])
    assert adapted(model) == adapted(adapt(miniature("llama"))) | {"embed_tokens", "lm_head"}
    assert text_of(model).endswith("down_proj), the embeddings and the head")


@pytest.mark.system
@pytest.mark.parametrize(("family", "tables"), [("llama", 1), ("gpt2", 1), ("qwen3", 2)])
@pytest.mark.filterwarnings("ignore:You have requested `ensure_weight_tying`")
def test_modules_to_save_are_trained_in_full_and_keep_their_tie(family: str, tables: int, tmp_path: Path) -> None:
    base = miniature(family)
    named = ["lm_head"] if tables == 1 else ["embed_tokens", "lm_head"]
    model = adapt(base, whole=heads.trained_whole(base, classifier=False, fresh=(), named=named))
    assert trained_count(model) == trained_count(adapt(miniature(family))) + tables * VOCAB * 64
    assert_peft_reloads(model, miniature(family), tmp_path)


def test_an_unknown_module_to_save_is_refused() -> None:
    with pytest.raises(UserError, match=r"modules_to_save: no module matches 'head'.*lm_head"):
        heads.trained_whole(miniature("llama"), classifier=False, fresh=(), named=["head"])


@pytest.mark.system
def test_a_fresh_parameter_of_unchanged_shape_is_initialised(tmp_path: Path) -> None:
    saved: Any = miniature("qwen3")
    saved.save_pretrained(tmp_path)
    model = hugging_face.pretrained(tmp_path, fresh=["lm_head.*", "model.norm.weight"])
    changed = {name for name, p in model.named_parameters() if not torch.equal(p, saved.get_parameter(name))}
    assert changed == {"lm_head.weight", "model.norm.weight"}
    assert model.get_parameter("lm_head.weight").std().item() == pytest.approx(saved.config.initializer_range, rel=0.1)
    tied: Any = miniature("llama")
    tied.save_pretrained(tmp_path)
    with pytest.warns(Notice, match="lm_head.weight keeps its values"):
        assert torch.equal(
            hugging_face.pretrained(tmp_path, fresh=["lm_head.*"]).get_parameter("lm_head.weight"), tied.lm_head.weight
        )
