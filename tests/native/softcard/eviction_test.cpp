// The eviction policy alone, and its properties in full stores under churn.
#include <map>
#include <memory>
#include <set>

#include "eviction/eviction_policy.hpp"
#include "softcard/fixtures.hpp"
#include "softcard/store/memory_store.hpp"

namespace akv::softcard::test {
namespace {

// Blocks are numbered from 1. Parent 0 stands for none.
nvme::KvKey block_key(std::uint64_t block) {
  const std::uint64_t words[2] = {block * 0x9E3779B97F4A7C15U, block};
  return *nvme::make_kv_key(std::as_bytes(std::span(words)));
}

std::uint64_t block_of(const nvme::KvKey& key) {
  return load_le<std::uint64_t>(key.bytes.data() + 8);
}

class Policy : public testing::Test {
 protected:
  using Blocks = std::vector<std::uint64_t>;

  void add(std::uint64_t block, std::uint64_t parent = 0, std::uint32_t space = 1, std::uint8_t flags = 0) {
    insert(block, parent, {.namespace_id = space, .flags = flags});
  }
  void insert(std::uint64_t block, std::uint64_t parent, Lineage lineage) {
    std::copy_n(block_key(parent).bytes.begin(), lineage.parent.size(), lineage.parent.begin());
    handles[block] = policy.insert(block_key(block), lineage, 1000, now);
  }
  void read(std::uint64_t block) { policy.touch(handles.at(block), EvictionPolicy::Use::read, now); }
  void set_live_tag(std::uint32_t space, std::uint8_t tag) {
    policy.announce({.id = space, .live_tag = tag}, now);
  }
  std::vector<NamespaceUsage> usage() const { return policy.shares().usage(0, 100); }
  Blocks evict(std::size_t count) {
    Blocks victims;
    while (victims.size() < count) {
      victims.push_back(block_of(policy.evict(now)));
      EXPECT_EQ(handles.erase(victims.back()), 1U);
    }
    return victims;
  }

