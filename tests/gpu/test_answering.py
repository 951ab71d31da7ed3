"""How a GPU with little memory, or without bfloat16, answers, tried on the CPU."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import transformers

from miniatures import adapted
from shoal.devices import hardware
from shoal.errors import Notice, UserError
from shoal.inference import local_model
from shoal.inference.answer_weights import Use, choose_placement
from shoal.job import Job
from shoal.models import hugging_face
from shoal.models.frozen.compact import compact, half_matrices
from shoal.models.generation.decoding import Decoder, ModelInterface, Prompt
from shoal.tensors import placeholders
from shoal.tensors.storage import mark_base_weight
from shoal.utils import cgroups

CPU = torch.device("cpu")


@pytest.fixture
def load(monkeypatch):
    def loaded(*, float16, gain=1.0):
        model = adapted("llama", torch.bfloat16)
        model.get_parameter("base_model.model.model.layers.0.post_attention_layernorm.weight").data.mul_(gain)
        trained = SimpleNamespace(model=compact(model, "published"))
        export = SimpleNamespace(trained=lambda *_: trained, peers_of=lambda *_: (), download=lambda *_: None)
        monkeypatch.setattr(local_model, "export", export)

        def placement(*arguments):
            chosen, model = choose_placement(*arguments)
            return replace(chosen, in_float16=float16), model

        monkeypatch.setattr(local_model, "choose_placement", placement)
        return local_model.LocalModel(Job.model_validate({"run": {"precision": "auto"}}), SimpleNamespace(step=1))

    return loaded


def answer(model):
    return [reply.token for reply in model([Prompt(ids=(5, 6, 7), max_tokens=4, context=32)])]


def test_weights_are_converted_to_float16_once(load):
    model = load(float16=True)
    assert {weight.dtype for weight in half_matrices([model.model])} == {torch.float16}
    assert answer(model) == answer(load(float16=False))
    with model.computing():
        assert torch.get_autocast_dtype("cpu") == torch.float16


def test_a_model_that_overflows_answers_in_float32(load):
    with pytest.warns(Notice, match="overflows in float16"):
        assert answer(load(float16=True, gain=1e4)) == answer(load(float16=False, gain=1e4))


def test_a_full_gpu_is_reported(load, monkeypatch):
    monkeypatch.setattr(hardware, "gpus", lambda: [hardware.GpuInfo("full", 1000.0)])
    with pytest.warns(Notice, match="answering on the CPU: no GPU has room.*close other programs"):
        load(float16=False)


def test_the_cache_of_bounded_passes_is_in_16_bits():
    model = adapted("qwen3").eval()
    name = ModelInterface(model).cache_name
    caches = []
    model.register_forward_hook(lambda module, inputs, output: caches.append(getattr(output, name)))
    prompts = {0: Prompt(ids=(5, 6, 7), max_tokens=4, context=32)}
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        tokens = [Decoder(model, prompts, CPU, pass_tokens=limit).next_tokens({0: []}) for limit in (None, 8)]
    assert tokens[0] == tokens[1]
    assert [cache.layers[0].keys.dtype for cache in caches] == [torch.float32, torch.bfloat16]


@pytest.fixture
def on_gpu(monkeypatch):
    """A model that the CPU computes within the layout of a GPU."""
    monkeypatch.setattr(hardware, "gpus", lambda: [hardware.GpuInfo("roomy", 4e6, kind="cpu")])
    monkeypatch.setattr(hardware, "with_free_memory", lambda gpu: gpu)


@pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
def test_answers_go_on_in_smaller_passes_if_memory_runs_out(load, on_gpu):
    local = load(float16=False)
    prompts = [Prompt(ids=tuple(range(3, 20 + n)), max_tokens=2, context=32) for n in range(4)]

    def answers():
        return sorted([(reply.index, reply.token) for reply in local(prompts)], key=lambda pair: pair[0])

    def allocate(module, inputs):
        if inputs[0].numel() > most_tokens:
            raise torch.OutOfMemoryError

    expected = answers()
    local.model.register_forward_pre_hook(allocate)
    most_tokens = 30
    assert answers() == expected
    most_tokens = 0
    with pytest.raises(UserError, match=r"ran out of memory at \d+ tokens; shorten"):
        answers()
    most_tokens = 100
    assert answers() == expected


@pytest.fixture(scope="module")
def eight_billion(tmp_path_factory):
    """Qwen3-8B's shapes, by the format of the frozen weights."""
    folder = tmp_path_factory.mktemp("qwen")
    sizes = {"hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 36, "num_key_value_heads": 8}
    transformers.Qwen3Config(**sizes, dtype="bfloat16").save_pretrained(folder)
    models = {}
    for frozen in ("published", "nf4"):
        model = hugging_face.pretrained(folder, skeleton=True)
        for parameter in model.parameters():
            mark_base_weight(parameter.requires_grad_(False))
        placeholders.narrow(model)
        models[frozen] = compact(model, frozen)
    return models


@pytest.mark.system
@pytest.mark.parametrize(
    ("card_gb", "main_gb", "use", "frozen", "streams"),
    [
        (22.5, 32, Use.CHAT, "published", False),
        (11.2, 12, Use.CHAT, "nf4", False),
        (11.2, 12, Use.EXACT_CHAT, "published", True),
        (11.2, 12, Use.EVALUATION, "published", True),
        (11.2, 32, Use.EVALUATION, "published", True),
        (6.9, 16, Use.CHAT, "nf4", True),
    ],
)
def test_an_8b_model_answers_on_typical_machines(eight_billion, monkeypatch, card_gb, main_gb, use, frozen, streams):
    monkeypatch.setattr(hardware, "gpus", lambda: [hardware.GpuInfo("card", card_gb * 1e9, bfloat16=True)])
    monkeypatch.setattr(hardware, "with_free_memory", lambda gpu: gpu)
    monkeypatch.setattr(cgroups, "memory_bytes", lambda: main_gb * 1e9)
    monkeypatch.setattr(cgroups, "free_memory_bytes", lambda: (main_gb - 2) * 1e9)
    tables = {"run": {"precision": "bfloat16"}, "model": {"adapt": {"name": "lora"}}, "data": {"sequence": 576}}
    placement, _ = choose_placement(Job.model_validate(tables), lambda job: eight_billion[job.model.adapt.frozen], use)
    layout = placement.layout
    assert (placement.job.model.adapt.frozen, bool(layout.streamed)) == (frozen, streams)
    assert layout.demand.weights - layout.streamed_bytes + layout.working_bytes < card_gb * 1e9
    assert layout.streamed_bytes < (main_gb - 3) * 1e9
    assert layout.context >= 4000
    if main_gb == 32:
        assert layout.batch_tokens >= 16 * 576
