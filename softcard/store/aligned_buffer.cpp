#include "softcard/store/aligned_buffer.hpp"

#include <memory>
#include <new>

namespace akv::softcard {
namespace {

struct AlignedDeleter {
  std::byte* memory;
  void operator()(std::byte*) const noexcept { ::operator delete(memory); }
};

}  // namespace

SharedBytes allocate_aligned(std::size_t bytes) {
  // Align manually. aligned_alloc() trims the chunk, so freed buffers would be too small to reuse and the
  // heap would grow.
  auto* const memory = static_cast<std::byte*>(::operator new(aligned_allocation_bytes(bytes)));
  void* aligned = memory;
  auto space = aligned_allocation_bytes(bytes);
  std::align(kDirectAlign, round_up(bytes, kDirectAlign), aligned, space);
  return {static_cast<std::byte*>(aligned), AlignedDeleter{memory}};
}

bool has_record_layout(const Value& value) noexcept {
  return std::get_deleter<AlignedDeleter>(value.bytes) != nullptr &&
         reinterpret_cast<std::uintptr_t>(value.bytes.get()) % kDirectAlign ==
             value_offset(value.size, kDirectAlign);
}

}  // namespace akv::softcard