  EvictionPolicy policy{64, kDefaultShareTimeout};
  EvictionPolicy::Time now;
  std::map<std::uint64_t, EvictionPolicy::Handle> handles;
};

double idle_seconds(const EvictionPolicy& policy) {
  return std::chrono::duration<double>(policy.eviction_age().value().idle).count();
}

TEST_F(Policy, IsFullFromAnEvictionUntilDeletionsOrAClearMakeRoom) {
  for (std::uint64_t block = 1; block <= 101; ++block)
    add(block);
  EXPECT_FALSE(policy.is_full());
  evict(1);
  policy.erase(handles.at(2));
  EXPECT_TRUE(policy.is_full());

  for (std::uint64_t block = 3; block <= 11; ++block)
    policy.erase(handles.at(block));
  EXPECT_FALSE(policy.is_full());
  for (std::uint64_t block = 2; block <= 11; ++block)
    add(block, 0, 2);
  EXPECT_TRUE(policy.is_full());

  set_live_tag(2, 1);
  EXPECT_FALSE(policy.is_full());
  evict(1);
  EXPECT_FALSE(policy.is_full()) << "only cleared values are displaced";
  evict(10);
  EXPECT_TRUE(policy.is_full());
}

TEST_F(Policy, EvictionAgeCountsFromTheLastUseEvenWithoutWrites) {
  add(1);
  add(2);
  now += std::chrono::seconds(100);
  read(2);
  now += std::chrono::seconds(400);
  EXPECT_FALSE(policy.eviction_age());
  EXPECT_EQ(evict(1), Blocks{1});
  EXPECT_EQ(idle_seconds(policy), 500);
  EXPECT_EQ(evict(1), Blocks{2});
  EXPECT_EQ(idle_seconds(policy), (500 + 400) / 2);
}

TEST_F(Policy, EvictionAgeFollowsTheRecentEvictionsOverDays) {
  policy = EvictionPolicy(100'000, kDefaultShareTimeout);  // its hash table never grows
  std::uint64_t block = 0;
  for (const std::size_t capacity : {100'000U, 600U}) {
    if (handles.size() > capacity) evict(handles.size() - capacity);
    for (int second = 0; second < 150'000; ++second) {
      now += std::chrono::seconds(1);
      add(++block);
      if (handles.size() > capacity) evict(1);
    }
    EXPECT_NEAR(idle_seconds(policy) / static_cast<double>(capacity), 1, 0.035);
    EXPECT_EQ(policy.eviction_age().value().last_eviction, now);
  }
}

TEST_F(Policy, EvictionAgeOfRecoveredValuesIsALowerBound) {
  add(1);
  policy.end_recovery();
  add(2);
  for (const bool lower_bound : {true, false}) {
    now += std::chrono::minutes(10);
    evict(1);
    EXPECT_EQ(policy.eviction_age().value().lower_bound, lower_bound);
  }
}

TEST_F(Policy, EvictsAChainFromItsEndInAnyOrderOfArrival) {
  Blocks order{1, 2, 3, 4, 5};
  do {
    for (const auto block : order)
      add(block, block - 1);
    ASSERT_EQ(evict(5), (Blocks{5, 4, 3, 2, 1}));
  } while (std::ranges::next_permutation(order).found);
}

TEST_F(Policy, UseOfABlockProtectsItsPrefix) {
  add(1);
  add(2, 1);
  add(3, 1);
  add(4);
  read(2);
  EXPECT_EQ(evict(4), (Blocks{3, 4, 2, 1}));
}

TEST_F(Policy, OnlyAReadCountsAsAUseOfATrailingBlock) {
  for (const std::uint64_t block : {1U, 2U, 3U})
    add(block, 0, 1, kTrailingFlag);
  read(2);
  policy.touch(handles.at(1), EvictionPolicy::Use::lookup, now);
  EXPECT_EQ(evict(1), Blocks{1});
  EXPECT_EQ(evict(2), (Blocks{3, 2}));
}

TEST_F(Policy, OrphansGoFirstUnlessNewOrRead) {
  add(1);
  add(11, 10);
  add(21, 20);
  add(22, 21);
  add(31, 30);
  read(11);
  EXPECT_EQ(evict(3), (Blocks{21, 22, 1}));
}

TEST_F(Policy, SegmentedOrphanIsSparedOnlyUntilItIsComplete) {
  add(1);
  add(2);
  insert(11, 10, {.namespace_id = 1, .later_segment = 1});
  insert(12, 11, {.namespace_id = 1, .later_segment = 1});
  add(3);
  EXPECT_EQ(evict(1), Blocks{1});
  add(13, 12);
  add(4);
  EXPECT_EQ(evict(4), (Blocks{11, 12, 13, 2}));
}

TEST_F(Policy, EvictsTheLeastRecentlyUsedLeafHoweverOftenItWasUsed) {
  add(1);
  for (std::uint64_t block = 2; block <= 4; ++block) {
    read(1);
    add(block);
  }
  read(2);
  EXPECT_EQ(evict(4), (Blocks{3, 1, 4, 2}));
}

TEST_F(Policy, SmallNamespacesLeaveTheirUnusedSharesToTheOthers) {
  std::uint64_t block = 0;
  for (std::uint32_t space = 10; space < 40; ++space)
    add(++block, 0, space);
  while (block < 60)
    add(++block, 0, 7);
  for (int step = 0; step < 300; ++step) {
    add(++block);
    if (policy.size() <= 100) continue;
    ASSERT_GT(evict(1).front(), 60U);
  }
}

TEST_F(Policy, IdleNamespaceLosesItsShare) {
  add(1, 0, 7);
  now += kDefaultShareTimeout / 2;
  for (std::uint64_t block = 2; block < 10; ++block)
    add(block);
  EXPECT_EQ(evict(1), Blocks{2});
  now += kDefaultShareTimeout / 2;
  EXPECT_EQ(evict(1), Blocks{1});
}

TEST_F(Policy, ShareOfAnActiveNamespaceProtectsOnlyRecentlyUsedBlocks) {
  add(1, 0, 7);  // a chain that is never used again, as after a clear
  add(2, 1, 7);
  add(3, 0, 7);
  add(4, 3, 7);
  now += kDefaultShareTimeout / 2;
  read(4);
  add(5, 99, 7);  // an orphan, which the share protects too
  for (std::uint64_t block = 10; block < 30; ++block)
    add(block);
  EXPECT_EQ(evict(1), Blocks{10});
  now += kDefaultShareTimeout / 2;
  EXPECT_EQ(evict(4), (Blocks{2, 1, 11, 12}));
}

TEST_F(Policy, RetiredValuesGoFirstAndHaveNoShare) {
  add(1, 0, 1);
  add(11, 0, 2, 5);
  add(12, 11, 2, 5);
  add(13, 0, 2, 5 | kTrailingFlag);
  add(21, 0, 2, 6);  // The new generation may arrive before its notice.
  set_live_tag(2, 6);
  add(14, 12, 2, 5);  // The old generation may arrive after it.
  EXPECT_EQ(usage(), (std::vector<NamespaceUsage>{{1, 1000, 0}, {2, 1000, 4000}}));
  EXPECT_EQ(evict(4), (Blocks{13, 14, 12, 11}));
  EXPECT_FALSE(policy.eviction_age().has_value());
  add(2, 0, 1);
  add(3, 0, 1);
  EXPECT_EQ(evict(2), (Blocks{1, 2}));
}

TEST_F(Policy, ValueFitsIfActiveNamespacesCanKeepAsMuch) {
  add(1, 0, 1);
  add(11, 0, 2);
  add(12, 11, 2);
  add(13, 12, 2);
  add(21, 0, 3, 5);
  set_live_tag(3, 6);
  EXPECT_TRUE(policy.fits_share(4, 2000, 5000, now));
  EXPECT_FALSE(policy.fits_share(4, 2001, 5000, now));
  EXPECT_TRUE(policy.fits_share(2, 4000, 5000, now));
  EXPECT_TRUE(policy.fits_share(4, 5000, 5000, now + kDefaultShareTimeout));
}

TEST_F(Policy, GenerationThatStaysInUseOrIsNamedAgainIsLive) {
  add(1, 0, 1, 5);
  add(2, 0, 2, 5);
  set_live_tag(1, 6);
  set_live_tag(2, 6);
  read(1);
  EXPECT_EQ(usage(), (std::vector<NamespaceUsage>{{1, 0, 1000}, {2, 0, 1000}}));
  now += std::chrono::minutes(2);
  read(1);
  set_live_tag(2, 5);
  EXPECT_EQ(usage(), (std::vector<NamespaceUsage>{{1, 1000, 0}, {2, 1000, 0}}));
}

TEST_F(Policy, UntaggedPrefixStaysWithItsTaggedContinuation) {
  add(1);
  add(11);
  add(2, 1, 1, 5);
  set_live_tag(1, 5);
  EXPECT_EQ(evict(3), (Blocks{11, 2, 1}));
}

TEST_F(Policy, ArbitraryLineageNeitherPinsValuesNorLeaks) {
  std::mt19937 rng(1);
  // Few blocks make cycles likely.
  for (const auto& [blocks, spaces] : {std::pair{8U, 1U}, {50U, 3U}, {1000U, 100'000U}}) {
    for (int step = 0; step < 8000; ++step) {
      const std::uint64_t block = 1 + rng() % blocks;
      if (!handles.contains(block)) {
        add(block, rng() % blocks, static_cast<std::uint32_t>(rng() % spaces),
            static_cast<std::uint8_t>(rng()));
      } else if (rng() % 3 == 0) {
        policy.erase(handles.extract(block).mapped());
      } else if (rng() % 3 == 0) {
        evict(1);
      } else if (rng() % 20 == 0) {
        policy.announce({.id = static_cast<std::uint32_t>(rng() % spaces),
                         .live_tag = static_cast<std::uint8_t>(rng()),
                         .parent_id = static_cast<std::uint32_t>(rng() % 3),
                         .name_check = static_cast<std::uint32_t>(rng() % 100 == 0 ? 2 : 1)},
                        now);
      } else {
        read(block);
      }
    }
    evict(handles.size());
    EXPECT_EQ(policy.size(), 0U);
    EXPECT_LT(policy.memory_bytes(), 1024 + 150 * blocks);
  }
}

enum class Backing : std::uint8_t { memory, file, file_with_few_keys };

// The parameters are the store and its maximum value size, which gives a file 8 or about 85 segments.
class FullStore : public testing::TestWithParam<std::tuple<Backing, std::uint32_t>> {
 protected:
  static constexpr std::uint64_t kCapacity = 1024 * kKiB;
  using Chain = std::vector<std::uint64_t>;

  FullStore() { restart(); }

  static Backing backing() { return std::get<0>(GetParam()); }
  // Does nothing to an existing memory store.
  void restart() {
    auto file = spec(directory.file(), kCapacity);
    file.max_value_bytes = std::get<1>(GetParam());
    if (backing() == Backing::file_with_few_keys) file.max_keys = 300;
    if (backing() != Backing::memory) {
      store.reset();
      store = std::make_unique<FileStore>(file);
    } else if (store == nullptr) {
      store = std::make_unique<MemoryStore>(kCapacity, file.max_value_bytes);
    }
  }

  static Value block_value(std::uint64_t block, std::uint64_t parent, std::uint32_t space) {
    const auto size = static_cast<std::uint32_t>(100 + block * 7919 % 2000);
    auto bytes = allocate_bytes(size);
    std::memset(bytes.get(), static_cast<int>(block % 251), size);
    std::ranges::copy(as_byte_span("AKVE\x02"), bytes.get());
    store_le(bytes.get() + 6, std::uint16_t{0});
    store_le(bytes.get() + 8, std::uint16_t{1});
    std::copy_n(block_key(parent).bytes.begin(), sizeof(ShortKey), bytes.get() + 10);
    store_le(bytes.get() + 48, space);
    return {.bytes = std::move(bytes), .size = size};
  }

  // Appends `more` blocks, then reads the stored blocks and stores the others.
  void serve(Chain& chain, std::size_t more, std::uint32_t space) {
    for (; more > 0; --more) {
      parents.push_back(chain.empty() ? 0 : chain.back());
      chain.push_back(parents.size() - 1);
    }
    for (const auto block : chain) {
      const Value expected = block_value(block, parents[block], space);
      if (Value value; store->get(block_key(block), value) == nvme::kSuccess) {
        ASSERT_EQ(value.size, expected.size);
        ASSERT_EQ(std::memcmp(value.bytes.get(), expected.bytes.get(), value.size), 0);
      } else {
        ASSERT_EQ(store->put(block_key(block), expected), nvme::kSuccess);
        stored_bytes += record_bytes(expected.size);
      }
    }
  }

  // Starts, forks and continues random chats of two namespaces until `bytes` have been stored.
  void churn(std::uint64_t bytes) {
    for (const auto end = stored_bytes + bytes; stored_bytes < end && !HasFatalFailure();) {
      const std::size_t index = rng() % chats.size();
      Chain& chat = chats[index];
      if (chat.size() > 20 || rng() % 4 == 0) chat.resize(std::min<std::size_t>(chat.size(), rng() % 4));
      serve(chat, 1 + rng() % 6, index % 4 == 0 ? 1 : 2);
    }
  }

  // Returns the number of stored blocks whose whole prefix is stored.
  std::size_t usable() const {
    std::set<std::uint64_t> stored;
    store->walk({}, [&](const nvme::KvKey& key) { return stored.insert(block_of(key)).second; });
    EXPECT_EQ(stored.size(), store->stats().keys);
    std::set<std::uint64_t> reached{0};
    for (const auto block : stored) {
      if (reached.contains(parents[block])) reached.insert(block);
    }
    return reached.size() - 1;
  }
  bool whole(const Chain& chain) const {
    return std::ranges::all_of(chain, [this](auto block) { return store->contains(block_key(block)); });
  }

  Directory directory;
  std::unique_ptr<Store> store;
  std::mt19937 rng{19};
  std::vector<std::uint64_t> parents{0};  // by block
  std::vector<Chain> chats = std::vector<Chain>(100);
  std::uint64_t stored_bytes{0};
};

INSTANTIATE_TEST_SUITE_P(Stores, FullStore,
                         testing::Values(std::tuple(Backing::memory, 4096U), std::tuple(Backing::file, 4096U),
                                         std::tuple(Backing::file, 65'536U),
                                         std::tuple(Backing::file_with_few_keys, 4096U),
                                         std::tuple(Backing::file_with_few_keys, 65'536U)));

TEST_P(FullStore, KeepsItsPropertiesUnderChurn) {
  const bool short_log = std::get<1>(GetParam()) > 4096;
  const std::uint64_t max_amplification_percent = short_log ? 500 : 130;
  const std::uint64_t min_bytes = short_log ? kCapacity * 2 / 5 : kCapacity / 2;
  Chain quiet;
  Chain hot;
  serve(quiet, 40, 3);
  churn(2 * kCapacity);
  serve(hot, 5, 2);
  for (int round = 0; round < 200; ++round) {
    churn(kCapacity / 32);
    ASSERT_TRUE(whole(hot));
    serve(hot, 0, 2);
    if (round % 5 != 0) continue;
    const auto stats = store->stats();
    ASSERT_EQ(usable(), stats.keys);
    ASSERT_TRUE(whole(quiet)) << "a namespace under its fair share";
    ASSERT_LE(stats.bytes, kCapacity);
    ASSERT_TRUE(backing() == Backing::file_with_few_keys ? stats.keys > 190 : stats.bytes > min_bytes);
    ASSERT_LE(stats.index_bytes, 32 * kKiB + 220 * stats.keys);
    ASSERT_LE(100 * stats.file_bytes_written, max_amplification_percent * stored_bytes);
  }
  RecordProperty("write_amplification_percent",
                 static_cast<int>(100 * store->stats().file_bytes_written / stored_bytes));
}

TEST_P(FullStore, RestartKeepsChainsAndShares) {
  Chain quiet;
  serve(quiet, 40, 3);
  for (int round = 0; round < 8; ++round) {
    churn(kCapacity / 2);
    const std::size_t before = usable();
    ASSERT_GE(100 * before, 95 * store->stats().keys);
    restart();
    ASSERT_GE(usable(), before);
    ASSERT_TRUE(whole(quiet));
  }
}

TEST_P(FullStore, RestartKeepsTheOrderOfEviction) {
  if (backing() != Backing::file) return;
  const auto survivors = [this](bool restarted) {
    store.reset();
    fs::remove(directory.file());
    restart();
    std::uint64_t block = 0;
    const auto store_until = [&](const auto& condition) {
      for (; !condition(); ++block) {
        // Seven interleaved dialogs of two namespaces, which start afresh now and then.
        const auto value = block_value(block + 8, block % 101 < 7 ? 0 : block + 1, block % 7 < 2 ? 1 : 2);
        ASSERT_EQ(store->put(block_key(block + 8), value), nvme::kSuccess);
      }
    };
    store_until([&] { return store->stats().bytes > kCapacity / 2; });
    if (restarted) restart();
    store_until([&] { return store->stats().evictions > store->stats().keys / 4; });
    std::set<std::uint64_t> stored;
    store->walk({}, [&](const nvme::KvKey& key) { return stored.insert(block_of(key)).second; });
    return stored;
  };
  const auto expected = survivors(false);
  EXPECT_EQ(survivors(true), expected);
}

TEST_P(FullStore, DeleteOfAnEvictedValueSurvivesRestart) {
  churn(3 * kCapacity);
  Chain deleted;
  for (std::uint64_t block = 1; block < parents.size(); ++block) {
    if (store->contains(block_key(block))) continue;
    ASSERT_EQ(store->remove(block_key(block)), nvme::kKvKeyDoesNotExist);
    deleted.push_back(block);
  }
  ASSERT_FALSE(deleted.empty());
  restart();
  for (const auto block : deleted)
    ASSERT_FALSE(store->contains(block_key(block)));
}

}  // namespace
}  // namespace akv::softcard::test
