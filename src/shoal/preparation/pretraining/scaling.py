"""The scaling rules of pretraining: from a number of parameters to a shape, a length, a batch and learning rates.

No GPU has run them. A change to the recipe must win at two sizes in trials on a CPU, and have published evidence at
100 M parameters or more. docs/benchmarks.md has the result against nanochat.

* From nanochat (commit 92d63d4, 135 M parameters and more): the shape of large models, the tokens per parameter, the
  batch of long runs, Muon's rate and the schedule.
* From the trials, for smaller models: the extra layer, heads, windows and vocabularies, the batch of short runs, and
  the rates of the embedding and the head. A batch below the reference does not lower Muon's rate.
* The convolutions are those of the LFM2 report (arXiv:2511.23404, 350 M to 2.6 B). In plain torch, on novels and at
  equal FLOPs, they lowered the loss by 0.063 at 0.3 M parameters (two seeds), and by 0.020 at 2.2 M (one seed). They
  save about 19 % and 11 % of the FLOPs, so the gain shrinks as models grow.
* The weight decay is that of "Muon is Scalable for LLM Training". The limit of four passes over a corpus is from
  "Scaling Data-Constrained Language Models".

On miniatures, these gained nothing clear: clipping, row normalisation in Muon, cautious weight decay, another
momentum or warm-up, grouped keys, fewer layers and a fourth tap. The coefficients of Polar Express gained 0.004 at
0.3 M, and nothing at 0.6 M. Higher rates for narrow models gain one machine about 0.005, but cost eight members 0.17.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

SMALLEST = 50_000
LARGEST = 100_000_000_000
"""The parameters of a model whose shape can be chosen."""

REFERENCE_PARAMETERS = 135e6
REFERENCE_WIDTH = 768
REFERENCE_TOKENS = 1.32e9
REFERENCE_BATCH = 2**19
"""nanochat's model of depth 12, on which its settings were tuned. The batch is in tokens."""

SMALLEST_VOCABULARY = 512
LARGEST_VOCABULARY = 32_768
SHORTEST_WINDOW = 128
LONGEST_WINDOW = 2048
WIDTH_PER_LAYER = 64
NARROW = 512
"""Below this width, a model has one layer more."""
FEWEST_LAYERS = 2
HEAD_WIDTHS = (128, 96, 64, 32)
"""The widest one that gives at least two heads is taken. Narrow heads learn much later to copy from the context."""
TAPS = 3
"""The tokens that a convolution reads."""
GATED_WIDTH = 8 / 3
"""Of the MLP, over the model's width. It then has as many parameters as an ungated one of four times the width."""
ALIGNMENT = 32
LARGE_ALIGNMENT = 256
"""Of all widths, and of those of models from `REFERENCE_WIDTH` on. llama.cpp quantises rows in blocks of these sizes.
Its better formats, the K-quants, need the larger blocks."""
TOKENS_PER_PARAMETER = 12
"""For each parameter of the blocks and the head."""
MOST_PASSES = 4
"""Up to here, repeated text is almost as good as new text (Muennighoff et al., 2023)."""
LONG_RUN_EXPONENT = 0.383
SHORT_RUN_EXPONENT = 0.8
"""The batch grows with the tokens to these powers, above and below the reference. A short run needs enough steps."""
RATE = 0.1
"""The learning rate times the root of the width."""
EMBEDDING_FACTOR = 14.0
HEAD_FACTOR = 2.0
BETAS = (0.65, 0.96)
WEIGHT_DECAY = 0.1
WARMUP_SHARE = 0.02
LONGEST_WARMUP = 40
DECAY_SHARE = 0.65
FLOOR = 0.05
FURTHER_RATE = 0.5
FURTHER_WARMUP_SHARE = 0.05
FURTHER_DECAY_SHARE = 0.9
FURTHER_STEPS = 32
"""Of a further phase: the share of a first run's rate if it is as long as all earlier phases, its schedule, and the
fewest steps for which it keeps their batch. ``benchmarks/further_phase.py`` has the trials."""
SIZE_TOLERANCE = 1.15
"""The factor by which a model's parameters may differ from ``--size``."""
CHECKPOINT_BYTES_PER_PARAMETER = 12
DISK_BYTES_PER_S = 1e9
TIME_BETWEEN_CRASHES_S = 86_400.0
"""The assumptions from which the time between checkpoints follows."""

_SIZE_WEIGHT = 5.0
_DEPTH_WEIGHT = 2.0
"""A large model is rather too wide than too deep, since its activations then take less of a card's memory."""
_WIDTHS = (32, 64, 96, 128, 192, 256, 320, 384, 512, 640, *range(REFERENCE_WIDTH, 16_384, LARGE_ALIGNMENT))


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """The dimensions of an LFM2 with as many key heads as query heads. Its first layer and every second have a gated
    convolution in place of attention, with matrices of the same size."""

    vocab: int
    layers: int
    width: int
    heads: int
    mlp_width: int
    is_tied: bool = False

    @property
    def head_width(self) -> int:
        return self.width // self.heads

    @property
    def attention_layers(self) -> int:
        return self.layers // 2

    @property
    def matrix_parameters(self) -> int:
        """Those of the blocks' matrices and the head, which take part in matrix products."""
        block = self.width * (4 * self.width + 3 * self.mlp_width)
        return self.layers * block + self.vocab * self.width

    @property
    def parameters(self) -> int:
        norms = (2 * self.layers + 1) * self.width + 2 * self.attention_layers * self.head_width
        taps = (self.layers - self.attention_layers) * self.width * TAPS
        return self.matrix_parameters + (0 if self.is_tied else self.vocab * self.width) + norms + taps

    def flops_per_token(self, window: int) -> float:
        """Of a forward and a backward pass. Causal attention reads half of the `window` on average."""
        return 6.0 * (self.matrix_parameters + self.attention_layers * self.width * window)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """A model with the length of its training. `window` is in tokens, and `batch` in windows."""

    shape: Shape
    window: int
    batch: int
    steps: int

    @property
    def tokens_per_step(self) -> int:
        return self.batch * self.window

    @property
    def tokens(self) -> int:
        return self.steps * self.tokens_per_step

    @property
    def flops_per_step(self) -> float:
        return self.tokens_per_step * self.shape.flops_per_token(self.window)

    @property
    def learning_rate(self) -> float:
        """That of the hidden matrices. Beyond the reference batch it grows with the root of the batch."""
        batch_factor = math.sqrt(max(1.0, self.tokens_per_step / REFERENCE_BATCH))
        return float(f"{RATE * batch_factor / math.sqrt(self.shape.width):.2g}")

    @property
    def warmup(self) -> int:
        return min(LONGEST_WARMUP, int(WARMUP_SHARE * self.steps))


