"""The layout in which every member holds the whole model: methods and their prices, lineages and agreed weights. The
algorithm that it chooses runs in `shoal.mixing`."""
