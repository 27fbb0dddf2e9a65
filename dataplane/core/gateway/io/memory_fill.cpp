#include "gateway/io/memory_fill.hpp"

#include <utility>

namespace akv::gateway {

// The copy needs no check here. If the client changes its buffer meanwhile, a read of the copy fails
// verification.
void MemoryFill::capture(const kv::Envelope& first, std::span<const std::byte> value,
                         std::optional<BootTime> accepted) {
  value_ = tier_.allocate(value.size());
  if (value_ == nullptr) return;
  value_->write(value);
  value_->envelope = first;
  value_->accepted = accepted.value_or(BootTime());
}

void MemoryFill::capture(const Keyspace& keyspace, const Entry& entry) {
  std::shared_ptr<memory::Value> value = tier_.allocate(entry.buffer.size());
  if (value == nullptr) return;
  std::span<std::byte> stored = entry.buffer;
  std::shared_ptr<HeapBuffer> ciphertext;
  if (keyspace.encrypted()) {
    ciphertext = HeapBuffer::make(*keyspace.heap, stored.size());
    if (ciphertext == nullptr) return;
    stored = ciphertext->bytes();
  }
  const auto key = keyspace.cipher ? keyspace.cipher->seal(entry.key, entry.buffer, stored) : entry.key;
  if (!key) return;
  value->accepted = boot_now();
  value->envelope = {.key = *key,
                     .namespace_id = keyspace.namespace_id,
                     .total_length = static_cast<std::uint32_t>(stored.size()),
                     .value_crc = value->write_and_checksum(stored)};
  // Check the client after computing the checksum, because the client may die during the computation.
  if (entry.confirm_source()) value_ = std::move(value);
}

void MemoryFill::publish(const kv::Link& link) {
  if (value_ == nullptr) return;
  value_->envelope.link = link;
  tier_.insert(claim_, value_);
}

}  // namespace akv::gateway
