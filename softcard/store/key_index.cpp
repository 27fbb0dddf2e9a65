#include "softcard/store/key_index.hpp"

#include <algorithm>
#include <iterator>
#include <utility>

namespace akv::softcard {
namespace {

// Adjacent blocks merge at this combined size, which leaves slack for inserts.
constexpr std::size_t kMergeThreshold = 96;
// Estimated size of a std::map node, including malloc overhead.
constexpr std::uint64_t kNodeBytes = 80;

}  // namespace

KeyIndex::KeyIndex() {
  blocks_.emplace(nvme::KvKey{}, std::make_unique<Block>());
}

KeyIndex::Blocks::const_iterator KeyIndex::block_of(const nvme::KvKey& key) const noexcept {
  return std::prev(blocks_.upper_bound(key));
}

std::size_t KeyIndex::position_in(const Block& block, const nvme::KvKey& key) noexcept {
  const auto begin = block.entries.begin();
  const auto end = begin + static_cast<std::ptrdiff_t>(block.count);
  const auto before = [](const IndexEntry& entry, const nvme::KvKey& wanted) {
    return KeyOrder{}(entry.key, wanted);
  };
  return static_cast<std::size_t>(std::lower_bound(begin, end, key, before) - begin);
}

const IndexEntry* KeyIndex::find(const nvme::KvKey& key) const noexcept {
  const Block& block = *block_of(key)->second;
  const auto position = position_in(block, key);
  return position < block.count && block.entries[position].key == key ? &block.entries[position] : nullptr;
}

IndexEntry* KeyIndex::find(const nvme::KvKey& key) noexcept {
  return const_cast<IndexEntry*>(std::as_const(*this).find(key));
}

IndexEntry& KeyIndex::insert(const IndexEntry& entry) {
  Block& block = *block_of(entry.key)->second;
  if (block.count == kBlockEntries) {
    split(block);
    return insert(entry);
  }
  const auto position = block.entries.begin() + static_cast<std::ptrdiff_t>(position_in(block, entry.key));
  const auto end = block.entries.begin() + static_cast<std::ptrdiff_t>(block.count);
  std::move_backward(position, end, end + 1);
  *position = entry;
  ++block.count;
  ++size_;
  return *position;
}

void KeyIndex::split(Block& block) {
  auto upper = std::make_unique<Block>();
  const auto half = block.count / 2;
  upper->count = block.count - half;
  std::copy_n(block.entries.begin() + static_cast<std::ptrdiff_t>(half), upper->count,
              upper->entries.begin());
  const auto first = upper->entries[0].key;
  blocks_.emplace(first, std::move(upper));
  block.count = half;
}

void KeyIndex::erase(const nvme::KvKey& key) noexcept {
  const auto found = block_of(key);
  Block& block = *found->second;
  const auto position = position_in(block, key);
  if (position == block.count || block.entries[position].key != key) return;
  const auto erased = block.entries.begin() + static_cast<std::ptrdiff_t>(position);
  std::move(erased + 1, block.entries.begin() + static_cast<std::ptrdiff_t>(block.count), erased);
  --block.count;
  --size_;
  merge_neighbors(found);
}

void KeyIndex::merge_neighbors(Blocks::const_iterator block) {
  if (block != blocks_.begin() && block->second->count + std::prev(block)->second->count <= kMergeThreshold)
    --block;
  const auto next = std::next(block);
  if (next == blocks_.end()) return;
  Block& lower = *block->second;
  const Block& upper = *next->second;
  if (lower.count + upper.count > kMergeThreshold) return;
  std::copy_n(upper.entries.begin(), upper.count,
              lower.entries.begin() + static_cast<std::ptrdiff_t>(lower.count));
  lower.count += upper.count;
  blocks_.erase(next);
}

bool KeyIndex::walk(const nvme::KvKey& start, const std::function<bool(const IndexEntry&)>& visit) const {
  auto block = block_of(start);
  auto position = position_in(*block->second, start);
  for (; block != blocks_.end(); ++block, position = 0) {
    for (; position < block->second->count; ++position) {
      if (!visit(block->second->entries[position])) return false;
    }
  }
  return true;
}

std::uint64_t KeyIndex::memory_bytes() const noexcept {
  return blocks_.size() * (sizeof(Block) + kNodeBytes);
}

std::uint64_t ShardedKeyIndex::size() const noexcept {
  std::uint64_t total = 0;
  for (const KeyIndex& shard : shards_)
    total += shard.size();
  return total;
}

void ShardedKeyIndex::walk(const nvme::KvKey& start,
                           const std::function<bool(const IndexEntry&)>& visit) const {
  for (auto shard = shard_of(start); shard < shards_.size(); ++shard) {
    if (!shards_[shard].walk(start, visit)) return;
  }
}

std::uint64_t ShardedKeyIndex::memory_bytes() const noexcept {
  std::uint64_t total = 0;
  for (const KeyIndex& shard : shards_)
    total += shard.memory_bytes();
  return total;
}

}  // namespace akv::softcard
