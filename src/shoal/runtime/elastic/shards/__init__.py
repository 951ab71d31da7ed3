"""How the shards of a corpus reach the members of an elastic run."""
