"""Writes a checkpoint with random weights: python checkpoint.py CONFIG_JSON FOLDER."""

import json
import sys

import torch
import transformers

_DECAY_EXPONENT = -5.0


def write_checkpoint(config_json: str, folder: str) -> None:
    config = transformers.AutoConfig.for_model(**json.loads(config_json))
    torch.manual_seed(0)
    with torch.device("cuda"):  # A CPU takes minutes to draw billions of random numbers.
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    for name, parameter in model.named_parameters():
        # With its initial decay, a recurrent layer forgets within a few tokens, and hides a wrong state.
        if name.endswith(".A_log"):
            torch.nn.init.constant_(parameter, _DECAY_EXPONENT)
    model.save_pretrained(folder, max_shard_size="4GB")


if __name__ == "__main__":
    write_checkpoint(*sys.argv[1:])
