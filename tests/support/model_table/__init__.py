"""Gives each generative architecture of vLLM a result, and generates the manual's table from the results.

`classes`, `survey` and `stand_ins` run in the engines' environment. The other modules do not need vLLM.

A layout check has four steps:

1. vLLM must choose the entry's class.
2. The class builds the model on PyTorch's meta device, on a fake H100, and vLLM plans the KV groups.
3. An emulated engine stores one chunk of all of the model's layers, repeated to a depth of 128, erases its
   device, and restores the chunk.
4. One architecture of each set with equal KV groups stores prompts, at the tensor parallel sizes 1 and 2. A
   second engine restores them, and must come within one chunk of vLLM's own hits.

Each completed step is saved in `build/models`. A change to an entry repeats its steps, and a change to the
installed client, the emulated GPU or the engines' packages repeats all steps.
"""
