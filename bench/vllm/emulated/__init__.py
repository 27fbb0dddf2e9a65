"""vLLM's engine core, scheduler and KV connectors on an emulated GPU, without a model.

`client`, `config`, `layouts` and `results` import in any environment. The other modules need vLLM.
"""
