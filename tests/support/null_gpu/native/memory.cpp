// Allocation of device memory, and registration of host memory.
//
// Device memory is address space of the host. No kernel runs, so only the pages that a copy writes become
// resident, and a model of any size fits.
#include "memory.hpp"

#include <sys/mman.h>

#include <cstdio>
#include <cstdlib>

#include "state.hpp"

using namespace null_gpu;

namespace {

constexpr size_t kGranularity = 2 * kMib;
constexpr size_t kHostPageBytes = 4096;
// The GPU maps each registered page with an entry in the GPU's own memory. Public measurements show 2 to 3
// MiB of entries for each registered GiB. This is the lower figure.
constexpr size_t kPageTableEntryBytes = 8;
// A smaller registration holds the page indices of akv's copies, and no KV.
constexpr size_t kMinStagingBytes = kMib;

size_t round_up(size_t value) {
  return (value + kGranularity - 1) / kGranularity * kGranularity;
}

int64_t page_table_bytes(size_t registered_bytes) {
  return static_cast<int64_t>(registered_bytes / kHostPageBytes * kPageTableEntryBytes);
}

// Returns address space that is aligned to kGranularity, and adds the space to `ranges`.
void* reserve(Ranges& ranges, size_t size, int protection) {
  if (size == 0) return nullptr;
  const size_t padded = size + kGranularity;
  void* mapping = mmap(nullptr, padded, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (mapping == MAP_FAILED) {
    std::perror("null GPU: cannot reserve address space");
    std::abort();
  }
  madvise(mapping, padded, MADV_NOHUGEPAGE);  // Otherwise each small copy would make 2 MiB resident.
  void* start = reinterpret_cast<void*>(round_up(reinterpret_cast<uintptr_t>(mapping)));
  ranges.insert(start, size);
  return start;
}

// Undoes `reserve`, and returns the size of the range.
size_t release(Ranges& ranges, void* start) {
  const size_t size = ranges.erase(start);
  if (size != 0) munmap(start, size);
  return size;
}

void* pointer(CUdeviceptr address) {
  return reinterpret_cast<void*>(address);
}

// The physical memory behind a handle of cuMemCreate.
struct Allocation {
  int64_t bytes;
};

}  // namespace

extern "C" {

// ---- Device memory ----

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  ensure_context();
  *total = kDeviceBytes;
  *free = kDeviceBytes - counters().used_bytes;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** start, size_t size) {
  ensure_context();
  if (!charge(round_up(size))) return fail(cudaErrorMemoryAllocation);
  *start = reserve(device_ranges, round_up(size), PROT_READ | PROT_WRITE);
  return cudaSuccess;
}

cudaError_t cudaFree(void* start) {
  ensure_context();
  refund(release(device_ranges, start));
  return cudaSuccess;
}

cudaError_t cudaGetSymbolAddress(void** start, const void*) {
  *start = reserve(device_ranges, kGranularity, PROT_READ | PROT_WRITE);
  return cudaSuccess;
}

// ---- Virtual memory, on which vLLM builds its extensible KV cache. An access to an unmapped page faults.
// ----

CUresult cuMemGetAllocationGranularity(size_t* size, const CUmemAllocationProp*,
                                       CUmemAllocationGranularity_flags) {
  *size = kGranularity;
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* start, size_t size, size_t, CUdeviceptr, unsigned long long) {
  *start = reinterpret_cast<CUdeviceptr>(reserve(device_ranges, size, PROT_NONE));
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr start, size_t) {
  release(device_ranges, pointer(start));
  return CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t size, const CUmemAllocationProp*,
                     unsigned long long) {
  const auto bytes = static_cast<int64_t>(size);
  if (!charge(bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  *handle = reinterpret_cast<CUmemGenericAllocationHandle>(new Allocation{bytes});
  return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  const auto* allocation = reinterpret_cast<Allocation*>(handle);
  refund(allocation->bytes);
  delete allocation;
  return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr start, size_t size, size_t, CUmemGenericAllocationHandle, unsigned long long) {
  return mprotect(pointer(start), size, PROT_READ | PROT_WRITE) == 0 ? CUDA_SUCCESS
                                                                     : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemUnmap(CUdeviceptr start, size_t size) {
  madvise(pointer(start), size, MADV_DONTNEED);
  return mprotect(pointer(start), size, PROT_NONE) == 0 ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

// ---- Pinned host memory ----

cudaError_t cudaHostAlloc(void** start, size_t size, unsigned) {
  ensure_context();
  if (!charge(page_table_bytes(size))) return fail(cudaErrorMemoryAllocation);
  *start = reserve(pinned_ranges, size, PROT_READ | PROT_WRITE);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* start) {
  refund(page_table_bytes(release(pinned_ranges, start)));
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* start, size_t size, unsigned) {
  ensure_context();
  if (capture_forbids_unsafe_calls()) {
    return violation("host memory is registered during a graph capture", cudaErrorStreamCaptureUnsupported);
  }
  if (size == 0) return violation("an empty range is registered", cudaErrorInvalidValue);
  if (pinned_ranges.overlaps(start, size)) {
    return violation("a registration overlaps another one", cudaErrorHostMemoryAlreadyRegistered);
  }
  if (!charge(page_table_bytes(size))) return fail(cudaErrorMemoryAllocation);
  pinned_ranges.insert(start, size);
  if (size < kMinStagingBytes) return cudaSuccess;
  registered_ranges.insert(start, size);
  counters().registered_bytes += size;
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* start) {
  const size_t size = pinned_ranges.erase(start);
  if (size == 0) return violation("no registration begins at this address", cudaErrorHostMemoryNotRegistered);
  refund(page_table_bytes(size));
  counters().registered_bytes -= registered_ranges.erase(start);
  return cudaSuccess;
}

cudaError_t cudaHostGetDevicePointer(void** device_pointer, void* host_pointer, unsigned) {
  *device_pointer = host_pointer;
  return cudaSuccess;
}

// ---- Queries ----

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  *attributes = {};
  attributes->type = cudaMemoryTypeUnregistered;
  if (pinned_ranges.contains(address)) attributes->type = cudaMemoryTypeHost;
  if (device_ranges.contains(address)) attributes->type = cudaMemoryTypeDevice;
  attributes->devicePointer = const_cast<void*>(address);
  attributes->hostPointer = const_cast<void*>(address);
  return cudaGetDevice(&attributes->device);
}

// Callers ask only for the start of an allocation, or for the device.
CUresult cuPointerGetAttribute(void* value, CUpointer_attribute attribute, CUdeviceptr address) {
  if (attribute != CU_POINTER_ATTRIBUTE_RANGE_START_ADDR)
    return cuCtxGetDevice(static_cast<CUdevice*>(value));
  *static_cast<CUdeviceptr*>(value) = address;
  return CUDA_SUCCESS;
}

}  // extern "C"
