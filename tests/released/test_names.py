"""The Python names that the manual and the examples of a release show. Removing one needs an entry in the changelog."""

from __future__ import annotations

import inspect
from pkgutil import resolve_name

import pytest

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("released")]

CALLS = {
    "shoal:DecentralizedDataParallel": (
        "module optimizer mixing= topology= options= process_group= bucket_bytes= collective= drift_alarm="
        " transport= seed= threads= peer_deadline= wait_deadline= start_deadline= private="
    ),
    "shoal:Run.answer": "self prompt max_tokens= system= exact=",
    "shoal:Run.evaluate": "self data limit=",
    "shoal:Run.export": "self out merge= force=",
    "shoal:Run.wait": "self timeout callback=",
    "shoal:evaluate": "model data",
    "shoal:finetune": "model data validation= tokenizer= rewards= epochs= steps= resume= host= wait=",
    "shoal:join": "invitation name= keep_for=",
    "shoal:open": "folder",
    "shoal:pretrain": "data",
    "shoal:share": "model optimizer loader epochs= steps= scheduler= accumulation= first_step= relays=",
    "shoal:start": "job steps= memory= resume=",
    "shoal.analysis.report.compare:compare": "a b",
    "shoal.analysis.report.measured:summarise": "folder",
    "shoal.core.graph:split": "graph sizes",
    "shoal.core.world:Tag": "kind step part",
    "shoal.core.world:Work": "label lane=",
    "shoal.core.world:dense": "tensor",
    "shoal.data:step_samples": "seed step samples= size=",
    "shoal.errors:UserError": "problem key= hint=",
    "shoal.integrations.hugging_face:decentralized": "trainer mixing=",
    "shoal.integrations.hugging_face:prepare": "accelerator model optimizer loader mixing=",
    "shoal.integrations.lightning:ShoalStrategy": "mixing=",
    "shoal.models.games:frozen": "player x",
    "shoal.models.local:head": "value output",
    "shoal.planners:Draft": "routes= micro=",
    "shoal.planners:Stage": "device layers",
    "shoal.runtime.worker:RunFolder": "path",
    "shoal.schedule:Action": "kind stage microbatch",
    "shoal.schedule:draw": "result columns=",
    "shoal.schedule:replay": "actions devices microbatches seconds=",
    "shoal.tasks:Prediction": "text fields",
    "shoal.utils.registry:strategy": "kind name",
}
"""Name → the arguments of its documented calls. Those that end with ``=`` are passed by keyword."""
MEMBERS = {
    "shoal:DecentralizedDataParallel": (
        "average_gradients averaged batch_weight close consensus_distance drift load_training_state mean_model module"
        " no_sync own_checkpoint require_backward_grad_sync training_state"
    ),
    "shoal:Run": (
        "accuracy bits_per_byte close folder history invitation job load loss loss_before reports status steps stop"
    ),
    "shoal.analysis.predict": "formula",
    "shoal.compress": "Codec Packet Stream",
    "shoal.core.graph.operators": "cuts",
    "shoal.data": "Corpus",
    "shoal.data.corpus": "Example",
    "shoal.errors": "PeerLost ShoalError",
    "shoal.mixing": "Mixing Traits",
    "shoal.mixing:Context": "gate world",
    "shoal.models.clip": "classifier",
    "shoal.models.games": "adversarial",
    "shoal.models.gpt": "GPT",
    "shoal.models.hugging_face": "causal masked pretrained",
    "shoal.models.losses": "classification masked_token next_token",
    "shoal.models.mixture": "Mixture",
    "shoal.models.mixture_gpt": "MixtureGPT",
    "shoal.models.projected": "ProjectedGPT",
    "shoal.models.subspace": "SubspaceGPT",
    "shoal.schedule": "Schedule from_torch_csv to_torch_csv",
    "shoal.schedule:Stages": "after returning",
    "shoal.tasks": "Batch Predictor Prompt",
    "shoal.tasks:Task": (
        "accuracy_name check corpus default_loss defaults head job learning_rate loss_unit make_batch predictor"
        " questions sample_name"
    ),
    "shoal.topology": "Topology check spectral",
}
"""Module or class → its other documented members."""


@pytest.mark.parametrize("name", CALLS)
def test_a_documented_call_fits(name: str) -> None:
    arguments = CALLS[name].split()
    positional = [each for each in arguments if not each.endswith("=")]
    keywords = {each.removesuffix("="): None for each in arguments if each.endswith("=")}
    inspect.signature(resolve_name(name)).bind(*positional, **keywords)


@pytest.mark.parametrize("name", MEMBERS)
def test_documented_members_exist(name: str) -> None:
    owner = resolve_name(name)
    bases = getattr(owner, "__mro__", ())
    of_instances = {member for base in bases for member in getattr(base, "__static_attributes__", ())}
    of_instances.update(*map(inspect.get_annotations, bases))
    for member in {*MEMBERS[name].split()} - of_instances:
        resolve_name(f"{name}.{member}")
