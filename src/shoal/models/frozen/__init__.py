"""Frozen weights in 16, 8 or 4 bits, and matrix products with them. Trained weights keep their precision, in
`shoal.core.state`."""
