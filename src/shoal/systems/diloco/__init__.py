"""DiLoCo (2023), whose options also give Streaming DiLoCo, NoLoCo and centred clipping. A hosted run's own local steps
are in `shoal.mixing.deltas`."""
