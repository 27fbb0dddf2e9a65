"""The classes of vLLM that decide which KV a request needs in order to resume after a prefix.

These classes are the managers, or the specs in releases before 0.35. Each listed class has been reviewed in
every supported release. akv refuses every other class, including subclasses, which can need other KV.
"""

from akv_client.vllm.chunks.geometry import Kind

MANAGERS = {
    "ChunkedLocalAttentionManager": Kind.LOCAL,
    "DFlashSlidingWindowManager": Kind.SLIDING,  # A draft model reads at most its window.
    "FullAttentionManager": Kind.FULL,
    "MambaManager": Kind.STATE,
    "SinkFullAttentionManager": Kind.FULL,
    "SlidingWindowManager": Kind.SLIDING,
}
"""The managers whose prefix-cacheable groups akv stores."""

OMITTED_MANAGERS = ("CircularBufferManager", "SlidingWindowManager")
"""The managers whose groups akv omits if they are not prefix-cacheable.

A ring buffer holds the tokens of an incomplete compressed entry, and so is empty at a block boundary. vLLM
refills a window that it does not cache by replaying the end of the hit. In both cases, a request can resume
at any chunk boundary.
"""

SPECS = {
    "ChunkedLocalAttentionSpec": Kind.LOCAL,
    "FullAttentionSpec": Kind.FULL,
    "HiddenStateCacheSpec": Kind.FULL,
    "MambaSpec": Kind.STATE,
    "MLAAttentionSpec": Kind.FULL,
    "SinkFullAttentionSpec": Kind.FULL,
    "SlidingWindowMLASpec": Kind.SLIDING,
    "SlidingWindowSpec": Kind.SLIDING,
    "TQFullAttentionSpec": Kind.FULL,
}
"""Like `MANAGERS`, for releases before 0.35."""

OMITTED_SPECS = ("CircularBufferSpec", "KpoolTailSpec", "SlidingWindowMLASpec")
"""Like `OMITTED_MANAGERS`, for releases before 0.35. `KpoolTailSpec` is a ring buffer."""
