// Copies, which complete at once and are checked against CUDA's rules for pinned memory.
#include <cstring>
#include <utility>

#include "memory.hpp"
#include "state.hpp"

using namespace null_gpu;

namespace {

// A larger write to the device holds weights, activations or KV. No kernel will read those bytes, so the
// write is skipped and its pages stay free.
constexpr size_t kMaxDeviceWriteBytes = kMib;

// Checks the source or the destination of a copy.
cudaError_t check_side(const void* start, size_t size) {
  if (size == 0 || device_ranges.contains(start, size) || pinned_ranges.contains(start, size)) {
    return cudaSuccess;
  }
  if (device_ranges.overlaps(start, size)) {
    return violation("a copy crosses the edge of a device allocation", cudaErrorInvalidValue);
  }
  if (pinned_ranges.overlaps(start, size)) {
    return violation("a copy crosses the edge of a registration", cudaErrorInvalidValue);
  }
  return cudaSuccess;
}

// Only akv's staging buffers are registered. vLLM and PyTorch allocate their pinned memory from CUDA.
void count_staged_copy(const void* to, const void* from, size_t size, cudaStream_t stream) {
  const bool is_load = registered_ranges.contains(from);
  if (!is_load && !registered_ranges.contains(to)) return;
  Counters& totals = counters();
  (is_load ? totals.staged_bytes_to_device : totals.staged_bytes_to_host) += size;
  ++totals.staged_copies;
  if (std::cmp_greater(size, totals.largest_staged_copy.load())) totals.largest_staged_copy = size;
  if (!mark_staging_stream(stream)) violation("KV is copied on the default stream", cudaSuccess);
}

}  // namespace

extern "C" {

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  if (const cudaError_t error = check_side(to, size)) return error;
  if (const cudaError_t error = check_side(from, size)) return error;
  count_staged_copy(to, from, size, stream);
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

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  return cudaMemcpyAsync(to, from, size, kind, nullptr);
}

}  // extern "C"
