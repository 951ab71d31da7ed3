"""How the shards of a corpus reach the members of an elastic run. Making and storing a shard belongs to
`shoal.data.shards`."""
