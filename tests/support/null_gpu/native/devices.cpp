// Eight H100s, as the runtime, the driver and NVML describe them, and each thread's current context.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string_view>

#include "state.hpp"

namespace null_gpu {
namespace {

constexpr const char* kDeviceName = "NVIDIA H100 80GB HBM3";
constexpr const char* kDriverRelease = "580.0";
constexpr int kCudaVersion = 13000;
constexpr int64_t kContextBytes = 520 * kMib;

thread_local int current_device = 0;
thread_local bool has_current_context = false;

cudaDeviceProp properties(int device) {
  cudaDeviceProp result{};
  std::strcpy(result.name, kDeviceName);
  result.uuid.bytes[15] = static_cast<char>(device);
  result.pciBusID = device + 1;
  result.major = 9;
  result.minor = 0;
  result.totalGlobalMem = kDeviceBytes;
  result.l2CacheSize = 50 * kMib;
  result.multiProcessorCount = 132;
  result.warpSize = 32;
  result.sharedMemPerBlock = 48 << 10;
  result.sharedMemPerBlockOptin = 227 << 10;
  result.sharedMemPerMultiprocessor = 228 << 10;
  result.regsPerBlock = 65536;
  result.regsPerMultiprocessor = 65536;
  result.maxThreadsPerBlock = 1024;
  result.maxThreadsPerMultiProcessor = 2048;
  result.maxBlocksPerMultiProcessor = 32;
  std::ranges::copy(std::initializer_list{1024, 1024, 64}, result.maxThreadsDim);
  std::ranges::copy(std::initializer_list{INT32_MAX, 65535, 65535}, result.maxGridSize);
  result.unifiedAddressing = 1;
  result.canMapHostMemory = 1;
  result.cooperativeLaunch = 1;
  return result;
}

// The runtime and the driver use the same numbers for their attributes.
int attribute_value(int attribute, int device) {
  const cudaDeviceProp gpu = properties(device);
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor:
      return gpu.major;
    case cudaDevAttrComputeCapabilityMinor:
      return gpu.minor;
    case cudaDevAttrL2CacheSize:
      return gpu.l2CacheSize;
    case cudaDevAttrMultiProcessorCount:
      return gpu.multiProcessorCount;
    case cudaDevAttrWarpSize:
      return gpu.warpSize;
    case cudaDevAttrMaxSharedMemoryPerBlock:
      return static_cast<int>(gpu.sharedMemPerBlock);
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
      return static_cast<int>(gpu.sharedMemPerBlockOptin);
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor:
      return static_cast<int>(gpu.sharedMemPerMultiprocessor);
    case cudaDevAttrMaxThreadsPerBlock:
      return gpu.maxThreadsPerBlock;
    case cudaDevAttrMaxThreadsPerMultiProcessor:
      return gpu.maxThreadsPerMultiProcessor;
    case cudaDevAttrMaxGridDimX:
      return gpu.maxGridSize[0];
    case cudaDevAttrMaxGridDimY:
      return gpu.maxGridSize[1];
    case cudaDevAttrMaxGridDimZ:
      return gpu.maxGridSize[2];
    case cudaDevAttrIntegrated:
    // These two features would share device memory between processes.
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_FABRIC_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_MULTICAST_SUPPORTED:
      return 0;
    default:
      return 1;  // The remaining attributes that engines read are flags of supported features.
  }
}

int visible_devices() {
  const char* variable = std::getenv("CUDA_VISIBLE_DEVICES");
  if (variable == nullptr) return kDeviceCount;
  const std::string_view list = variable;
  return list.empty() ? 0 : 1 + static_cast<int>(std::ranges::count(list, ','));
}

// The handle of a context or of an NVML device is the device's index plus one, so that no handle is null.
template <typename Handle>
Handle handle_of(int device) {
  return reinterpret_cast<Handle>(static_cast<intptr_t>(device) + 1);
}

int device_of(const void* handle) {
  return static_cast<int>(reinterpret_cast<intptr_t>(handle) - 1);
}

}  // namespace

void ensure_context() {
  has_current_context = true;
  const int64_t bit = int64_t{1} << current_device;
  const bool is_new = (counters().device_mask.fetch_or(bit) & bit) == 0;
  if (is_new) counters().used_bytes += kContextBytes;
}

}  // namespace null_gpu

using namespace null_gpu;

extern "C" {

// ---- The runtime ----

cudaError_t cudaDriverGetVersion(int* version) {
  *version = kCudaVersion;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = kCudaVersion;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceCount(int* count) {
  *count = visible_devices();
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  current_device = device;
  ensure_context();
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* result, int device) {
  *result = properties(device);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  *value = attribute_value(attribute, device);
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
  std::snprintf(id, size, "0000:%02x:00.0", properties(device).pciBusID);
  return cudaSuccess;
}

// ---- The driver ----

CUresult cuDriverGetVersion(int* version) {
  *version = kCudaVersion;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetCount(int* count) {
  *count = visible_devices();
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* device, int index) {
  *device = index;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  *value = attribute_value(attribute, device);
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = has_current_context ? handle_of<CUcontext>(current_device) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
  if (context != nullptr) cudaSetDevice(device_of(context));
  return CUDA_SUCCESS;
}

CUresult cuCtxGetDevice(CUdevice* device) {
  *device = current_device;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  *context = handle_of<CUcontext>(device);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = static_cast<int>(counters().device_mask >> device & 1);
  return CUDA_SUCCESS;
}

// ---- NVML, whose header is in none of the wheels. Each function returns 0 for success. ----

struct NvmlMemory {
  unsigned long long total;
  unsigned long long free;
  unsigned long long used;
};

const char* nvmlErrorString(int) {
  return "error of the null GPU";
}

int nvmlSystemGetDriverVersion(char* text, unsigned size) {
  std::snprintf(text, size, "%s", kDriverRelease);
  return 0;
}

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = kDeviceCount;
  return 0;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, void** handle) {
  *handle = handle_of<void*>(static_cast<int>(index));
  return 0;
}

int nvmlDeviceGetName(void*, char* name, unsigned size) {
  std::snprintf(name, size, "%s", kDeviceName);
  return 0;
}

int nvmlDeviceGetUUID(void* handle, char* id, unsigned size) {
  std::snprintf(id, size, "GPU-00000000-0000-0000-0000-%012x", device_of(handle));
  return 0;
}

int nvmlDeviceGetCudaComputeCapability(void* handle, int* major, int* minor) {
  const cudaDeviceProp gpu = properties(device_of(handle));
  *major = gpu.major;
  *minor = gpu.minor;
  return 0;
}

int nvmlDeviceGetMemoryInfo(void*, NvmlMemory* memory) {
  memory->total = kDeviceBytes;
  memory->used = counters().used_bytes;
  memory->free = memory->total - memory->used;
  return 0;
}

int nvmlDeviceGetNumaNodeId(void*, unsigned* node) {
  *node = 0;
  return 0;
}

int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) {
  *count = 0;
  return 0;
}

}  // extern "C"
