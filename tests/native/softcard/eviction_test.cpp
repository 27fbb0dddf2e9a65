// Compares the eviction policy's hit ratio with exact LRU on synthetic dialogs.
#include <list>
#include <map>

#include "softcard/fixtures.hpp"
#include "softcard/store/memory_store.hpp"

namespace akv::softcard {
namespace {

constexpr std::size_t kCards = 4;
constexpr std::uint32_t kValueBytes = 16;

struct Row {
  std::size_t card{0};
  std::vector<std::uint64_t> blocks;
};

nvme::KvKey block_key(std::uint64_t block) {
  const std::uint64_t words[2] = {block * 0x9E3779B97F4A7C15U, block};
  return *nvme::make_kv_key(std::as_bytes(std::span(words)));
}

// Reference: one exact LRU cache with the capacity of all cards.
class Lru {
 public:
  explicit Lru(std::size_t size) : size_(size) {}

  std::size_t serve(const Row& row) {
    std::size_t matched = 0;
    while (matched < row.blocks.size() && positions_.contains(row.blocks[matched]))
      ++matched;
    for (const auto block : row.blocks)
      touch(block);
    return matched;
  }

 private:
  void touch(std::uint64_t block) {
    if (const auto found = positions_.find(block); found != positions_.end()) {
      order_.erase(found->second);
    } else if (positions_.size() == size_) {
      positions_.erase(order_.front());
      order_.pop_front();
    }
    positions_[block] = order_.insert(order_.end(), block);
  }

  std::size_t size_;
  std::list<std::uint64_t> order_;
  std::map<std::uint64_t, std::list<std::uint64_t>::iterator> positions_;
};

// Reads the longest stored prefix and stores the rest. Returns the number of hits.
std::size_t serve(Store& store, const Row& row) {
  static const Value stored = test::value_of(kValueBytes, 1);
  std::size_t matched = 0;
  while (matched < row.blocks.size() && store.contains(block_key(row.blocks[matched])))
    ++matched;
  for (std::size_t i = 0; i < row.blocks.size(); ++i) {
    Value value;
    const auto key = block_key(row.blocks[i]);
    const auto status = i < matched ? store.get(key, value) : store.put(key, stored);
    EXPECT_EQ(status, nvme::kSuccess);
  }
  return matched;
}

struct Hits {
  std::size_t card{0};
  std::size_t lru{0};
  std::size_t all{0};
};

Hits replay(const std::vector<Row>& rows, std::size_t blocks) {
  std::vector<std::unique_ptr<MemoryStore>> cards;
  for (std::size_t i = 0; i < kCards; ++i)
    cards.push_back(std::make_unique<MemoryStore>(
        blocks / kCards * (kValueBytes + MemoryStore::kEntryOverheadBytes), kValueBytes));
  Lru lru(blocks);
  Hits hits;
  for (const auto& row : rows) {
    hits.card += serve(*cards[row.card], row);
    hits.lru += lru.serve(row);
    hits.all += row.blocks.size();
  }
  return hits;
}

TEST(Policy, NearLruOnGrowingDialogs) {
  std::mt19937 rng(11);
  std::vector<Row> rows;
  std::vector<Row> dialogs;
  std::uint64_t next_block = 0;
  for (int request = 0; request < 6000; ++request) {
    const bool fresh = dialogs.empty() || rng() % 3 == 0;
    if (fresh) dialogs.push_back({rng() % kCards, {}});
    // Recent dialogs are more likely to continue.
    const auto reach = fresh ? 1 : 1 + rng() % std::min<std::size_t>(dialogs.size(), 800);
    const auto back = rng() % reach;
    auto& dialog = dialogs[dialogs.size() - 1 - back];
    for (auto more = 1 + rng() % 12; more > 0; --more)
      dialog.blocks.push_back(next_block++);
    rows.push_back(dialog);
  }
  const auto hits = replay(rows, 4000);
  EXPECT_GT(hits.lru, hits.all / 10) << "the workload must have reuse";
  // Allow 3% for splitting the capacity over four cards.
  EXPECT_GE(hits.card * 100, hits.lru * 97) << hits.card << " of " << hits.all << ", exact LRU " << hits.lru;
}

}  // namespace
}  // namespace akv::softcard
