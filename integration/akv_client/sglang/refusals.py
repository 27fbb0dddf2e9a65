"""SGLang's settings and environment variables that are incompatible with akv, each with the reason."""

_REMOTE_ENCODER = "media are encoded by weights that this server cannot see"
_SIMULATED = "it computes wrong KV"
REFUSED_SETTINGS = {
    "dllm_algorithm": "SGLang turns off its hierarchical cache for a diffusion model",
    "elastic_ep_backend": "experts are dropped and reloaded without notice",
    "enable_mm_global_cache": _REMOTE_ENCODER,
    "enable_streaming_session": "SGLang crashes in a session's second turn if it has a storage backend",
    "language_only": _REMOTE_ENCODER,
}
REFUSED_VARIABLES = {
    "SGLANG_DEBUG_HISPARSE_SKIP_IO": _SIMULATED,
    "SGLANG_ENABLE_EXTERNAL_ENCODER_HANDOFF": _REMOTE_ENCODER,
    "SGLANG_KV_CANARY_PERTURB_REAL_KV_POST_FORWARD_PROB": _SIMULATED,
    "SGLANG_KV_CANARY_PERTURB_REAL_KV_UNUSED_CACHE_PROB": _SIMULATED,
    "SGLANG_KV_CANARY_PERTURB_REAL_KV_USED_PROB": _SIMULATED,
    "SGLANG_KV_CANARY_PERTURB_NEXT_TOKEN_SWAP_PROB": _SIMULATED,
    "SGLANG_KV_CANARY_PERTURB_REQ_TO_TOKEN_PROB": _SIMULATED,
    "SGLANG_SIMULATE_ACC_LEN": _SIMULATED,
    "SGLANG_SIMULATE_ROUND_ROBIN_EXPERTS": _SIMULATED,
    "SGLANG_SIMULATE_UNIFORM_EXPERTS": _SIMULATED,
}
REFUSED_WRITE_POLICY = "write_back"
WRITE_POLICY_FIX = "use write_through, because write_back makes SGLang run out of memory when cards are slow"
# These attention backends read a sliding window from the wrong slots, so the output depends on the cache.
REFUSED_WINDOW_BACKENDS = {"torch_native"}
