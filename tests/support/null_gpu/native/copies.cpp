// Copies, which complete at once and are checked against CUDA's rules for pinned memory.
#include <cstring>

#include "memory.hpp"
#include "state.hpp"

using namespace null_gpu;

namespace {

// A larger single write to the device holds weights or activations. No kernel will read those bytes, so the
// write is skipped and its pages stay free. Batched copies, which move the KV cache, are never skipped.
constexpr size_t kMaxDeviceWriteBytes = kMib;

enum class Copier { kDma, kKernel };

bool is_pageable(const void* address) {
  return !device_ranges.contains(address) && !pinned_ranges.contains(address);
}

// Checks the source or the destination of a copy.
cudaError_t check_side(const void* start, size_t size, Copier copier) {
  if (size == 0 || device_ranges.contains(start, size) || pinned_ranges.contains(start, size)) {
    return cudaSuccess;
  }
  if (device_ranges.overlaps(start, size)) {
    return violation("a copy crosses the edge of a device allocation", cudaErrorInvalidValue);
  }
  if (pinned_ranges.overlaps(start, size)) {
    return violation("a copy crosses the edge of a registration", cudaErrorInvalidValue);
  }
  if (copier == Copier::kKernel) {
    return violation("a kernel accesses pageable memory", cudaErrorIllegalAddress);
  }
  return cudaSuccess;
}

cudaError_t check_copy(const void* to, const void* from, size_t size, Copier copier) {
  const cudaError_t error = check_side(to, size, copier);
  return error != cudaSuccess ? error : check_side(from, size, copier);
}

cudaError_t copy_batch(void* const* to, const void* const* from, const size_t* sizes, size_t count,
                       Copier copier) {
  Counters& totals = counters();
  for (size_t i = 0; i < count; ++i) {
    if (const cudaError_t error = check_copy(to[i], from[i], sizes[i], copier)) return error;
    std::memmove(to[i], from[i], sizes[i]);
    auto& direction =
        device_ranges.contains(to[i]) ? totals.batch_bytes_to_device : totals.batch_bytes_to_host;
    direction += sizes[i];
    if (is_pageable(to[i]) || is_pageable(from[i])) totals.pageable_batch_bytes += sizes[i];
  }
  return cudaSuccess;
}

}  // namespace

extern "C" {

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind) {
  if (const cudaError_t error = check_copy(to, from, size, Copier::kDma)) return error;
  if (device_ranges.contains(to)) {
    if (size <= kMaxDeviceWriteBytes) std::memmove(to, from, size);
  } else if (device_ranges.contains(from)) {
    // No kernel has written the result that is being read back. With the memory's stale content, the checksum
    // of the weights would change between calls, and a size that is computed on the GPU could exhaust the
    // host.
    std::memset(to, 0, size);
  } else {
    std::memmove(to, from, size);
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind kind, cudaStream_t) {
  return cudaMemcpy(to, from, size, kind);
}

CUresult cuMemcpyBatchAsync(CUdeviceptr* to, CUdeviceptr* from, size_t* sizes, size_t count,
                            CUmemcpyAttributes*, size_t*, size_t, CUstream) {
  const cudaError_t error =
      copy_batch(reinterpret_cast<void**>(to), reinterpret_cast<void**>(from), sizes, count, Copier::kDma);
  return static_cast<CUresult>(error);
}

// plugin.py calls this function in place of vLLM's Triton kernel for batches of small copies.
cudaError_t null_gpu_copy_kernel(void* const* to, const void* const* from, const size_t* sizes,
                                 size_t count) {
  return copy_batch(to, from, sizes, count, Copier::kKernel);
}

}  // extern "C"
