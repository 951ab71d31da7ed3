"""Chooses the job of ``shoal pretrain``: the scaling rules, the tokenizer, and the settings that follow from them. The
model itself is in `shoal.models.pretraining`."""
