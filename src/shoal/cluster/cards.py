"""Graphics cards by name, with their published speed and memory. Nothing here was measured with Shoal.

Peak float32 speeds and memory sizes are those of ``packages/tasks/src/hardware-nvidia.ts`` in the repository
huggingface/huggingface.js at c2024db. That table has the T4's float16 speed, so its float32 speed is from
``fabric/utilities/throughput.py`` in Lightning 2.6.6. Memory bandwidths are the makers' figures, as
``Nvidia_GPU_Specification.md`` in CYBIRD-D/How-to-Choose-your-LLM-Model-for-translation at 5237907 lists them for
GeForce cards.

The bus depends on the mainboard too. Published outputs of NVIDIA's ``bandwidthTest`` show 6.3 to 13 GB/s for a T4, and
23 GB/s for an RTX 3060 on PCIe 4.0. Every card is assumed to have a GPU's default of 12 GB/s.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal.cluster.build import OTHER_MEMORY_BANDWIDTH
from shoal.cluster.cluster import Cluster, Device, Links, Rule
from shoal.cluster.local import LOOPBACK, gathered
from shoal.devices.hardware import GpuInfo
from shoal.errors import UserError
from shoal.utils.units import BANDWIDTH, BYTES, parse_option

ATTAINED = 1.35
"""The FLOP/s of 16-bit training on tensor cores, over the float32 peak. With checkpointing, QLoRA on Llama 8B takes
45 GFLOP per token. torchtune reports 2,413 tokens/s on an RTX 4090, which gives 1.31. unsloth's Alpaca notebook takes
7.7 s for 8 records on a T4, which gives 1.44 if they have 2,000 tokens."""
PRODUCTS = 2.0
"""The same for matrix products by themselves: the peak of GeForce cards that accumulate in float32."""
FREE_SHARE = 0.89
"""The part of a card's memory that a run is assumed to plan for."""
MAIN_BYTES = 28e9
"""The free main memory that a home computer is assumed to have."""
MOST_CARDS = 64
"""Of a group whose worth is predicted."""
LATENCY_S = 0.02
LAUNCH_S = 20e-6
"""The assumed time from one kernel's launch to the next, which the host's CPU sets. A profile of an eager 8B model
(vllm-omni, pull request 6516) shows 5 µs in the call and over 30 µs between calls, which profiling inflates."""
OPERATORS_PER_LAYER = 205
"""In a forward and backward pass of Llama with LoRA. ``benchmarks/operator_counts.py`` counts 192, and 220 in nf4."""
OPERATORS_PER_NEW_LAYER = 100
"""The same for the model of ``shoal pretrain``, which has no adapters, if it is not compiled."""


@dataclass(frozen=True, slots=True)
class Card:
    """A CUDA device. `bfloat16` says whether it has that natively, and `memory_gbps` is in GB/s."""

    name: str
    float32_tflops: float
    memory_gib: float
    memory_gbps: float = OTHER_MEMORY_BANDWIDTH / 1e9
    bfloat16: bool = True

    @property
    def flops(self) -> float:
        """The FLOP/s that training is expected to attain."""
        return ATTAINED * self.float32_tflops * 1e12

    @property
    def product_flops(self) -> float:
        return PRODUCTS * self.float32_tflops * 1e12

    def device(self, device: Device) -> Device:
        """`device` with the speeds of this card."""
        return replace(
            device,
            flops=self.flops,
            product_flops=self.product_flops,
            memory_bandwidth_bytes_per_s=1e9 * self.memory_gbps,
        )


CARDS = (
    Card("T4", 8.1, 16, 320, bfloat16=False),
    Card("L4", 30.3, 24, 300),
    Card("A10", 31.2, 24, 600),
    Card("RTX 3060", 12.7, 12, 360),
    Card("RTX 3060 Ti", 16.2, 8, 448),
    Card("RTX 3070", 20.3, 8, 448),
    Card("RTX 3080", 30.6, 10, 760),
    Card("RTX 3090", 35.6, 24, 936),
    Card("RTX 4060", 15.1, 8, 272),
    Card("RTX 4060 Ti", 22.1, 8, 288),
    Card("RTX 4060 Ti 16GB", 22.1, 16, 288),
    Card("RTX 4070", 29.2, 12, 504),
    Card("RTX 4070 Super", 35.5, 12, 504),
    Card("RTX 4070 Ti", 40.1, 12, 504),
    Card("RTX 4080", 48.7, 16, 717),
    Card("RTX 4090", 82.6, 24, 1008),
    Card("RTX 5060", 19.2, 8, 448),
    Card("RTX 5060 Ti", 23.7, 8, 448),
    Card("RTX 5060 Ti 16GB", 23.7, 16, 448),
    Card("RTX 5070", 30.8, 12, 672),
    Card("RTX 5070 Ti", 43.9, 16, 896),
    Card("RTX 5080", 56.3, 16, 960),
    Card("RTX 5090", 104.8, 32, 1792),
)


