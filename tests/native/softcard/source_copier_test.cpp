// The threads that copy the values of local writes.
#include "softcard/transport/source_copier.hpp"

#include <gtest/gtest.h>
#include <sys/mman.h>

#include <array>
#include <latch>

namespace akv::softcard::test {
namespace {

// Each copy blocks its thread until all copies have started, so a copy that is queued would hang the test.
TEST(SourceCopier, NoCopyWaitsForAnother) {
  constexpr std::size_t sources = 200;
  std::vector<std::array<std::byte, nvme::kValuePrefixBytes>> values(sources);
  std::latch started(sources);
  SourceCopier copier(sources);
  for (auto& value : values) {
    LocalSource source{};
    source.descriptors.emplace_back(::memfd_create("value", MFD_CLOEXEC));
    copier.copy(copier.hold(std::move(source)), value, [&](bool) { started.arrive_and_wait(); });
  }
  started.wait();
  copier.stop();
  EXPECT_TRUE(copier.has_capacity());
}

}  // namespace
}  // namespace akv::softcard::test
