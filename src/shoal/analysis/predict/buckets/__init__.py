"""Which gradients travel together: ``mixing.bucket = "auto"``.

`find` looks for the blocks with which a step is predicted to be shortest. Where all workers sum all gradients, and
there is a formula for that, blocks of all sizes are tried: first the best ones of a simpler question that has an exact
answer (`_chain`, after dPRO), then what a search makes of them (`_backtrack`, after DisCo), both by the formula of
`shoal.analysis.predict.formula`. Elsewhere one size for all blocks is looked for. In both cases the last few are
rehearsed, the
usual size among them, so what is found is never predicted to be slower.
"""

from shoal.analysis.predict.buckets.find import USUAL, find, with_bucket

__all__ = ["USUAL", "find", "with_bucket"]
