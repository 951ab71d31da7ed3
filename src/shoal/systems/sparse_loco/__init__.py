"""SparseLoCo (2025): DiLoCo with sparse deltas, and their 2-bit codec. Its outer step is that of
`shoal.systems.diloco`."""
