"""Oscars (2021): local SGD in which slow workers take fewer steps. The rounds are those of
`shoal.systems.local_sgd`."""
