"""An ordinary TRL script with one added line, which lets friends train with it.

    pip install trl peft
    python examples/own-script/train.py                          prints an invitation
    SHOAL_INVITATION=... python examples/own-script/train.py     on a friend's machine

For friends on other networks, pass relays="public" to `shoal.share`.
"""

from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer  # pyright: ignore[reportPrivateImportUsage]

import shoal

records = Dataset.from_json(str(Path(__file__).parents[1] / "finetune" / "bookings.jsonl"))
chats = records.map(
    lambda record: {
        "prompt": [{"role": "user", "content": record["question"]}],
        "completion": [{"role": "assistant", "content": record["answer"]}],
    }
).train_test_split(test_size=16, seed=0)
settings = SFTConfig(
    output_dir="runs/own-script",
    num_train_epochs=2,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    learning_rate=1e-3,
    eval_strategy="epoch",
    bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(including_emulation=False),
    gradient_checkpointing=False,
)
trainer = SFTTrainer(
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    args=settings,
    train_dataset=chats["train"],
    eval_dataset=chats["test"],
    peft_config=LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)

shoal.share(trainer)
trainer.train()
trainer.save_model()
