#include "gateway/io/bounce_pool.hpp"

#include <system_error>
#include <utility>

#include "base/erasure.hpp"
#include "gateway/protocol/heap_buffer.hpp"
#include "nvme/local_io.hpp"

namespace akv::gateway {
namespace {

// Sizes are rounded up to this unit, which bounds the number of mappings and descriptors.
constexpr std::size_t kUnitBytes = std::size_t{2} << 20U;

}  // namespace

BounceBuffer BounceBuffer::on_heap(arena::Budget& budget, std::size_t size) {
  const auto buffer = HeapBuffer::make(budget, size);
  if (buffer == nullptr) return {};
  return {.owner = buffer, .bytes = buffer->bytes()};
}

BounceBuffer BouncePool::take(std::size_t size) {
  if (size + nvme::kValuePrefixBytes < nvme::kMinLentBytes) return {};
  const auto file = find_or_create((size + kUnitBytes - 1) / kUnitBytes * kUnitBytes);
  if (file == nullptr) return {};
  const auto give_back = [this, file, size](void* /*owned*/) {
    erase_used_buffer(file->mapping.bytes().first(size));
    const std::lock_guard lock(mutex_);
    free_.emplace(file->slot.bytes(), file);
  };
  BounceBuffer buffer{.owner = {file.get(), give_back}, .bytes = file->mapping.bytes().first(size)};
  if (file->read_only) buffer.location = SharedLocation{.file = file->read_only.get()};
  return buffer;
}

std::shared_ptr<arena::MappedFile> BouncePool::find_or_create(std::size_t size) {
  const std::lock_guard lock(mutex_);
  if (const auto found = free_.lower_bound(size); found != free_.end()) return free_.extract(found).mapped();
  // The free buffers are too small, so one of them makes room for the larger values.
  if (!free_.empty()) bytes_ -= free_.extract(free_.begin()).key();
  auto reservation = bytes_ + size <= heap_.limit() / 4 ? heap_.reserve(size) : arena::Reservation();
  if (!reservation) return nullptr;
  try {
    const UniqueFd fd = arena::make_sealed_memfd(size);
    auto file = std::make_shared<arena::MappedFile>(std::move(reservation), fd.get(), 0, size);
    bytes_ += size;
    return file;
  } catch (const arena::RegionError&) {
    return nullptr;
  } catch (const std::system_error&) {
    return nullptr;
  }
}

}  // namespace akv::gateway
