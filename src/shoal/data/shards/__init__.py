"""A corpus as a list of shards, which are tokenised when they are needed, and cached and sent singly. Sending shards
between members belongs to `shoal.elastic.shards`.

`readers` list the parts of the inputs. A `survey` reads them once and groups them into shards. With a tokenizer,
`indexing` turns it into an `Index`, which fixes the blocks and the order of the samples. A `Store` holds the tokens.
A `Mixture` combines the indexes of several `Sources`.
"""

from shoal.data.shards.corpus import ShardedCorpus, load_index
from shoal.data.shards.index import SUFFIX, Index
from shoal.data.shards.mixture import Mixture, read_index
from shoal.data.shards.sources import Sources, surveyed
from shoal.data.shards.store import MissingShardError, Store
from shoal.data.shards.surveying import Survey, local_names, survey

__all__ = [
    "SUFFIX",
    "Index",
    "MissingShardError",
    "Mixture",
    "ShardedCorpus",
    "Sources",
    "Store",
    "Survey",
    "load_index",
    "local_names",
    "read_index",
    "survey",
    "surveyed",
]
