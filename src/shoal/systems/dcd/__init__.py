"""DCD-PSGD and ECD-PSGD (NeurIPS 2018): gossip with compressed differences or extrapolations. The neighbours' estimates
are shared with CHOCO-SGD, in `shoal.systems.shared`."""
