#include <gtest/gtest.h>
#include <sched.h>

#include "softcard/cli/options.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard {
namespace {

TEST(Options, Bytes) {
  EXPECT_EQ(parse_bytes("capacity", "1"), 1U);
  EXPECT_EQ(parse_bytes("capacity", "512M"), 512U << 20U);
  EXPECT_EQ(parse_bytes("capacity", "4g"), std::uint64_t{4} << 30U);
  for (const auto* text : {"", "0", "K", "-1", "1KB", "1.5G", " 1", "99999999999T", "18446744073709551616"}) {
    EXPECT_THROW(static_cast<void>(parse_bytes("capacity", text)), std::invalid_argument) << text;
  }
}

TEST(Options, Uuids) {
  const std::string text = "0f8fad5b-d9cb-469f-a165-70867728950e";
  EXPECT_EQ(nvme::format_uuid(parse_uuid(text)), text);
  for (const auto* bad : {"", "0f8fad5b-d9cb-469f-a165-70867728950", "0f8fad5b+d9cb-469f-a165-70867728950e",
                          "0g8fad5b-d9cb-469f-a165-70867728950e", "0f8fad5bd9cb-469f-a165-70867728950e-"}) {
    EXPECT_THROW(static_cast<void>(parse_uuid(bad)), std::invalid_argument) << bad;
  }
  EXPECT_EQ(derive_uuid("nqn.a", "L0P0"), derive_uuid("nqn.a", "L0P0"));
  EXPECT_NE(derive_uuid("nqn.a", "L0P0"), derive_uuid("nqn.a", "L0P1"));
  EXPECT_NE(derive_uuid("nqn.aL", "0P0"), derive_uuid("nqn.a", "L0P0"));
  EXPECT_EQ(nvme::format_uuid(derive_uuid("nqn.a", "L0P0"))[14], '8');
}

TEST(Options, DefaultThreadsFollowAffinityAndQuota) {
  const test::Directory directory;
  const auto root = directory.file();
  cpu_set_t cpus;
  ASSERT_EQ(::sched_getaffinity(0, sizeof cpus, &cpus), 0);
  const int available = std::min(CPU_COUNT(&cpus), 32);
  EXPECT_EQ(default_threads(root), available);

  std::filesystem::create_directories(root / "proc/self");
  std::filesystem::create_directories(root / "sys/fs/cgroup/slice/card");
  std::ofstream(root / "proc/self/cgroup") << "1:cpu:/other\n0::/slice/card\n";
  std::ofstream(root / "sys/fs/cgroup/slice/card/cpu.max") << "max 100000\n";
  EXPECT_EQ(default_threads(root), available);
  std::ofstream(root / "sys/fs/cgroup/slice/cpu.max") << "150000 100000\n";
  EXPECT_EQ(default_threads(root), std::min(available, 2));
  std::ofstream(root / "sys/fs/cgroup/cpu.max") << "50000 100000\n";
  EXPECT_EQ(default_threads(root), 1) << "a container's own group is the root";
}

}  // namespace
}  // namespace akv::softcard
