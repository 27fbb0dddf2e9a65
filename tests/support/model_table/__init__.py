"""Gives each generative architecture of vLLM a result, and generates the manual's table from the results.

`classes`, `survey` and `stand_ins` run in the engines' environment. The other modules do not need vLLM.
"""
