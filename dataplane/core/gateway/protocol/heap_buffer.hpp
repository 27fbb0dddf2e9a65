// Heap memory that is charged to a budget.
#pragma once

#include <cstddef>
#include <memory>
#include <new>
#include <span>
#include <utility>

#include "arena/budget.hpp"
#include "base/erasure.hpp"
#include "base/process_memory.hpp"

namespace akv::gateway {

class HeapBuffer {
 public:
  // Returns null if the budget or the heap is exhausted. The memory is left untouched, so a frame that a
  // client announces but never sends uses no physical pages.
  [[nodiscard]] static std::shared_ptr<HeapBuffer> make(arena::Budget& budget, std::size_t size) {
    auto reservation = budget.reserve(size);
    if (!reservation) return nullptr;
    trim_heap_before(size);
    std::unique_ptr<std::byte[]> memory(new (std::nothrow) std::byte[size]);
    if (memory == nullptr) return nullptr;
    return std::shared_ptr<HeapBuffer>(new HeapBuffer(std::move(reservation), std::move(memory), size));
  }

  ~HeapBuffer() { erase_used_buffer(bytes()); }
  HeapBuffer(const HeapBuffer&) = delete;
  HeapBuffer& operator=(const HeapBuffer&) = delete;

  [[nodiscard]] std::span<std::byte> bytes() noexcept { return {memory_.get(), size_}; }

 private:
  HeapBuffer(arena::Reservation reservation, std::unique_ptr<std::byte[]> memory, std::size_t size) noexcept
      : reservation_(std::move(reservation)), memory_(std::move(memory)), size_(size) {}

  arena::Reservation reservation_;
  std::unique_ptr<std::byte[]> memory_;
  std::size_t size_;
};

}  // namespace akv::gateway
