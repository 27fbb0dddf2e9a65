#include "softcard/store/aligned_buffer.hpp"

#include <memory>
#include <new>
#include <span>

#include "base/huge_pages.hpp"

namespace akv::softcard {
namespace {

struct AlignedDeleter {
  std::span<std::byte> memory;
  void operator()(std::byte*) const noexcept {
    erase_used_buffer(memory);
    ::operator delete(memory.data());
  }
};

struct HugeBufferDeleter {
  std::span<std::byte> buffer;
  void operator()(std::byte*) const noexcept {
    erase_used_buffer(buffer);
    release_huge_buffer(buffer);
  }
};

}  // namespace

SharedBytes allocate_aligned(std::size_t bytes) {
  if (bytes >= kHugePageBytes) {
    const auto buffer = acquire_huge_buffer(bytes);
    return {buffer.data(), HugeBufferDeleter{buffer}};
  }
  // Align manually. aligned_alloc() trims the chunk, so freed buffers would be too small to reuse and the
  // heap would grow.
  auto* const memory = static_cast<std::byte*>(::operator new(aligned_allocation_bytes(bytes)));
  void* aligned = memory;
  auto space = aligned_allocation_bytes(bytes);
  std::align(kDirectAlign, round_up(bytes, kDirectAlign), aligned, space);
  return {static_cast<std::byte*>(aligned), AlignedDeleter{{memory, aligned_allocation_bytes(bytes)}}};
}

bool has_record_layout(const Value& value) noexcept {
  const bool is_aligned_buffer = std::get_deleter<AlignedDeleter>(value.bytes) != nullptr ||
                                 std::get_deleter<HugeBufferDeleter>(value.bytes) != nullptr;
  const auto offset = reinterpret_cast<std::uintptr_t>(value.bytes.get()) % kDirectAlign;
  return is_aligned_buffer && offset == value_offset(value.size, kDirectAlign);
}

}  // namespace akv::softcard
