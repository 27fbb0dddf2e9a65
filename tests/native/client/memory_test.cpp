#include "core/memory.hpp"

#include <gtest/gtest.h>

#include <array>
#include <random>

namespace akv::client {
namespace {

bool overlap(Span a, Span b) {
  return a.data() < b.data() + b.size() && b.data() < a.data() + a.size();
}

TEST(ClientValue, AdjacentBuffersAreMerged) {
  std::array<char, 10> memory{};
  const Span all(memory);
  Value ordered, reversed;
  for (const Span part : {all.first(4), all.first(0), all.subspan(4)}) {
    ordered.append(part);
  }
  reversed.append(all.subspan(4));
  reversed.append(all.first(4));
  EXPECT_EQ(ordered.parts().size(), 1U);
  EXPECT_EQ(reversed.parts().size(), 2U);
  EXPECT_EQ(ordered.size(), 10U);
  EXPECT_EQ(reversed.size(), 10U);
}

TEST(ClientArena, AllocationsNeverOverlap) {
  std::array<char, 8192> memory{};
  Arena arena(memory);
  std::mt19937 random(1);
  std::map<size_t, Span> held;
  for (int step = 0; step < 5000; ++step) {
    const size_t size = 1 + random() % 3000;
    const size_t alignment = step % 3 == 0 ? 4096 : Arena::cache_line;
    if (const auto offset = arena.allocate(size, alignment)) {
      ASSERT_EQ(*offset % alignment, 0U);
      ASSERT_LE(*offset + size, memory.size());
      const Span span(arena.at(*offset), size);
      ASSERT_TRUE(std::ranges::none_of(held, [&](const auto& other) { return overlap(span, other.second); }));
      held[*offset] = span;
    } else {
      arena.free(held.extract(std::next(held.begin(), static_cast<long>(random() % held.size()))).key());
    }
  }
  for (const auto& [offset, span] : held) {
    arena.free(offset);
  }
  EXPECT_TRUE(arena.allocate(memory.size()));
}

TEST(ClientQuarantine, MatchesALinearSearch) {
  std::array<char, 130> memory{};
  std::mt19937 random(1);
  const auto random_span = [&] { return Span(memory).subspan(random() % 100, 1 + random() % 30); };
  for (int round = 0; round < 5000; ++round) {
    std::vector<Span> held(random() % 5), released(random() % 5);
    std::ranges::generate(held, random_span);
    std::ranges::generate(released, random_span);
    Value query;
    query.append(random_span());
    Quarantine quarantine;
    quarantine.hold(&held, held);
    quarantine.hold(&released, released);
    quarantine.overlaps(query);  // Builds an index that the release makes stale.
    quarantine.release(&released);
    ASSERT_EQ(quarantine.overlaps(query),
              std::ranges::any_of(held, [&](Span span) { return overlap(span, query.parts()[0]); }));
  }
}

}  // namespace
}  // namespace akv::client
