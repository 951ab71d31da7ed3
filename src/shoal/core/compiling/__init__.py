"""``plan.compile``: a model's repeated blocks are compiled once, checked, and then used wherever they apply.
Hand-written fused operators are in `shoal.models.lean`.

All compiling happens while a worker loads its model, which is before an elastic run admits or times it. Afterwards a
call that the compiled code does not cover runs eagerly, so no step ever waits for the compiler.
"""

from shoal.core.compiling.blocks import CompiledBlocks, compile_blocks
from shoal.core.compiling.choice import is_wanted, obstacle

__all__ = ["CompiledBlocks", "compile_blocks", "is_wanted", "obstacle"]
