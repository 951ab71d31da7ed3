"""LoRA with the trainer that ``TRAINER`` names, on the model in the folder ``MODEL``.

With ``WORST`` it ends with the checkpoint of the highest held-out loss, which is surely not its last.
"""

import json
import os
import time
from pathlib import Path

import torch
import transformers
import trl
from datasets import Dataset
from peft import LoraConfig, get_peft_model

torch.set_num_threads(1)
transformers.set_seed(0)
tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(os.environ["MODEL"])
tokenizer.pad_token = tokenizer.eos_token
model = transformers.AutoModelForCausalLM.from_pretrained(os.environ["MODEL"])
model = get_peft_model(model, LoraConfig(r=4, lora_dropout=0.1, target_modules="all-linear", task_type="CAUSAL_LM"))
questions = [f"name a {'very ' * (n % 5)}{('fine', 'dull')[n % 2]} fish" for n in range(50)]
steps = int(os.environ.get("STEPS", "8"))
settings = {
    "output_dir": "out",
    "max_steps": steps,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 4,
    "learning_rate": 0.01,
    "logging_steps": 1,
    "eval_strategy": "steps",
    "eval_steps": steps // 4,
    "save_steps": steps // 4,
    "load_best_model_at_end": "WORST" in os.environ,
    "metric_for_best_model": "loss",
    "greater_is_better": "WORST" in os.environ,
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "disable_tqdm": True,
    "report_to": "none",
}


class Reports(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **parts):
        losses = {key: logs[key] for key in ("loss", "eval_loss") if key in logs}
        print(json.dumps({"step": state.global_step - 1, **losses}), flush=True)

    def on_evaluate(self, args, state, control, **parts):
        control.should_training_stop |= Path("stop").exists()


def pace(module, arguments, keywords):
    if module.training and "ROW_S" in os.environ:
        rows = len(arguments[0] if arguments else keywords["input_ids"])
        time.sleep(rows * float(Path(os.environ["ROW_S"]).read_text()))


def save():
    torch.save({name: each.detach() for name, each in model.named_parameters() if each.requires_grad}, "model.pt")


def with_data(trainer_class, arguments, rows, **more):
    data = Dataset.from_list(rows)
    held_out = data.select(range(4))
    return trainer_class(
        model=model, args=arguments, train_dataset=data, eval_dataset=held_out, processing_class=tokenizer, **more
    )


match os.environ["TRAINER"]:
    case "Trainer":
        rows = [{"input_ids": tokenizer(text).input_ids} for text in questions]
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        trainer = with_data(
            transformers.Trainer, transformers.TrainingArguments(**settings), rows, data_collator=collator
        )
    case "SFTTrainer":
        trainer = with_data(trl.SFTTrainer, trl.SFTConfig(**settings), [{"text": text} for text in questions])
    case _:
        rows = [{"prompt": text, "chosen": " a cod", "rejected": " the oak"} for text in questions]
        trainer = with_data(trl.DPOTrainer, trl.DPOConfig(**settings), rows)
model.register_forward_pre_hook(pace, with_kwargs=True)
trainer.remove_callback(transformers.PrinterCallback)
trainer.add_callback(Reports())

if "PLAIN" not in os.environ:
    import shoal

    shoal.share(trainer)
trainer.train(resume_from_checkpoint="RESUMES" in os.environ)
save()
