// FileStore in buffered and direct mode: indexing, recovery, eviction and I/O errors.
#include <map>

#include "softcard/fixtures.hpp"
#include "softcard/store/key_index.hpp"

namespace akv::softcard::test {
namespace {

TEST(KeyIndex, MatchesOrderedMapWithBoundedMemory) {
  KeyIndex index;
  std::map<nvme::KvKey, std::uint32_t, KeyOrder> model;
  std::mt19937_64 rng(5);
  for (int round = 0; round < 3; ++round) {
    for (std::uint32_t i = 0; i < 30'000; ++i) {
      const std::uint64_t words[2] = {rng(), rng()};
      const auto key = *nvme::make_kv_key(std::as_bytes(std::span(words)));
      index.insert({.key = key, .unit = i});
      model[key] = i;
    }
    EXPECT_LT(index.memory_bytes(), model.size() * 72) << "at most 72 bytes per key after random inserts";
    for (int i = 0; i < 25'000; ++i) {
      const auto victim = model.lower_bound({.bytes = {static_cast<std::byte>(rng())}, .length = 1});
      if (victim == model.end()) continue;
      index.erase(victim->first);
      model.erase(victim);
    }
    EXPECT_LT(index.memory_bytes(), 8192 + model.size() * 128) << "memory shrinks after erases";
  }
  ASSERT_EQ(index.size(), model.size());
  auto expected = model.begin();
  index.walk({}, [&](const IndexEntry& entry) {
    EXPECT_EQ(entry.key, expected->first);
    EXPECT_EQ(entry.unit, expected->second);
    return ++expected != model.end();
  });
  for (const auto& [key, unit] : model) {
    ASSERT_EQ(index.find(key)->unit, unit);
    index.erase(key);
    ASSERT_EQ(index.find(key), nullptr);
  }
  EXPECT_EQ(index.size(), 0U);
  EXPECT_LT(index.memory_bytes(), 8192U);
}

INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, FileModes, ::testing::Bool());

TEST_P(FileModes, MatchesModelAcrossRestarts) {
  std::map<std::string, std::pair<std::size_t, unsigned>> model;
  std::mt19937 rng(17);
  for (int restart = 0; restart < 4; ++restart) {
    FileStore store(file_spec());
    for (const auto& [key, version] : model) {
      if (store.contains(key_of(key))) expect_value(store, key, version.first, version.second);
    }
    for (int step = 0; step < 200; ++step) {
      const auto key = std::to_string(rng() % 40);
      if (rng() % 6 == 0) {
        static_cast<void>(store.remove(key_of(key)));
        model.erase(key);
        continue;
      }
      model[key] = {rng() % 16'000, static_cast<unsigned>(rng())};
      ASSERT_EQ(store.put(key_of(key), value_of(model[key].first, model[key].second)), nvme::kSuccess);
    }
    for (unsigned i = 0; i < 40; ++i) {
      const auto key = std::to_string(i);
      if (!model.contains(key)) {
        ASSERT_FALSE(store.contains(key_of(key)));
      } else if (store.contains(key_of(key))) {
        expect_value(store, key, model[key].first, model[key].second);
      }
    }
  }
}

TEST_P(FileModes, RecoveryReadsTablesAndNotData) {
  auto big = file_spec(64 * kKiB * kKiB);
  big.sync_limits = SyncLimits{.unsynced_segments = 2};
  std::uint64_t bytes = 0;
  {
    FileStore store(big);
    for (unsigned i = 0; i < 3500; ++i)
      ASSERT_EQ(store.put(key_of("k" + std::to_string(i)), value_of(16 * kKiB, i)), nvme::kSuccess);
    bytes = store.stats().bytes;
  }
  const FileStore store(big);
  EXPECT_EQ(store.stats().bytes, bytes);
  const auto segment = plan_layout(big, 1).segment_bytes;
  const auto segments = plan_layout(big, 1).segments;
  EXPECT_LT(store.file().bytes_read(), bytes / 20 + 2 * segment);
  EXPECT_LE(store.file().bytes_read(), segments * 3 * kDirectAlign + 2 * segment);
}

TEST_P(FileModes, RetriesFailedWrite) {
  for (const auto* const words : {"file-write error error=EIO count=2", "file-write torn count=2"}) {
    faults_.clear();
    fs::remove(directory_.file());
    {
      FileStore store(file_spec());
      ASSERT_EQ(store.put(key_of("before"), value_of(3000, 1)), nvme::kSuccess);
      inject(words);
      EXPECT_EQ(store.put(key_of("lost"), value_of(9000, 2)), nvme::kSuccess);
      EXPECT_EQ(store.put(key_of("after"), value_of(3000, 3)), nvme::kSuccess);
    }
    faults_.clear();
    FileStore store(file_spec());
    expect_value(store, "before", 3000, 1);
    expect_value(store, "lost", 9000, 2);
    expect_value(store, "after", 3000, 3);
  }
}

TEST_P(FileModes, PersistentWriteErrorKeepsOldValues) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("old"), value_of(3000, 1)), nvme::kSuccess);
  inject("file-write error error=EIO");
  EXPECT_EQ(store.put(key_of("old"), value_of(3000, 2)), nvme::kInternalError);
  EXPECT_EQ(store.put(key_of("new"), value_of(3000, 2)), nvme::kInternalError);
  expect_value(store, "old", 3000, 1);
  faults_.clear();
  inject("file-write error error=ENOSPC count=1");
  EXPECT_EQ(store.put(key_of("new"), value_of(3000, 2)), nvme::kCapacityExceeded);
  EXPECT_FALSE(store.file().drive_set().drives[0]->self_test(0)) << "finds space again";
  EXPECT_EQ(store.put(key_of("new"), value_of(3000, 3)), nvme::kSuccess);
  expect_value(store, "new", 3000, 3);
  expect_value(store, "old", 3000, 1);
}

