"""`akv verify`: tests akv through the HTTP API of running vLLM and SGLang servers."""
