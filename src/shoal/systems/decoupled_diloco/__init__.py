"""Decoupled DiLoCo (2026): outer steps on a quorum of workers. Its outer optimizer is that of
`shoal.systems.diloco`."""