def vocabulary_for(parameters: float) -> int:
    """The size of the tokenizer, with which the embedding and the head have about a third of the parameters."""
    wanted = LARGEST_VOCABULARY * (parameters / REFERENCE_PARAMETERS) ** (2 / 3)
    return _power_of_two(wanted, SMALLEST_VOCABULARY, LARGEST_VOCABULARY)


def shape_for(parameters: float, vocab: int | None = None) -> Shape:
    """The shape with about so many parameters whose depth and MLP are nearest to the usual ones for its width.

    It is the smallest shape if the vocabulary alone needs more.
    """
    vocab = vocab or vocabulary_for(parameters)
    usual_shapes = {width: _usual_shape(width, vocab) for width in _WIDTHS}

    def distortion(shape: Shape) -> float:
        usual = usual_shapes[shape.width]
        size = _SIZE_WEIGHT * _distance(shape.parameters, parameters)
        is_deep = shape.width >= REFERENCE_WIDTH and shape.layers > usual.layers
        depth = (_DEPTH_WEIGHT if is_deep else 1.0) * _distance(shape.layers, usual.layers)
        return size + depth + _distance(shape.mlp_width, usual.mlp_width)

    return min((shape for usual in usual_shapes.values() for shape in _resized(usual, parameters)), key=distortion)


def heads_for(width: int) -> int:
    return next((width // each for each in HEAD_WIDTHS if each < width and width % each == 0), 1)


def window_for(shape: Shape) -> int:
    """It grows with the width, so that attention keeps its share of the computation."""
    return _power_of_two(LONGEST_WINDOW * shape.width / REFERENCE_WIDTH, SHORTEST_WINDOW, LONGEST_WINDOW)


def tokens_for(shape: Shape) -> int:
    """The length of training with which this shape is the best use of its computation."""
    return TOKENS_PER_PARAMETER * shape.matrix_parameters


def batch_for(tokens: float, window: int) -> int:
    """The windows of a step in a run of so many `tokens`."""
    ratio = tokens / REFERENCE_TOKENS
    wanted = REFERENCE_BATCH * ratio ** (LONG_RUN_EXPONENT if ratio > 1 else SHORT_RUN_EXPONENT)
    return _power_of_two(wanted / window, 1, 2**16)


def further_rate_factor(length: float, batch: float) -> float:
    """The share of a first run's rate for a phase whose tokens and `batch` are these multiples of the earlier ones'."""
    return min(1.0, FURTHER_RATE * math.sqrt(length * min(1.0, batch)))


def checkpoint_interval_s(shape: Shape) -> float:
    """The interval with which saving and crashes together cost the least time, by Young's formula (1974)."""
    saving_s = CHECKPOINT_BYTES_PER_PARAMETER * shape.parameters / DISK_BYTES_PER_S
    return math.sqrt(2 * saving_s * TIME_BETWEEN_CRASHES_S)


def _usual_shape(width: int, vocab: int) -> Shape:
    layers = math.ceil(width / WIDTH_PER_LAYER) + (width < NARROW)
    mlp_width = _aligned(GATED_WIDTH * width, width)
    return Shape(vocab=vocab, layers=layers, width=width, heads=heads_for(width), mlp_width=mlp_width)


def _resized(usual: Shape, parameters: float) -> Iterator[Shape]:
    """`usual` with about so many parameters: the number of layers, and then the MLP, make up the difference. A large
    model's MLP grows in coarse steps, so it is also tried with a layer more or less."""
    outer = replace(usual, layers=0).parameters
    nearest = round(usual.layers * (parameters - outer) / (usual.parameters - outer))
    for extra in (0, -1, 1) if usual.width >= REFERENCE_WIDTH else (0,):
        layers = max(FEWEST_LAYERS, nearest + extra)
        missing = parameters - replace(usual, layers=layers).parameters
        mlp_width = usual.mlp_width + missing / (3 * layers * usual.width)
        yield replace(usual, layers=layers, mlp_width=_aligned(max(usual.width, mlp_width), usual.width))


def _distance(one: float, other: float) -> float:
    return abs(math.log(one / other))


def _aligned(mlp_width: float, width: int) -> int:
    alignment = LARGE_ALIGNMENT if width >= REFERENCE_WIDTH else ALIGNMENT
    return alignment * round(mlp_width / alignment)


def _power_of_two(wanted: float, least: int, most: int) -> int:
    """The nearest one within the bounds."""
    return min(most, max(least, 2 ** round(math.log2(max(1.0, wanted)))))
