// The queries and handles that callers need before they launch a kernel. The launches themselves do nothing.
#include <dlfcn.h>

#include <cstdlib>
#include <cstring>
#include <string>

#include "state.hpp"

namespace {

int succeed() {
  return 0;
}

// Returns a function of the driver by its unversioned name.
void* find_function(const std::string& name) {
  static void* const library = dlopen("libnull_gpu.so", RTLD_NOW | RTLD_NOLOAD);
  for (const std::string& symbol : {name + "_v2", name}) {
    if (void* function = dlsym(library, symbol.c_str())) return function;
  }
  return reinterpret_cast<void*>(&succeed);
}

// Creates a handle that is distinct and not null. Callers never look inside a handle.
int create_handle(void** handle) {
  *handle = std::calloc(1, sizeof(void*));
  return 0;
}

}  // namespace

extern "C" {

// ---- Entry points of the driver ----

CUresult cuGetProcAddress(const char* name, void** function, int, cuuint64_t,
                          CUdriverProcAddressQueryResult* status) {
  *function = find_function(name);
  if (status != nullptr) *status = CU_GET_PROC_ADDRESS_SUCCESS;
  return CUDA_SUCCESS;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  *function = find_function(name);
  if (status != nullptr) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// ---- Kernels. The code that nvcc generates calls the first two functions. ----

void* __cudaRegisterFatBinary(void*) {
  void* handle = nullptr;
  create_handle(&handle);
  return handle;
}

cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t* shared_bytes, void** stream) {
  *shared_bytes = 0;
  *stream = nullptr;
  return cudaSuccess;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule, const char*) {
  create_handle(reinterpret_cast<void**>(function));
  return CUDA_SUCCESS;
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  attributes->ptxVersion = 90;
  attributes->binaryVersion = 90;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void*, int, size_t) {
  *blocks = 2;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void* kernel,
                                                                   int threads, size_t shared_bytes,
                                                                   unsigned) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, kernel, threads, shared_bytes);
}

CUresult cuOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, CUfunction kernel, int threads,
                                                     size_t shared_bytes) {
  cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, kernel, threads, shared_bytes);
  return CUDA_SUCCESS;
}

cudaError_t cudaOccupancyMaxActiveClusters(int* clusters, const void*, const cudaLaunchConfig_t*) {
  *clusters = 8;
  return cudaSuccess;
}

// ---- cuBLAS, cuDNN and NVRTC, whose headers are in none of the wheels. Status 0 is success. ----

int cublasCreate_v2(void** handle) {
  return create_handle(handle);
}

int cublasLtCreate(void** handle) {
  return create_handle(handle);
}

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* found) {
  *found = 1;
  return 0;
}

size_t cudnnGetVersion() {
  return 92400;  // PyTorch refuses another release than the one that it was built with.
}

int nvrtcVersion(int* major, int* minor) {
  *major = 13;
  *minor = 0;
  return 0;
}

int nvrtcGetCUBINSize(void*, size_t* size) {
  *size = 1;
  return 0;
}

int nvrtcGetPTXSize(void*, size_t* size) {
  *size = 1;
  return 0;
}

// ---- NCCL, whose collectives move nothing ----

struct NcclUniqueId {
  char bytes[128];
};

int ncclGetVersion(int* version) {
  *version = 23007;
  return 0;
}

const char* ncclGetErrorString(int) {
  return "error of the null GPU";
}

int ncclGetUniqueId(NcclUniqueId* id) {
  std::memset(id->bytes, 1, sizeof id->bytes);
  return 0;
}

// The arguments that follow the communicator do not matter in the next three functions.
int ncclCommInitRank(void** communicator) {
  return create_handle(communicator);
}

int ncclCommInitRankConfig(void** communicator) {
  return create_handle(communicator);
}

int ncclCommInitRankScalable(void** communicator) {
  return create_handle(communicator);
}

int ncclCommSplit(void*, int, int, void** communicator) {
  return create_handle(communicator);
}

int ncclBroadcast(const void*, void*, size_t count, int type) {
  constexpr int kUint8 = 1;
  if (type == kUint8) {
    null_gpu::counters().broadcast_bytes += static_cast<int64_t>(count);
  }
  return 0;
}

int ncclCommGetAsyncError(void*, int* error) {
  *error = 0;
  return 0;
}

}  // extern "C"