TEST(LogRateLimiter, LogsPowersOfTwo) {
  LogRateLimiter limiter;
  std::vector<std::uint64_t> logged;
  for (int i = 0; i < 1000; ++i) {
    if (const auto times = limiter.count(); times != 0) logged.push_back(times);
  }
  EXPECT_EQ(logged, (std::vector<std::uint64_t>{1, 2, 4, 8, 16, 32, 64, 128, 256, 512}));
}

TEST_P(FileModes, ReadErrorDropsKey) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("a"), value_of(3000, 1)), nvme::kSuccess);
  inject("file-read error count=1");
  Value value;
  EXPECT_EQ(store.get(key_of("a"), value), nvme::kKvUnrecoveredError);
  EXPECT_EQ(store.get(key_of("a"), value), nvme::kKvKeyDoesNotExist);
  EXPECT_EQ(store.stats().corrupt, 1U);
}

TEST_P(FileModes, OutOfMemoryIsNotCorruption) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("a"), value_of(3000, 1)), nvme::kSuccess);
  inject("file-read error error=ENOMEM count=1");
  Value value;
  EXPECT_THROW(static_cast<void>(store.get(key_of("a"), value)), std::bad_alloc);
  expect_value(store, "a", 3000, 1);
}

TEST_P(FileModes, CorruptTableFallsBackToScan) {
  std::uint64_t keys = 0;
  {
    FileStore store(file_spec());
    for (unsigned i = 0; i < 60; ++i)
      ASSERT_EQ(store.put(key_of("k" + std::to_string(i)), value_of(8000, i)), nvme::kSuccess);
    ASSERT_EQ(store.put(key_of("k0"), value_of(500, 1000)), nvme::kSuccess);
    keys = store.stats().keys;
  }
  const auto plan = plan_layout(file_spec(), 1);
  for (std::uint32_t segment = 0; segment < plan.segments; ++segment)
    write_at(directory_.file(), kSuperblockBytes + (segment + 1) * plan.segment_bytes - plan.align - 20,
             "bad");
  for (int restart = 0; restart < 2; ++restart) {
    FileStore store(file_spec());
    EXPECT_EQ(store.stats().keys, keys);
    expect_value(store, "k0", 500, 1000);
    expect_value(store, "k59", 8000, 59);
  }
  FileStore store(file_spec());
  for (unsigned i = 0; i < 600; ++i)
    ASSERT_EQ(store.put(key_of("n" + std::to_string(i)), value_of(8000, i)), nvme::kSuccess);
  EXPECT_FALSE(store.contains(key_of("k1"))) << "evicted despite the corrupt table";
}

