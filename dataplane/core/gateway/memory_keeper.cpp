#include "gateway/memory_keeper.hpp"

#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <charconv>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>
#include <system_error>
#include <vector>

#include "base/pidfd.hpp"
#include "drive/local_socket.hpp"

// The keeper shares the thread-local storage of the thread that started it, and the gateway may die with any
// lock held. The keeper's code therefore allocates nothing, and uses syscall() where the C library's wrapper
// would touch the thread's state.
namespace akv::gateway {
namespace {

// Smaller mappings are left to the keeper's exit. They include the data of the code that the keeper runs.
constexpr std::size_t kMinDiscardedBytes = std::size_t{32} << 20U;

struct Keeper {
  int gateway{-1};  // pidfd
  int fence{-1};
  std::vector<int> inherited;  // all other descriptors
  alignas(16) std::array<std::byte, std::size_t{64} << 10U> stack{};
};

struct KeptMapping {
  std::uintptr_t start{0};
  std::uintptr_t end{0};
  bool is_shared{false};

  [[nodiscard]] bool contains(const void* pointer) const noexcept {
    const auto address = reinterpret_cast<std::uintptr_t>(pointer);
    return start <= address && address < end;
  }
};

// Parses the start of a line of /proc/self/maps: "START-END rwxs".
KeptMapping parse_mapping(std::string_view line) noexcept {
  constexpr int kHexadecimal = 16;
  constexpr std::size_t kSharingColumn = 4;
  KeptMapping mapping;
  const char* const last = line.data() + line.size();
  const char* const dash = std::from_chars(line.data(), last, mapping.start, kHexadecimal).ptr;
  const char* const space = std::from_chars(dash + 1, last, mapping.end, kHexadecimal).ptr;
  mapping.is_shared = space[kSharingColumn] == 's';
  return mapping;
}

template <typename Visit>
void for_each_mapping(const Visit& visit) noexcept {
  const long maps = ::syscall(SYS_openat, AT_FDCWD, "/proc/self/maps", O_RDONLY);
  std::array<char, 4096> text{};
  std::array<char, 64> line{};  // The rest of a line is not needed.
  std::size_t length = 0;
  long bytes = 0;
  while ((bytes = ::syscall(SYS_read, maps, text.data(), text.size())) > 0) {
    for (const char character : std::string_view(text.data(), static_cast<std::size_t>(bytes))) {
      if (character == '\n') {
        visit(parse_mapping({line.data(), length}));
        length = 0;
      } else if (length < line.size()) {
        line[length++] = character;
      }
    }
  }
}

int run_keeper(void* argument) noexcept {
  const Keeper& keeper = *static_cast<const Keeper*>(argument);
  for (const int descriptor : keeper.inherited)
    ::syscall(SYS_close, descriptor);
  ::syscall(SYS_setsid);  // A signal to the gateway's process group must spare the keeper.
  ::syscall(SYS_chdir, "/");
  ::syscall(SYS_prctl, PR_SET_NAME, "akv-tier-keeper");
  pollfd exit{keeper.gateway, POLLIN, 0};
  if (::syscall(SYS_ppoll, &exit, 1, nullptr, nullptr, 0) != 1) return 1;

  // munmap() releases a mapping's file before it returns.
  bool has_unmapped = false;
  for_each_mapping([&](const KeptMapping& mapping) {
    if (mapping.is_shared) ::syscall(SYS_munmap, mapping.start, mapping.end - mapping.start);
    has_unmapped = true;
  });
  if (has_unmapped) ::syscall(SYS_close, keeper.fence);

  // The exit would free these pages too, but /proc would not show its progress.
  for_each_mapping([&](const KeptMapping& mapping) {
    const std::size_t bytes = mapping.end - mapping.start;
    const bool is_needed = mapping.contains(&keeper) || mapping.contains(&errno);
    if (bytes >= kMinDiscardedBytes && !is_needed)
      ::syscall(SYS_madvise, mapping.start, bytes, MADV_DONTNEED);
  });
  return 0;
}

// Returns a socket with an unread message that holds `descriptor`. If the keeper is killed, Linux releases
// its descriptors before the files of its mappings, but the files in such a message after them.
UniqueFd hold_in_socket(int descriptor) {
  std::array<int, 2> ends{};
  if (::socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends.data()) != 0)
    throw std::system_error(errno, std::generic_category(), "socketpair");
  const UniqueFd sender(ends[0]);
  UniqueFd holder(ends[1]);
  const std::byte message{};
  if (!send_message(sender.get(), {&message, 1}, {&descriptor, 1}))
    throw std::system_error(errno, std::generic_category(), "sendmsg");
  return holder;
}

// Lists the descriptors, because seccomp or an old kernel may refuse close_range().
std::vector<int> open_descriptors() {
  std::vector<int> descriptors;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd"))
    descriptors.push_back(std::stoi(entry.path().filename()));
  // Omit the listing's own descriptor. A call that failed in the keeper would set this thread's errno.
  std::erase_if(descriptors, [](int descriptor) { return ::fcntl(descriptor, F_GETFD) < 0; });
  return descriptors;
}

}  // namespace

void start_memory_keeper(int fence) {
  const UniqueFd gateway = open_pidfd(::getpid());
  if (!gateway) throw std::system_error(errno, std::generic_category(), "pidfd_open");
  const UniqueFd held_fence = hold_in_socket(fence);
  static auto* const keeper = new Keeper;  // never destroyed, because the keeper outlives this process
  keeper->gateway = gateway.get();
  keeper->fence = held_fence.get();
  keeper->inherited = open_descriptors();
  std::erase(keeper->inherited, keeper->gateway);
  std::erase(keeper->inherited, keeper->fence);

  // The keeper inherits the mask, and so never runs one of the gateway's signal handlers.
  sigset_t all;
  sigset_t previous;
  ::sigfillset(&all);
  ::pthread_sigmask(SIG_SETMASK, &all, &previous);
  const int process =
      ::clone(run_keeper, keeper->stack.data() + keeper->stack.size(), CLONE_VM | SIGCHLD, keeper);
  const int error = errno;
  ::pthread_sigmask(SIG_SETMASK, &previous, nullptr);
  if (process < 0) throw std::system_error(error, std::generic_category(), "clone");
}

}  // namespace akv::gateway
