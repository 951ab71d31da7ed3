"""The separate choices of ``shoal finetune``, which `shoal.preparation.finetuning` makes in order. A new model's size
and rates are chosen in `shoal.preparation.pretraining`."""
