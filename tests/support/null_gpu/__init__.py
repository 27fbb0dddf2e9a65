"""The null GPU: stand-ins for NVIDIA's libraries, on which vLLM's CUDA build runs unmodified.

The stand-ins skip every kernel, account for device memory, and check CUDA's rules for pinned memory and graph
capture. docs/reference/untested.md says what that shows.

- `native/` implements the functions whose results matter, and `build.py` links the libraries.
- `plugin.py` runs inside vLLM, and supplies the few values that vLLM reads back from kernels.
- `server.py` starts `vllm serve` on a host with eight such GPUs, and `counters.py` reads what each GPU saw.

Device memory is address space that is never accessed, so models run at their full size, and every value that
vLLM reads back is zero. A CUDA function that `native/` does not define returns success and writes no result.
"""
