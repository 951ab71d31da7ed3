"""A worker's training state: parameter buckets with their gradients and optimizers, clipping, and checkpoints. When
buckets are stepped and averaged is decided in `shoal.mixing`."""

from shoal.core.state.block import Block
from shoal.core.state.construction import make_blocks
from shoal.core.state.gate import Gate
from shoal.core.state.gradient_hooks import Watch
from shoal.core.state.layout import plan_blocks
from shoal.core.state.team import Team

__all__ = ["Block", "Gate", "Team", "Watch", "make_blocks", "plan_blocks"]
