#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cerrno>
#include <thread>
#include <vector>

#include "arena/budget.hpp"
#include "arena/region.hpp"

namespace akv::arena {
namespace {

TEST(ArenaBudget, ReservesUpToItsLimit) {
  const auto budget = Budget::make(10'000);
  {
    const auto first = budget->reserve_up_to(6000, 4096);
    EXPECT_EQ(first.bytes(), 4096U);
    auto second = budget->reserve_up_to(~std::uint64_t{0}, 4096);
    EXPECT_EQ(second.bytes(), 4096U);
    EXPECT_FALSE(budget->reserve_up_to(5000, 4096));
    EXPECT_FALSE(budget->reserve(4096));
    const Reservation moved = std::move(second);
    EXPECT_EQ(budget->used(), 8192U);
  }
  EXPECT_EQ(budget->used(), 0U);
  EXPECT_FALSE(budget->reserve(10'001));
  EXPECT_TRUE(budget->reserve(10'000));
  EXPECT_FALSE(budget->reserve(0));
}

TEST(ArenaBudget, ConcurrentReservationsStayWithinTheLimit) {
  const auto budget = Budget::make(1000);
  std::vector<std::thread> threads;
  for (int i = 0; i < 4; ++i) {
    threads.emplace_back([&budget] {
      for (int round = 0; round < 2000; ++round) {
        const auto reservation = budget->reserve_up_to(400, 1);
        EXPECT_LE(budget->used(), 1000U);
      }
    });
  }
  for (auto& thread : threads)
    thread.join();
  EXPECT_EQ(budget->used(), 0U);
}

TEST(ArenaRegion, SharesASealedMemfd) {
  const auto budget = Budget::make(1U << 20U);
  const UniqueFd file = make_sealed_memfd(8192);
  const Region region(nullptr, 0, file.get(), 0, budget->reserve(8192), Budget::make(1)->reserve(1));
  ASSERT_TRUE(region.find(0, 8192));
  EXPECT_FALSE(region.find(1, 8192));
  void* const client_view = ::mmap(nullptr, 8192, PROT_READ | PROT_WRITE, MAP_SHARED, file.get(), 0);
  ASSERT_NE(client_view, MAP_FAILED);
  region.find(5000, 1)->front() = std::byte{42};
  EXPECT_EQ(static_cast<std::byte*>(client_view)[5000], std::byte{42});
  ::munmap(client_view, 8192);

  EXPECT_EQ(::ftruncate(file.get(), 4096), -1);
  EXPECT_EQ(errno, EPERM);
  EXPECT_EQ(::ftruncate(file.get(), 16'384), -1);
  EXPECT_EQ(::fcntl(file.get(), F_ADD_SEALS, F_SEAL_WRITE), -1);
}

TEST(ArenaRegion, ReturnsItsReservation) {
  const auto budget = Budget::make(8192);
  {
    const UniqueFd file = make_sealed_memfd(8192);
    const Region region(nullptr, 0, file.get(), 0, budget->reserve(8192), Budget::make(1)->reserve(1));
    EXPECT_FALSE(budget->reserve(1));
  }
  EXPECT_EQ(budget->used(), 0U);
}

}  // namespace
}  // namespace akv::arena
