"""PowerSGD (NeurIPS 2019): an all-reduce of low-rank factors. The stateless low-rank codec is in `shoal.compress`."""
