"""Graphics cards by name, with their published speed and memory. Nothing here was measured with Shoal.

Peak float32 speeds and memory sizes are those of ``packages/tasks/src/hardware-nvidia.ts`` in the repository
huggingface/huggingface.js at c2024db. That table has the T4's float16 speed, so its float32 speed is from
``fabric/utilities/throughput.py`` in Lightning 2.6.6.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal.cluster.cluster import Cluster, Links, Rule
from shoal.cluster.local import LOOPBACK, gathered
from shoal.errors import UserError
from shoal.utils.devices import GpuInfo

ATTAINED = 1.35
"""The FLOP/s of 16-bit training on tensor cores, over the float32 peak. With checkpointing, QLoRA on Llama 8B takes
45 GFLOP per token. torchtune reports 2,413 tokens/s on an RTX 4090, which gives 1.31. unsloth's Alpaca notebook takes
7.7 s for 8 records on a T4, which gives 1.44 if they have 2,000 tokens."""
FREE_SHARE = 0.89
"""The part of a card's memory that a run is assumed to plan for."""
MAIN_BYTES = 28e9
"""The free main memory that a home computer is assumed to have."""
LATENCY_S = 0.02


@dataclass(frozen=True, slots=True)
class Card:
    """A CUDA device. `bfloat16` says whether it has that natively."""

    name: str
    float32_tflops: float
    memory_gib: float
    bfloat16: bool = True

    @property
    def flops(self) -> float:
        """The FLOP/s that training is expected to attain."""
        return ATTAINED * self.float32_tflops * 1e12


CARDS = (
    Card("T4", 8.1, 16, bfloat16=False),
    Card("L4", 30.3, 24),
    Card("A10", 31.2, 24),
    Card("RTX 3060", 12.7, 12),
    Card("RTX 3060 Ti", 16.2, 8),
    Card("RTX 3070", 20.3, 8),
    Card("RTX 3080", 30.6, 10),
    Card("RTX 3090", 35.6, 24),
    Card("RTX 4060", 15.1, 8),
    Card("RTX 4060 Ti", 22.1, 8),
    Card("RTX 4060 Ti 16GB", 22.1, 16),
    Card("RTX 4070", 29.2, 12),
    Card("RTX 4070 Super", 35.5, 12),
    Card("RTX 4070 Ti", 40.1, 12),
    Card("RTX 4080", 48.7, 16),
    Card("RTX 4090", 82.6, 24),
    Card("RTX 5060", 19.2, 8),
    Card("RTX 5060 Ti", 23.7, 8),
    Card("RTX 5060 Ti 16GB", 23.7, 16),
    Card("RTX 5070", 30.8, 12),
    Card("RTX 5070 Ti", 43.9, 16),
    Card("RTX 5080", 56.3, 16),
    Card("RTX 5090", 104.8, 32),
)


def find_card(name: str) -> Card | None:
    """The card of this name, as a user or a driver writes it: "4090", "NVIDIA GeForce RTX 4090"."""
    return next((card for card in CARDS if _key(card.name) == _key(name)), None)


def named_card(name: str, *, key: str) -> Card:
    """As `find_card`.

    Raises:
        UserError: it is unknown.
    """
    if (card := find_card(name)) is None:
        hint = f"write one of {', '.join(each.name for each in CARDS)}"
        raise UserError("no such card is known", key=key, value=name, hint=hint)
    return card


def _key(name: str) -> str:
    return re.sub(r"nvidia|geforce|tesla|rtx|[\s_-]", "", name.lower())


def device_names(count: int) -> list[str]:
    return ["host", *(f"friend-{number}" for number in range(1, count))]


def homes(cards: Sequence[Card], uplink_bytes_per_s: float) -> Cluster:
    """One home computer for each card, with the `device_names` in their order."""
    gpus = [GpuInfo(card.name, FREE_SHARE * card.memory_gib * 2**30) for card in cards]
    cluster = gathered(range(len(cards)), gpus, main_bytes=MAIN_BYTES)
    devices = [
        replace(device, name=name, flops=card.flops)
        for device, name, card in zip(cluster.devices, device_names(len(cards)), cards, strict=True)
    ]
    limits = {"up_bytes_per_s": uplink_bytes_per_s, "down_bytes_per_s": uplink_bytes_per_s * max(1, len(cards) - 1)}
    hosts = {
        name: replace(host, **limits, memory_bytes=MAIN_BYTES, memory_assumed=False)
        for name, host in cluster.hosts.items()
    }
    link = Rule(latency_s=LATENCY_S, bandwidth_bytes_per_s=uplink_bytes_per_s)
    islands = {name: host.island for name, host in hosts.items()}
    links = Links(island=islands, within_host=LOOPBACK, within_island=dict.fromkeys(cluster.islands, link))
    return replace(cluster, devices=tuple(devices), hosts=hosts, links=links)
