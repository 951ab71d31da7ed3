"""What a peer owns: blocks (flat pieces of parameters, their gradients and optimizer), the gate, and checkpoints."""

from shoal.state.block import Block
from shoal.state.gate import Gate
from shoal.state.layout import plan_blocks
from shoal.state.lending import LentBlock, ShardBlock
from shoal.state.making import make_blocks
from shoal.state.team import Team
from shoal.state.watch import Watch

__all__ = ["Block", "Gate", "LentBlock", "ShardBlock", "Team", "Watch", "make_blocks", "plan_blocks"]
