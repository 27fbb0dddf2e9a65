// The placement of the memory tier's pages, on this host's NUMA nodes and on folders that describe others.
#include "memory/numa.hpp"

#include <gtest/gtest.h>
#include <linux/filter.h>
#include <linux/mempolicy.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <string>
#include <thread>
#include <vector>

#include "memory/page_pool.hpp"

namespace akv::memory::test {
namespace {

std::vector<std::size_t> cores_of_thread() {
  cpu_set_t allowed{};
  ::sched_getaffinity(0, sizeof allowed, &allowed);
  std::vector<std::size_t> cores;
  for (std::size_t core = 0; core < CPU_SETSIZE; ++core) {
    if (CPU_ISSET(core, &allowed)) cores.push_back(core);
  }
  return cores;
}

// Affects only the calling thread.
void refuse_mbind() {
  std::array<sock_filter, 4> code{
      {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_mbind, 0, 1),
       BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)}};
  const sock_fprog program{code.size(), code.data()};
  ASSERT_EQ(::prctl(PR_SET_NO_NEW_PRIVS, 1UL, 0UL, 0UL, 0UL), 0);
  ASSERT_EQ(::prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program), 0);
}

int policy_of_new_pages() {
  PagePool pool;
  EXPECT_TRUE(pool.grow(kHugePageBytes));
  int policy = -1;
  ::syscall(SYS_get_mempolicy, &policy, nullptr, 0UL, pool.take(kBlockBytes).front().bytes.data(),
            MPOL_F_ADDR);
  return policy;
}

TEST(Numa, PagesAreInterleavedUnlessTheProcessHasAPolicy) {
  if (::syscall(SYS_get_mempolicy, nullptr, nullptr, 0UL, nullptr, 0UL) != 0)
    GTEST_SKIP() << "has no policies";
  EXPECT_EQ(policy_of_new_pages(), MPOL_INTERLEAVE);
  std::jthread([] {
    ASSERT_EQ(::syscall(SYS_set_mempolicy, MPOL_LOCAL, nullptr, 0UL), 0);
    EXPECT_EQ(policy_of_new_pages(), MPOL_DEFAULT);
  }).join();
}

TEST(Numa, WithoutMbindTheThreadsTakeTurnsOnTheNodesThatHaveCores) {
  const std::vector<std::size_t> cores = cores_of_thread();
  if (cores.size() < 2) GTEST_SKIP() << "needs two cores";
  const std::filesystem::path nodes = testing::TempDir() + "akv-nodes-" + std::to_string(::getpid());
  std::filesystem::create_directories(nodes / "node0" / ("cpu" + std::to_string(cores[0])));
  std::filesystem::create_directories(nodes / "node1" / "cpulist");
  std::filesystem::create_directories(nodes / "node2" / ("cpu" + std::to_string(cores[1])));
  NumaPlacement placement(nodes);
  std::filesystem::remove_all(nodes);
  std::jthread([&] {
    refuse_mbind();
    placement.interleave({});
    for (std::size_t turn = 0; turn < 4; ++turn) {
      placement.place_thread();
      EXPECT_EQ(cores_of_thread(), std::vector{cores[turn % 2]});
    }
  }).join();
}

}  // namespace
}  // namespace akv::memory::test