// A power cut keeps the marks in the records, but loses those in their table.
TEST_P(FileModes, StaleRecordOverridesTable) {
  {
    auto synced = file_spec();  // Recovery trusts the table of a segment only if the segment was synced.
    synced.sync_limits = SyncLimits{.unsynced_segments = 2};
    FileStore store(synced);
    ASSERT_EQ(store.put(key_of("replaced"), value_of(900, 1)), nvme::kSuccess);
    ASSERT_EQ(store.put(key_of("removed"), value_of(900, 2)), nvme::kSuccess);
    for (unsigned i = 0; i < 40; ++i)
      ASSERT_EQ(store.put(key_of("k" + std::to_string(i)), value_of(8000, i)), nvme::kSuccess);
  }
  const auto newer = value_of(900, 1000);
  const auto layout = plan_layout(file_spec(), 1);
  const auto footer_size = footer_bytes(6, layout.align);
  const auto footer = read_at(directory_.file(), layout.file_offset(1, 0) - footer_size, footer_size);
  {
    FileStore store(file_spec());
    expect_value(store, "replaced", 900, 1);
    ASSERT_EQ(store.put(key_of("replaced"), newer), nvme::kSuccess);
    ASSERT_EQ(store.remove(key_of("removed")), nvme::kSuccess);
  }
  write_at(directory_.file(), layout.file_offset(1, 0) - footer_size, footer);
  const auto bytes = read_at(directory_.file(), 0, fs::file_size(directory_.file()));
  const auto value_offset =
      bytes.find(std::string(reinterpret_cast<const char*>(newer.bytes.get()), newer.size));
  ASSERT_NE(value_offset, std::string::npos);
  // Corrupt the headers of both the newer version and the tombstone.
  const std::size_t record = record_bytes(900, GetParam() ? kDirectAlign : kRecordAlign);
  for (const auto header :
       {value_offset - sizeof(RecordHeader), value_offset - sizeof(RecordHeader) + record})
    write_at(directory_.file(), header, "bad");
  FileStore store(file_spec());
  for (const auto* const key : {"replaced", "removed"}) {
    Value value;
    ASSERT_TRUE(store.contains(key_of(key))) << key;
    EXPECT_EQ(store.get(key_of(key), value), nvme::kKvKeyDoesNotExist) << key;
    EXPECT_FALSE(store.contains(key_of(key))) << key;
  }
}

// Otherwise its stale records could reappear later.
TEST_P(FileModes, UnreadableSegmentHeaderFailsStartup) {
  {
    const FileStore store(file_spec());
  }
  inject("file-read error count=2 after=1");  // one of them may hit the only trailer
  try {
    const FileStore store(file_spec());
    FAIL() << "opened";
  } catch (const std::system_error& error) {
    EXPECT_EQ(error.code().value(), EIO);
    EXPECT_NE(std::string(error.what()).find("(segment header); replace the drive"), std::string::npos)
        << error.what();
  }
}

TEST_P(FileModes, HotKeysSurviveEviction) {
  FileStore store(file_spec());
  for (unsigned i = 0; i < 30; ++i)
    ASSERT_EQ(store.put(key_of("hot" + std::to_string(i)), value_of(4000, i)), nvme::kSuccess);
  for (unsigned i = 0; i < 2000; ++i) {
    ASSERT_EQ(store.put(key_of("k" + std::to_string(i)), value_of(4000, i)), nvme::kSuccess);
    if (i % 20 != 0) continue;
    for (unsigned hot = 0; hot < 30; ++hot)
      expect_value(store, "hot" + std::to_string(hot), 4000, hot);
  }
  EXPECT_GT(store.stats().evictions, 1000U);
}

// Utilization must include record overhead.
TEST_P(FileModes, SmallValuesAreEvictedWithoutCopying) {
  FileStore store(file_spec());
  for (unsigned i = 0; i < 30'000 && store.stats().evictions < 500; ++i)
    ASSERT_EQ(store.put(key_of("k" + std::to_string(i)), value_of(40, i)), nvme::kSuccess);
  EXPECT_GE(store.stats().evictions, 500U);
  EXPECT_EQ(store.stats().moves, 0U);
}

// The second limit is below both one segment's record count and the existing file's key count.
TEST_P(FileModes, EnforcesMaxKeys) {
  for (const std::uint64_t limit : {200U, 50U}) {
    auto bounded = file_spec();
    bounded.max_keys = limit;
    FileStore store(bounded);
    for (unsigned i = 0; i < 1000; ++i) {
      ASSERT_EQ(store.put(key_of(std::to_string(i)), value_of(10, i)), nvme::kSuccess);
      ASSERT_LE(store.stats().keys, limit);
      if (i % 100 == 0) expect_value(store, std::to_string(i), 10, i);
    }
    EXPECT_GE(store.stats().evictions, 1000 - limit);
    EXPECT_EQ(store.stats().max_keys, limit);
  }
  EXPECT_EQ(FileStore(file_spec()).stats().max_keys, 65'536U);
  EXPECT_EQ(default_max_keys(std::uint64_t{1} << 40U), std::uint64_t{64} << 20U) << "64 Mi keys per TiB";
}

}  // namespace
}  // namespace akv::softcard::test
