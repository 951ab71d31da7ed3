"""ZeRO (SC 2020): sharded optimizer state, and the executor that gathers sharded parameters. Offloading belongs to
`shoal.memory`."""
