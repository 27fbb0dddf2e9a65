// Counters, errors and the account of device memory.
#include "state.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <string>
#include <utility>

namespace null_gpu {
namespace {

constexpr int64_t kLoggedViolations = 5;

thread_local cudaError_t last_error = cudaSuccess;

Counters* map_counters() {
  const char* folder = std::getenv("NULL_GPU_COUNTERS");
  if (folder == nullptr) return new Counters();
  const std::string path = std::string(folder) + "/" + std::to_string(getpid());
  const int fd = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  void* memory = MAP_FAILED;
  if (fd >= 0 && ftruncate(fd, sizeof(Counters)) == 0) {
    memory = mmap(nullptr, sizeof(Counters), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  }
  if (memory == MAP_FAILED) {
    std::perror(("null GPU: cannot map " + path).c_str());
    std::abort();
  }
  close(fd);
  return static_cast<Counters*>(memory);
}

}  // namespace

Counters& counters() {
  static std::mutex mutex;
  static Counters* mapped = nullptr;
  static pid_t owner = 0;
  const std::lock_guard lock(mutex);
  if (owner != getpid()) {  // A forked child must not count into its parent's file.
    mapped = map_counters();
    owner = getpid();
  }
  return *mapped;
}

cudaError_t fail(cudaError_t error) {
  last_error = error;
  return error;
}

cudaError_t violation(const char* rule, cudaError_t error) {
  if (++counters().violations <= kLoggedViolations) std::fprintf(stderr, "null GPU: violation: %s\n", rule);
  return fail(error);
}

bool charge(int64_t bytes) {
  if ((counters().used_bytes += bytes) <= kDeviceBytes) return true;
  refund(bytes);
  return false;
}

void refund(int64_t bytes) {
  counters().used_bytes -= bytes;
}

}  // namespace null_gpu

extern "C" {

cudaError_t cudaGetLastError() {
  return std::exchange(null_gpu::last_error, cudaSuccess);
}

cudaError_t cudaPeekAtLastError() {
  return null_gpu::last_error;
}

const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaErrorMemoryAllocation ? "out of memory" : "the call breaks a rule of the null GPU";
}

const char* cudaGetErrorName(cudaError_t error) {
  return cudaGetErrorString(error);
}

// The driver and the runtime use the same numbers for the errors that occur here.
CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = cudaGetErrorString(static_cast<cudaError_t>(error));
  return CUDA_SUCCESS;
}

}  // extern "C"
