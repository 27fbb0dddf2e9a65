#include "kv/fragments.hpp"

#include <algorithm>

#include "kv/envelope.hpp"

namespace akv::kv {
namespace {

std::uint32_t fragment_length(std::uint32_t total, std::uint16_t count) noexcept {
  if (count == 1) return total;
  const std::uint64_t even = (std::uint64_t{total} + count - 1) / count;
  const std::uint64_t aligned = (even + kFragmentAlign - 1) / kFragmentAlign * kFragmentAlign;
  return static_cast<std::uint32_t>(std::min<std::uint64_t>(aligned, total));
}

}  // namespace

Split::Split(std::uint32_t total, std::uint16_t count) noexcept
    : total_(total), count_(count), fragment_bytes_(fragment_length(total, count)) {}

bool Split::valid() const noexcept {
  return std::uint64_t{fragment_bytes_} * (count_ - 1U) < total_;
}

std::size_t Split::offset(std::uint16_t index) const noexcept {
  return std::size_t{fragment_bytes_} * index;
}

std::uint32_t Split::length(std::uint16_t index) const noexcept {
  const std::size_t start = offset(index);
  return start >= total_ ? 0
                         : static_cast<std::uint32_t>(std::min<std::size_t>(fragment_bytes_, total_ - start));
}

std::optional<Split> split_for(std::uint32_t total, std::uint32_t max_value_bytes) noexcept {
  if (max_value_bytes <= kEnvelopeBytes) return std::nullopt;
  const auto max_payload = static_cast<std::uint32_t>(max_value_bytes - kEnvelopeBytes);
  if (total <= max_payload) return Split(total, 1);
  const std::uint32_t aligned = max_payload / kFragmentAlign * kFragmentAlign;
  if (aligned == 0) return std::nullopt;
  const std::uint64_t count = (std::uint64_t{total} + aligned - 1) / aligned;
  if (count > kMaxFragments) return std::nullopt;
  return Split(total, static_cast<std::uint16_t>(count));
}

}  // namespace akv::kv
