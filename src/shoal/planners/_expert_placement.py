"""Place the experts of a mixture-of-experts model on devices."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from torch import nn

from shoal.cluster import Cluster
from shoal.core.plan import ExpertLayer, Experts
from shoal.errors import UserError
from shoal.models.mixture import Mixture
from shoal.planners._protocol import Draft, Problem


def spread(experts: Experts, model: nn.Module, cluster: Cluster) -> Experts:
    """`experts` with the expert layers of `model`, assigned to devices in proportion to their speed.

    Raises:
        UserError: the model has no experts, has no ``walk`` method, or has frozen experts.
    """
    if not hasattr(model, "walk") or not any(_layers(model)):
        hint = 'take "shoal.models.mixture_gpt:MixtureGPT", or leave plan.name out'
        raise UserError("the model has no experts to distribute", key="plan.name", value="experts", hint=hint)
    if not all(p.requires_grad for _, layer in _layers(model) for p in layer.experts.parameters()):
        hint = "train all of them, or leave plan.name out"
        raise UserError("frozen experts cannot be distributed", key="plan.name", value="experts", hint=hint)
    held = dict.fromkeys(cluster.peers, 0)

    def home() -> str:
        peer = min(held, key=lambda peer: ((held[peer] + 1) / cluster.device(peer).flops, held[peer], peer))
        held[peer] += 1
        return peer

    layers = tuple(
        ExpertLayer(
            name=name,
            homes=tuple(home() for _ in layer.experts),
            chosen=layer.chosen,
            numel=_numel(layer) // len(layer.experts),
            token_bytes=layer.width * layer.gate.weight.element_size(),
        )
        for name, layer in _layers(model)
    )
    return replace(experts, layers=layers)


def elsewhere(model: nn.Module, devices: int) -> int:
    """The number of expert parameters that a device does not hold when `devices` share them equally."""
    return sum(_numel(layer) for _, layer in _layers(model)) * (devices - 1) // devices


def with_experts(problem: Problem, draft: Draft, experts: Experts, memory: Mapping[str, float]) -> dict[str, float]:
    """Correct `memory`, estimated for equal shares and one micro-batch, for each device's actual experts and
    micro-batches in flight."""
    equal = sum(layer.numel * len(layer.homes) for layer in experts.layers) / len(problem.cluster.peers)
    passing = problem.graph.layers[0].saved_fixed_bytes * (1.0 + problem.overhead.slack)
    found = {}
    for share, (stage,) in draft.routes:
        own = sum(layer.numel * layer.homes.count(stage.device) for layer in experts.layers)
        more = min(experts.ahead, -(-share // draft.micro)) - 1
        found[stage.device] = memory[stage.device] + (own - equal) * problem.state_bytes_per_element + more * passing
    return found


def _layers(model: nn.Module) -> Iterator[tuple[str, Mixture]]:
    return ((name, module) for name, module in model.named_modules() if isinstance(module, Mixture))


def _numel(layer: Mixture) -> int:
    return sum(p.numel() for p in layer.experts.parameters())
