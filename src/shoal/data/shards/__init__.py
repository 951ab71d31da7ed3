"""A corpus as a list of shards, which are tokenised when they are needed, and cached and sent singly.

`readers` list the parts of the inputs. A `survey` reads them once and groups them into shards. With a tokenizer,
`indexing` turns it into an `Index`, which fixes the blocks and the order of the samples. A `Store` holds the tokens.
"""

from shoal.data.shards.corpus import ShardedCorpus, load_index, load_shards
from shoal.data.shards.index import SUFFIX, Index
from shoal.data.shards.store import MissingShardError, Store
from shoal.data.shards.surveying import Survey, local_names, survey

__all__ = [
    "SUFFIX",
    "Index",
    "MissingShardError",
    "ShardedCorpus",
    "Store",
    "Survey",
    "load_index",
    "load_shards",
    "local_names",
    "survey",
]
