"""What a stage needs in memory, and which offloading strategy makes it fit. The strategies themselves are in
`shoal.memory`."""
