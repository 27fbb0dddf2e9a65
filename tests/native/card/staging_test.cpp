#include "card/staging.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <future>
#include <memory>
#include <tuple>

#include "card/fixtures.hpp"

namespace akv::card::test {
namespace {

DmaDomain& accepting_domain() {
  static DmaDomain& domain = DmaDomain::create([](std::span<std::byte>) { return std::make_shared<int>(); });
  return domain;
}

// Parameters: the payload is registered, it has headroom, and the card's vector limit.
class StagingLayouts : public ::testing::TestWithParam<std::tuple<bool, bool, std::size_t>> {};

TEST_P(StagingLayouts, RoundTripCopiesThePayloadOnlyIfForced) {
  const auto [registered, has_headroom, max_vectors] = GetParam();
  const auto memory = std::make_shared<std::vector<std::byte>>(pattern(5064, 1));
  const auto original = *memory;
  const auto pinned = registered ? std::make_unique<DmaMemory>(*memory, memory, accepting_domain()) : nullptr;
  auto envelope = pattern(64, 2);
  const std::array vectors{iovec{envelope.data(), 64}, iovec{memory->data() + 64, 5000}};
  Request request(IoOp::store, key(1));
  request.data = vectors;
  request.headroom = has_headroom ? 64 : 0;
  Staging staging(&accepting_domain(), max_vectors, 1U << 20U);

  StagedData staged = staging.stage(request);
  EXPECT_EQ(staged.bounced, !registered || (!has_headroom && max_vectors == 1));
  EXPECT_LE(staged.data(request).size(), max_vectors);
  std::vector<std::byte> stored;
  for (const iovec& vector : staged.data(request)) {
    EXPECT_NE(accepting_domain().find(vector), nullptr);
    std::copy_n(static_cast<std::byte*>(vector.iov_base), vector.iov_len, std::back_inserter(stored));
  }
  ASSERT_EQ(stored.size(), 5064U);
  staging.release(std::move(staged));

  request.op = IoOp::retrieve;
  staged = staging.stage(request);
  staged.copy_back(request, stored.size());
  EXPECT_EQ(envelope, std::vector<std::byte>(64)) << "a card that writes nothing must not yield an envelope";
  EXPECT_EQ(std::count(memory->begin() + 64, memory->begin() + 5064, std::byte{0}) == 5000, staged.bounced)
      << "a bounce buffer must not reveal its previous value";
  std::memset(vectors[1].iov_base, 0, vectors[1].iov_len);
  const std::byte* position = stored.data();
  for (const iovec& vector : staged.data(request)) {
    std::memcpy(vector.iov_base, position, vector.iov_len);
    position += vector.iov_len;
  }
  staged.copy_back(request, stored.size());
  EXPECT_EQ(envelope, pattern(64, 2));
  EXPECT_TRUE(
      std::equal(original.begin() + request.headroom, original.end(), memory->begin() + request.headroom));
}

INSTANTIATE_TEST_SUITE_P(All, StagingLayouts,
                         ::testing::Combine(::testing::Bool(), ::testing::Bool(), ::testing::Values(1U, 2U)));

TEST(DmaMemory, IsRegisteredInTheBackgroundAndDeregisteredBeforeItsOwnerGoes) {
  static std::array<std::byte, 4096> page;
  const iovec whole{page.data(), page.size()};
  const auto registered_at_release = std::make_shared<std::promise<bool>>();
  auto result = registered_at_release->get_future();
  {
    const DmaMemory memory(page, std::shared_ptr<void>(page.data(), [=](void*) {
                             registered_at_release->set_value(accepting_domain().find(whole) != nullptr);
                           }));
    const Deadline deadline(monotonic_now(), kTimeout);
    while (accepting_domain().find(whole) == nullptr) {
      ASSERT_FALSE(deadline.passed(monotonic_now()));
      std::this_thread::yield();
    }
    EXPECT_EQ(accepting_domain().find({page.data() + 1, page.size()}), nullptr);
  }
  ASSERT_EQ(result.wait_for(kTimeout), std::future_status::ready);
  EXPECT_FALSE(result.get());
}

}  // namespace
}  // namespace akv::card::test
