// The state that the stand-ins for NVIDIA's libraries share: one process's GPU, its errors and its counters.
//
// The other files define functions under NVIDIA's own names, so that the compiler checks each signature
// against CUDA's headers. build.py makes every function that is not defined here return success.
#pragma once

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <atomic>
#include <cstddef>
#include <cstdint>

namespace null_gpu {

inline constexpr int64_t kMib = 1 << 20;
inline constexpr int kDeviceCount = 8;
inline constexpr int64_t kDeviceBytes = 81079 * kMib;  // An H100 with 80 GB, as CUDA reports it.

// One process's use of its GPU, in the file $NULL_GPU_COUNTERS/PID. `Counters` in counters.py describes the
// fields and must have the same layout.
struct Counters {
  std::atomic<int64_t> device_mask;
  std::atomic<int64_t> used_bytes;
  std::atomic<int64_t> registered_bytes;
  std::atomic<int64_t> captured_graphs;
  std::atomic<int64_t> staged_bytes_to_device;
  std::atomic<int64_t> staged_bytes_to_host;
  std::atomic<int64_t> staged_copies;
  std::atomic<int64_t> largest_staged_copy;
  std::atomic<int64_t> staging_stream_kernels;
  std::atomic<int64_t> broadcast_bytes;
  std::atomic<int64_t> violations;
};

Counters& counters();

// Records the error for cudaGetLastError, and returns the error.
cudaError_t fail(cudaError_t error);

// Counts and logs a call that breaks a rule of CUDA, and then fails the call with CUDA's own error.
cudaError_t violation(const char* rule, cudaError_t error);

// Creates the primary context of the thread's device unless the context exists, as most runtime calls do.
void ensure_context();

// Takes device memory. Returns false if too little is free. vLLM gives each GPU its own process, so all
// memory of a process counts against one GPU.
bool charge(int64_t bytes);
void refund(int64_t bytes);

// Returns true if a graph capture currently forbids this thread the calls that CUDA lists as unsafe.
bool capture_forbids_unsafe_calls();

// Counts the stream's later kernels in `staging_stream_kernels`. Returns false for a default stream, which
// cannot be marked.
bool mark_staging_stream(cudaStream_t stream);

}  // namespace null_gpu
