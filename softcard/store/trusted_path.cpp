#include "softcard/store/trusted_path.hpp"

#include <sys/stat.h>
#include <unistd.h>

#include <cstdint>
#include <deque>
#include <fstream>
#include <optional>
#include <stdexcept>
#include <string>

namespace akv::softcard {
namespace {

// The kernel's limit on symlinks in one path. A path with more needs no check, because opening it fails.
constexpr int kMaxLinks = 40;

bool is_open_to_others(const struct stat& status, bool is_last) {
  if (S_ISLNK(status.st_mode)) return false;
  // Group access to a block device is accepted, because its group, usually `disk`, is as powerful as root.
  if (S_ISBLK(status.st_mode)) return (status.st_mode & (S_IROTH | S_IWOTH)) != 0;
  const bool protects_entries = !is_last && (status.st_mode & S_ISVTX) != 0;
  return !protects_entries && (status.st_mode & (S_IWGRP | S_IWOTH)) != 0;
}

// Returns the UID that this user namespace shows for the host's root, who owns /proc, and for every other
// unmapped user. Returns nullopt if the host's root has UID 0 here.
std::optional<uid_t> unmapped_uid() {
  struct stat proc{};
  if (::stat("/proc", &proc) != 0 || proc.st_uid == 0) return std::nullopt;
  return proc.st_uid;
}

// An ordinary user's namespace maps UID 0 alone. See controlplane/base/user_namespace.py.
bool acts_as_root() {
  if (::geteuid() != 0) return false;
  if (!unmapped_uid()) return true;
  std::ifstream map("/proc/self/uid_map");
  for (std::uint64_t inside = 0, outside = 0, count = 0; map >> inside >> outside >> count;) {
    if (inside == 0) return count > 1;
  }
  return true;
}

[[noreturn]] void refuse_path(const std::filesystem::path& entry, const char* problem) {
  throw std::runtime_error(entry.string() + " " + problem +
                           ", who could read or replace the blocks; use a path that only root can change, "
                           "or run the card as another user");
}

}  // namespace

void require_trusted_path(const std::filesystem::path& path) {
  struct stat top{};
  if (!acts_as_root() || ::stat("/", &top) != 0) return;
  const auto unmapped = unmapped_uid();
  const auto absolute = std::filesystem::absolute(path);
  std::deque<std::filesystem::path> names(absolute.begin(), absolute.end());
  std::filesystem::path resolved;
  bool in_sticky_directory = false;
  for (int links = 0; !names.empty() && links <= kMaxLinks;) {
    const auto entry = (resolved / names.front()).lexically_normal();
    names.pop_front();
    struct stat status{};
    if (::lstat(entry.c_str(), &status) != 0) return;
    // Towards the host, the root of a user namespace is an ordinary user, who may use shared directories.
    const bool is_unmapped = status.st_uid == unmapped;
    if (!is_unmapped || names.empty() || !std::filesystem::is_directory(entry)) {
      // The owner of / can replace every path. Unmapped users can create files, but no devices.
      const bool owns_top = status.st_uid == top.st_uid && (!is_unmapped || S_ISBLK(status.st_mode));
      if (status.st_uid != 0 && !owns_top) refuse_path(entry, "belongs to another user");
      if (is_open_to_others(status, names.empty())) refuse_path(entry, "is open to other users");
    }
    if (in_sticky_directory && !S_ISDIR(status.st_mode) && status.st_nlink > 1)
      refuse_path(entry, "is a hard link that may be another user's");
    if (S_ISLNK(status.st_mode)) {
      const auto target = std::filesystem::read_symlink(entry);
      names.insert(names.begin(), target.begin(), target.end());
      ++links;
    } else {
      resolved = entry;
      in_sticky_directory = (status.st_mode & S_ISVTX) != 0;
    }
  }
}

}  // namespace akv::softcard
