"""The separate choices of ``shoal finetune``. `shoal.runtime.preparation.finetuning` makes them in order."""
