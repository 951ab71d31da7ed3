"""The shards of a corpus on a member's disk: those with which it joins, and its cache while it trains."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from shoal.core import loading
from shoal.data.shards import Index, MissingShardError, ShardedCorpus, Store
from shoal.errors import Notice, UserError
from shoal.hub.pieces import Artifact
from shoal.job import Job

FROM_MEMBERS = "this machine gets the corpus from the other members instead of the Hub"


def has_shards(job: Job) -> bool:
    """Whether the members of an elastic run of `job` exchange shards."""
    return job.data.source == "shards" and not job.data.private


def corpus_of(job: Job) -> ShardedCorpus:
    """The corpus of a job that `has_shards`."""
    corpus = loading.load_corpus(job)
    assert isinstance(corpus, ShardedCorpus)
    return corpus


def first_shards(index: Index, job: Job) -> list[int]:
    """The shards that a machine needs before it joins, to time and evaluate the model. Of a small corpus, all."""
    if index.is_exact:
        return list(range(len(index.shards)))
    return sorted({*index.essential, *index.shards_of(range(min(job.batch.size, index.windows)))})


def reads_hub(store: Store, expected: Mapping[int, Artifact]) -> bool:
    """Whether the Hub gives this machine the same tokens for some shards as it has given the host.

    If not, a notice says why, and the shards that differ are deleted.
    """
    shards = store.index.shards
    datasets = {part.file for shard in shards for part in shard.parts}
    checked = [number for number in expected if store.can_make(number)]
    if datasets != {part.file for number in checked for part in shards[number].parts}:
        return False  # this user's token must not read a dataset that the host has not shown to have
    try:
        store.make(checked)
        problem = ""
    except UserError as error:
        problem = str(error)
    for number in checked:
        if store.has(number) and Artifact.of(store.path(number)) != expected[number]:
            store.path(number).unlink()
            problem = "its tokens differ from the host's, perhaps because of another version of `tokenizers`"
    if problem:
        warnings.warn(f"{FROM_MEMBERS}: {problem}", Notice, stacklevel=2)
    return not problem


def without_origins(index: Index) -> Index:
    """`index` for a machine that gets all shards from members."""
    return index.with_values(shards=tuple(shard.model_copy(update={"parts": ()}) for shard in index.shards))


class ShardFiles:
    """The `shoal.runtime.loop.shard_cache.ShardCache` of a member.

    Args:
        spare_bytes: as in `Store`.
    """

    def __init__(self, job: Job, spare_bytes: Callable[[Path], float]) -> None:
        corpus = corpus_of(job)
        self.index = corpus.index
        self._store = corpus.store
        self._store.spare_bytes = spare_bytes
        self.room = self._store.room
        self.room.permanent.update(first_shards(self.index, job))
        small = (source.own_shards for source in self.index.of_sources if source.is_exact and not self.index.is_exact)
        needed = {*self.index.shards_in(range(len(self.index.blocks)))}.difference(*small)  # those came with the job
        self.is_origin = all(map(self._store.can_make, needed))

    def has(self, shard: int) -> bool:
        return self._store.has(shard)

    def prepare(self, shards: Sequence[int]) -> None:
        self._store.prepare(shards)

    def failure(self, shard: int) -> str:
        error = self._store.failure(shard)
        return "" if error is None else str(error) or type(error).__name__

    def lasting_failure(self, shard: int) -> UserError | None:
        """A file has changed or gone, or has too much text that cannot be decoded. A network or a disk may recover."""
        error = self._store.failure(shard)
        if isinstance(error, MissingShardError) or (isinstance(error, UserError) and error.key == "data.encoding"):
            return error
        return None

    def read(self, shard: int) -> bytes:
        return self._store.path(shard).read_bytes()

    def put(self, shard: int, content: bytes) -> None:
        self._store.put(shard, content)
