// The program of `make bench WHAT=memory-tier`. It prints one figure per line, as NAME: VALUE.
//
//   tier_bench aged GIB TURNOVERS
//   tier_bench pages MIB THREADS huge|small
#include <sys/prctl.h>

#include <chrono>
#include <cstdint>
#include <fstream>
#include <iostream>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "base/bytes.hpp"
#include "base/page_size.hpp"
#include "memory/aged_tier.hpp"
#include "memory/reclaim.hpp"

namespace akv::memory::test {
namespace {

using Clock = std::chrono::steady_clock;

// The number of times that the size changes during a turnover.
constexpr std::uint64_t kSizesPerTurnover = 4;
constexpr int kPageRounds = 8;
constexpr std::size_t kLargeValueBytes = std::size_t{10} << 20U;

class Mean {
 public:
  void add_time_since(Clock::time_point start) {
    total_ += Clock::now() - start;
    ++count_;
  }
  [[nodiscard]] double microseconds() const { return total_.count() / count_; }

 private:
  std::chrono::duration<double, std::micro> total_{};
  double count_{0};
};

double anonymous_bytes() {
  double mapped = 0;
  double resident = 0;
  double file_backed = 0;
  std::ifstream("/proc/self/statm") >> mapped >> resident >> file_backed;
  return (resident - file_backed) * static_cast<double>(page_size());
}

// The size moves at random between 70 and 100 % of `capacity`. One lookup follows each fill.
void measure_aged(std::uint64_t capacity, std::uint64_t turnovers) {
  const double bytes_before = anonymous_bytes();
  AgedTier aged(capacity);
  Tier& tier = aged.tier();
  aged.fill(capacity);
  std::minstd_rand random(1);
  Mean fill;
  Mean shrinking_fill;
  Mean lookup;
  for (std::uint64_t step = 1; step <= turnovers * kSizesPerTurnover; ++step) {
    tier.set_capacity(capacity / 100 * (70 + random() % 31));
    while (aged.stored_bytes() < capacity + step * (capacity / kSizesPerTurnover)) {
      const bool is_shrinking = tier.used_bytes() > tier.capacity();
      auto start = Clock::now();
      if (!aged.fill()) {
        std::this_thread::yield();
        continue;
      }
      (is_shrinking ? shrinking_fill : fill).add_time_since(start);
      start = Clock::now();
      aged.look_up();
      lookup.add_time_since(start);
    }
  }
  const auto gibibytes = static_cast<double>(capacity >> 30U);
  std::cout << "a fill, µs: " << fill.microseconds() << '\n'
            << "a fill while the tier shrinks, µs: " << shrinking_fill.microseconds() << '\n'
            << "a lookup, µs: " << lookup.microseconds() << '\n'
            << "mappings: " << tier_mappings().size() << '\n'
            << "the index, KiB per GiB: " << (anonymous_bytes() - bytes_before) / 1024 / gibibytes << '\n';
}

void measure_pages(std::uint64_t bytes, std::size_t threads) {
  const auto rate_since = [bytes](Clock::time_point start) {
    return static_cast<double>(bytes) /
           std::chrono::duration<double, std::nano>(Clock::now() - start).count();
  };
  PagePool pool(threads);
  double faulting = 0;
  double releasing = 0;
  // Only the last round counts, because a virtual machine first has to get its free pages from its host.
  for (int round = 0; round < kPageRounds; ++round) {
    auto start = Clock::now();
    while (pool.grow(bytes - pool.ready_bytes())) {
    }
    faulting = rate_since(start);
    start = Clock::now();
    while (pool.shrink(bytes)) {
    }
    releasing = rate_since(start);
  }
  std::cout << "faulting in, GB/s: " << faulting << "\nreleasing, GB/s: " << releasing << '\n';
}

void measure_lookups(std::uint64_t capacity, std::size_t value_bytes) {
  constexpr std::size_t kLookups = 100'000;
  std::atomic<std::uint64_t> reclaimed{0};
  Tier tier(reclaimed);
  tier.set_capacity(capacity);
  std::vector<kv::CardKey> keys;
  while (keys.size() < capacity / kLargeValueBytes / 2) {
    if (const auto value = tier.allocate(value_bytes)) {
      keys.emplace_back();
      store_le(keys.back().data(), keys.size());
      tier.insert(Tier::Claim(tier, keys.back()), value);
    }
  }
  Mean lookup;
  for (std::size_t i = 0; i < kLookups; ++i) {
    const auto start = Clock::now();
    if (tier.find(keys[i % keys.size()], Tier::Use::lookup) != nullptr) lookup.add_time_since(start);
  }
  std::cout << "a lookup of " << (value_bytes >> 10U) << " KiB, µs: " << lookup.microseconds() << '\n';
}

}  // namespace
}  // namespace akv::memory::test

int main(int count, char** values) {
  namespace test = akv::memory::test;
  const std::vector<std::string> words(values, values + count);
  if (words.at(1) == "aged") {
    test::measure_aged(std::stoull(words.at(2)) << 30U, std::stoull(words.at(3)));
  } else {
    ::prctl(PR_SET_THP_DISABLE, words.at(4) == "small" ? 1UL : 0UL, 0UL, 0UL, 0UL);
    const std::uint64_t bytes = std::stoull(words.at(2)) << 20U;
    test::measure_pages(bytes, std::stoull(words.at(3)));
    test::measure_lookups(bytes, akv::memory::kBlockBytes);
    test::measure_lookups(bytes, test::kLargeValueBytes);
  }
}
