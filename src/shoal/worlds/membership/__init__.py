"""The protocol by which the peers of an elastic run agree on their members. What those members then do is decided in
`shoal.elastic`."""
