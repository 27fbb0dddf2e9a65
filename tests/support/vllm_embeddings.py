"""Prints the `prompt_embeds` for each prompt of a JSON list on standard input. Runs in vLLM's environment."""

import base64
import io
import json
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

if __name__ == "__main__":
    table = load_file(Path(sys.argv[1], "model.safetensors"))["model.embed_tokens.weight"]
    for prompt in json.load(sys.stdin):
        file = io.BytesIO()
        torch.save(table[prompt], file)
        print(base64.b64encode(file.getvalue()).decode())