def find_card(name: str) -> Card | None:
    """The card of this name, as a user or a driver writes it: "4090", "NVIDIA GeForce RTX 4090"."""
    return next((card for card in CARDS if _key(card.name) == _key(name)), None)


def with_speeds_of(gpu: GpuInfo, device: Device) -> Device:
    """`device` with the published speeds of `gpu`, or else with the speed that its multiprocessors suggest."""
    if (card := find_card(gpu.model)) is not None:
        return card.device(device)
    return replace(device, flops=ATTAINED * gpu.peak_flops) if gpu.peak_flops else device


def named_card(name: str, *, key: str) -> Card:
    """As `find_card`.

    Raises:
        UserError: it is unknown.
    """
    if (card := find_card(name)) is None:
        hint = f"write one of {', '.join(each.name for each in CARDS)}"
        raise UserError("no such card is known", key=key, value=name, hint=hint)
    return card


def named_cards(names: Sequence[str], *, key: str) -> list[Card]:
    """The cards of a group. A name may end with a count, as "4090x8" does.

    Raises:
        UserError: one is unknown, or they are too many.
    """
    cards: list[Card] = []
    for name in names:
        counted = re.fullmatch(r"(.*\S)\s*[xX×]\s*([0-9]{1,9})", name.strip())
        card = counted and find_card(counted[1])
        count = int(counted[2]) if counted and card else 1
        if not 1 <= count <= MOST_CARDS - len(cards):
            hint = f"write counts from 1, and at most {MOST_CARDS} cards in all"
            raise UserError("no such group can be predicted", key=key, value=name, hint=hint)
        cards += [card or named_card(name, key=key)] * count
    return cards


def uplink_of(text: str) -> float:
    """The bytes per second of ``--uplink``.

    Raises:
        UserError: it is no rate above zero.
    """
    bytes_per_s = parse_option("--uplink", text, BANDWIDTH.parse)
    if not 0 < bytes_per_s < float("inf"):
        raise UserError("it must be above zero", key="--uplink", value=text, hint='write "20 Mbps"')
    return bytes_per_s


def main_memory_of(text: str | None) -> float:
    """The bytes of ``--main-memory``.

    Raises:
        UserError: it is no size that a computer could have.
    """
    nbytes = MAIN_BYTES if text is None else parse_option("--main-memory", text, BYTES.parse)
    if not 1e9 <= nbytes <= 1e13:
        raise UserError("it must be from 1 GB to 10 TB", key="--main-memory", value=text, hint='write "64 GB"')
    return nbytes


def _key(name: str) -> str:
    return re.sub(r"nvidia|geforce|tesla|rtx|[\s_-]", "", name.lower())


def device_names(count: int) -> list[str]:
    return ["host", *(f"friend-{number}" for number in range(1, count))]


def homes(
    cards: Sequence[Card],
    uplink_bytes_per_s: float,
    *,
    layers: int = 0,
    operators: int = OPERATORS_PER_LAYER,
    main_bytes: float = 0.0,
) -> Cluster:
    """One home computer for each card, with the `device_names` in their order.

    Args:
        layers: of the model, whose launches set the least time of a pass.
        operators: of each layer in a pass.
        main_bytes: the free main memory of each; by default `MAIN_BYTES`.
    """
    main_bytes = main_bytes or MAIN_BYTES
    pass_time_s = layers * operators * LAUNCH_S
    gpus = [GpuInfo(card.name, FREE_SHARE * card.memory_gib * 2**30) for card in cards]
    cluster = gathered(range(len(cards)), gpus, main_bytes=main_bytes)
    devices = [
        replace(card.device(device), name=name, pass_time_s=pass_time_s)
        for device, name, card in zip(cluster.devices, device_names(len(cards)), cards, strict=True)
    ]
    limits = {"up_bytes_per_s": uplink_bytes_per_s, "down_bytes_per_s": uplink_bytes_per_s * max(1, len(cards) - 1)}
    hosts = {
        name: replace(host, **limits, memory_bytes=main_bytes, memory_assumed=False)
        for name, host in cluster.hosts.items()
    }
    link = Rule(latency_s=LATENCY_S, bandwidth_bytes_per_s=uplink_bytes_per_s)
    islands = {name: host.island for name, host in hosts.items()}
    links = Links(island=islands, within_host=LOOPBACK, within_island=dict.fromkeys(cluster.islands, link))
    return replace(cluster, devices=tuple(devices), hosts=hosts, links=links)
