"""CHOCO-SGD (ICML 2019): gossip with strong compression. The neighbours' estimates are shared with DCD-PSGD, in
`shoal.systems.shared`."""
