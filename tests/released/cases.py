"""The runs whose results are recorded: every mixing, codec, schedule and planner, with the options that lead elsewhere.

A case is a row of overrides on ``job.toml`` and the name of a cluster. Its key says what it is about.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

ADAMS = "lr=1e-2, eps=1e-3, weight_decay=0.1"
SGD = 'optimizer={name="sgd", lr=0.05, momentum=0.9, clip=2.0}'
BARE = 'optimizer={name="sgd", lr=0.05}'


@dataclass(frozen=True, slots=True)
class Case:
    """`cluster` is a file in ``clusters/``."""

    overrides: tuple[str, ...]
    cluster: str = "four"


def mixed(name: str, options: str = "", *more: str, cluster: str = "four") -> Case:
    """A mixing with its options, in small blocks."""
    return Case((f'mixing={{name="{name}", bucket="400 B"{options and ", "}{options}}}', *more), cluster)


RING = 'topology="ring"'
GRAPH = 'topology={name="graph", edges=[["a", "b"], ["b", "c"], ["c", "d"], ["d", "a"]]}'
MATRICES = 'topology={name="matrices", steps=[[[0.5, 0.5, 0.0], [0.5, 0.25, 0.25], [0.0, 0.25, 0.75]]]}'
WHOLE: dict[str, Case] = {
    "all-reduce": mixed("all-reduce"),
    "all-reduce three": mixed("all-reduce", cluster="three"),
    "all-reduce five": mixed("all-reduce", cluster="five"),
    "all-reduce int8": mixed("all-reduce", 'codec="int8/16"'),
    "all-reduce int4": mixed("all-reduce", 'codec="int4/16/random"'),
    "all-reduce fp16": mixed("all-reduce", 'codec="fp16", feedback=false'),
    "all-reduce sign": mixed("all-reduce", 'codec="sign"'),
    "all-reduce sign without feedback": mixed("all-reduce", 'codec="sign", feedback=false'),
    "all-reduce top-k": mixed("all-reduce", 'codec="top-k/0.1"', cluster="three"),
    "all-reduce random-k": mixed("all-reduce", 'codec="random-k/0.2/plain"'),
    "all-reduce low-rank": mixed("all-reduce", 'codec="low-rank/2"'),
    "direct-all-reduce": mixed("direct-all-reduce"),
    "direct-all-reduce five": mixed("direct-all-reduce", "", SGD, cluster="five"),
    "none": mixed("none"),
    "gossip ring": mixed("gossip", RING),
    "gossip ring three": mixed("gossip", RING, SGD, cluster="three"),
    "gossip complete": mixed("gossip", 'topology="complete"'),
    "gossip one-peer-exponential five": mixed("gossip", 'topology="one-peer-exponential"', cluster="five"),
    "gossip base-k-plus-1 five": mixed("gossip", 'topology={name="base-k-plus-1", k=2}', cluster="five"),
    "gossip alternating-exponential-ring": mixed("gossip", 'topology="alternating-exponential-ring"'),
    "gossip random-matching": mixed("gossip", 'topology={name="random-matching", seed=3}'),
    "gossip fmmd": mixed("gossip", 'topology={name="fmmd", links=4}'),
    "gossip graph": mixed("gossip", GRAPH),
    "gossip matrices": mixed(
        "gossip",
        'topology={name="matrices", steps=[[[0.5, 0.5, 0.0], [0.5, 0.25, 0.25], [0.0, 0.25, 0.75]]]}',
        cluster="three",
    ),
    "gossip then": mixed("gossip", f'{RING}, order="adapt-then-combine"'),
    "gossip before": mixed("gossip", f'{RING}, order="combine-then-adapt"'),
    "gossip int8": mixed("gossip", f'{RING}, codec="int8/16"'),
    "gossip complete int8": mixed("gossip", 'topology="complete", codec="int8/16/random"'),
    "gossip fp16 before": mixed("gossip", f'{RING}, codec="fp16", order="combine-then-adapt"'),
    "hierarchical": mixed("hierarchical", RING),
    "hierarchical five": mixed("hierarchical", RING, SGD, cluster="five"),
    "hierarchical diloco": mixed("hierarchical", 'between={name="diloco", period=2}'),
    "hierarchical local-sgd": mixed("hierarchical", 'between={name="local-sgd", period=2}'),
    "hierarchical choco": mixed("hierarchical", f'{RING}, between={{name="choco", codec="top-k/0.2", gamma=0.3}}'),
    "hierarchical gossip int8": mixed("hierarchical", f'{RING}, between={{name="gossip", codec="int8"}}'),
    "choco": mixed("choco", RING),
    "choco top-k": mixed("choco", f'{RING}, codec="top-k/0.2", gamma=0.3'),
    "choco sign complete": mixed("choco", 'topology="complete", codec="sign"'),
    "choco exponential five": mixed("choco", 'topology="one-peer-exponential", codec="low-rank/1"', cluster="five"),
    "dcd": mixed("dcd", RING),
    "dcd int8": mixed("dcd", f'{RING}, codec="int8/16"'),
    "ecd": mixed("ecd", RING),
    "ecd int8": mixed("ecd", f'{RING}, codec="int8/16/random"'),
    "deep-squeeze": mixed("deep-squeeze", RING),
    "deep-squeeze int4": mixed("deep-squeeze", f'{RING}, codec="int4/16", eta=0.5', cluster="three"),
    "delayed-gradient-averaging": mixed("delayed-gradient-averaging"),
    "delayed-gradient-averaging late": mixed("delayed-gradient-averaging", 'late=0.4, codec="int8/16"', SGD),
    "pipe-sgd": mixed("pipe-sgd"),
    "pipe-sgd int4": mixed("pipe-sgd", 'codec="int4/16"', SGD),
    "power-sgd": mixed("power-sgd", "rank=1", SGD),
    "power-sgd rank 2": mixed("power-sgd", "rank=2", cluster="three"),
    "gradient-flow": mixed("gradient-flow", 'theta="1 KiB"'),
    "gradient-flow keep": mixed("gradient-flow", 'theta="1 KiB", keep="30 %", chunk=16, dense=1'),
    "local-sgd": mixed("local-sgd", "period=2"),
    "local-sgd ring reset": mixed("local-sgd", f'period=2, {RING}, state="reset"'),
    "local-sgd sign": mixed("local-sgd", 'period=2, codec="sign"'),
    "diloco": mixed("diloco", "period=2"),
    "diloco streaming": mixed("diloco", 'period=2, fragments=2, overlap=1, codec="int4/16"'),
    "diloco sequential": mixed("diloco", 'period=3, fragments=3, pattern="sequential", nesterov=false, keep=0.2'),
    "oldsgd": mixed("oldsgd", f"period=2, {RING}"),
    "dmsgd": mixed("dmsgd", 'topology="complete", shared=0.5', BARE),
    "dposg": mixed("dposg", f"{RING}, rounds=2"),
    "stochastic-gradient-push": mixed("stochastic-gradient-push", 'topology="one-peer-exponential"', cluster="five"),
    "one-bit-adam": mixed("one-bit-adam", "freeze=2"),
    "one-bit-adam int8": mixed("one-bit-adam", 'freeze=1, codec="int8/16"'),
    "zero-one-adam": mixed("zero-one-adam", "freeze=1, kappa=1, double_every=2, longest=2"),
    "oscars": mixed("oscars", "period=2, speeds={a=2.0, b=1.0, c=2.0, d=3.0}"),
    "oscars measured": mixed("oscars", "period=2"),
    "hop": mixed("hop", GRAPH),
    "hop backup": mixed("hop", f"{GRAPH}, max_gap=2, backup=1, skip=2"),
    "hop staleness": mixed("hop", f"{GRAPH}, staleness=2, max_gap=3"),
    "ad-psgd": mixed("ad-psgd"),
    "ad-psgd random": mixed("ad-psgd", 'order="random", staleness=1', SGD, cluster="five"),
    "parameter-server": mixed("parameter-server"),
    "parameter-server two": mixed("parameter-server", "servers=2", cluster="five"),
    "parameter-server ssp": mixed("parameter-server", "staleness=1"),
    "parameter-server asp": mixed("parameter-server", 'staleness="unbounded", servers=2', SGD, cluster="five"),
    "unequal shares": Case(("batch.size=11", "batch.micro=2"), "four"),
    "unequal shares gossip": mixed("gossip", RING, "batch.size=10"),
    "adapt_every": Case(("batch.adapt_every=1", "batch.size=16"), "four"),
    "adapt_every gossip": mixed("gossip", RING, "batch.adapt_every=2", "batch.size=16"),
    "drop_after": Case(('batch.drop_after="1 ms"', "batch.micro=1"), "four"),
    "drop_after gossip": mixed("gossip", RING, 'batch.drop_after="1 ms"', "batch.micro=1"),
    "without clipping": Case(('optimizer={name="adamw", lr=1e-2, eps=1e-3}',)),
    "clipping": Case(('optimizer={name="adamw", lr=1e-2, eps=1e-3, clip=0.05}',)),
    "clipping gossip": mixed("gossip", RING, 'optimizer={name="sgd", lr=0.1, clip=0.05}'),
    "adam": Case((f'optimizer={{name="adam", amsgrad=true, {ADAMS}}}',)),
    "accum-adam": Case(('optimizer={name="accum-adam", lr=1e-2, eps=1e-3, window=2}',)),
    "accum-adamw": mixed(
        "gossip", RING, 'optimizer={name="accum-adamw", lr=1e-2, eps=1e-3, window=2, weight_decay=0.1}'
    ),
    "sgd nesterov": Case(('optimizer={name="sgd", lr=0.05, momentum=0.9, nesterov=true}',)),
    "torch's own": Case(('optimizer={name="torch.optim:RMSprop", lr=1e-2, eps=1e-2}',)),
    "constant rate": Case(('schedule={name="constant", warmup=1}',)),
    "linear rate": Case(('schedule={name="linear", floor=0.3}',)),
    "bfloat16": Case(('run.precision="bfloat16"',)),
    "float64": Case(('run.precision="float64"',)),
    "one block": Case(('mixing={name="all-reduce"}',)),
    "evaluated at every step": Case(("run.eval_every=1",)),
}
"""Every device holds the whole model."""


def cut(plan: str, *more: str, cluster: str = "four") -> Case:
    """A pipeline by the planner with its options."""
    return Case((f"plan={{name={plan}}}", *more), cluster)


def squeezed(codec: str) -> Case:
    return cut('"even"', f"compress={{{codec}}}", cluster="three")


TWO = '"op-fence", replicas=2'
CUTS = '["blocks.0", "blocks.1", "blocks.2"]'
PIPED: dict[str, Case] = {
    "1f1b": cut('"even"'),
    "gpipe": cut('"even", schedule="gpipe"'),
    "zero-bubble": cut('"even", schedule="zero-bubble"'),
    "interleaved": cut(
        '"manual", schedule="interleaved", devices=["a", "b", "a", "b"], cuts=["blocks.0", "blocks.1", "blocks.2"]'
    ),
    "back and forth": cut('"manual", devices=["a", "c", "a", "d"], cuts=["blocks.0", "blocks.1", "norm"]'),
    "equal-compute": cut('"equal-compute"', SGD, cluster="three"),
    "op-fence": cut('"op-fence"', cluster="slow"),
    "recompute": cut('"even", recompute=true'),
    "recompute zero-bubble": cut('"even", recompute=true, schedule="zero-bubble"', cluster="three"),
    "micro-batches that do not divide": cut('"even"', "batch={size=7, micro=3}", cluster="three"),
    "pipeline without clipping": cut('"even"', BARE, cluster="three"),
    "whole modules": cut('"even", layers=["embed", "blocks.*", "norm", "head"]', cluster="three"),
    "two routes": cut(TWO, cluster="slow"),
    "two routes gossip": cut(TWO, f'mixing={{name="gossip", bucket="300 B", {RING}}}', cluster="slow"),
    "two routes choco": cut(
        TWO, f'mixing={{name="choco", bucket="300 B", {RING}, codec="top-k/0.3", gamma=0.3}}', cluster="slow"
    ),
    "two routes local-sgd": cut(TWO, 'mixing={name="local-sgd", bucket="300 B", period=2}', SGD, cluster="slow"),
    "two routes fp16": cut(TWO, 'compress={name="fp16"}', cluster="slow"),
    "sent in fp16": squeezed('name="fp16"'),
    "sent in int8": squeezed('name="int8", block=16'),
    "sent in int4": squeezed('name="int4", block=16, rounding="random"'),
    "sent in low-rank": squeezed('name="low-rank", rank=1'),
    "sent in random-k": squeezed('name="random-k", ratio=0.5'),
    "sent in sign": squeezed('name="sign"'),
    "sent in top-k": squeezed('name="top-k", ratio=0.3'),
    "sent in top-k int8": squeezed('name="top-k", ratio=0.5, values="int8"'),
    "sent adaptively": squeezed('policy="adaptive", factor=4, values="int8"'),
    "sent adaptively, looked at again": squeezed('policy="adaptive", factor=4, every=1'),
    "pipeline in float64": cut('"even"', 'run.precision="float64"'),
    "pipeline in bfloat16": cut('"even"', 'run.precision="bfloat16"'),
}
"""The model is cut. Neighbours in this order share a captured graph."""


PLANNED: dict[str, Case] = {
    "data-parallel": mixed("gossip", 'topology="one-peer-exponential"', cluster="five"),
    "data-parallel designed": mixed("gossip", 'topology={name="fmmd", links=4}'),
    "even": cut('"even"', cluster="five"),
    "equal-compute three": cut('"equal-compute"', cluster="three"),
    "equal-compute": cut('"equal-compute", schedule="zero-bubble"'),
    "manual": cut(f'"manual", schedule="interleaved", devices=["a", "b", "a", "b"], cuts={CUTS}'),
    "op-fence": cut('"op-fence"', cluster="slow"),
    "op-fence three": cut('"op-fence", replicas=1, recompute=true', cluster="three"),
    "op-fence five": cut(
        '"op-fence", replicas=1, schedule="gpipe"', 'compress={policy="adaptive", factor=100}', cluster="five"
    ),
}
"""Only planned."""


def cases() -> Iterator[tuple[str, Case]]:
    """Those that run."""
    yield from WHOLE.items()
    yield from PIPED.items()
