#include "softcard/store/trusted_path.hpp"

#include <sys/stat.h>
#include <unistd.h>

#include <deque>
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

[[noreturn]] void refuse_path(const std::filesystem::path& entry, const char* problem) {
  throw std::runtime_error(entry.string() + " " + problem +
                           ", who could read or replace the blocks; use a path that only root can change, "
                           "or run the card as another user");
}

}  // namespace

void require_trusted_path(const std::filesystem::path& path) {
  // The owner of / is also trusted, because in a user namespace the host's root has a nonzero UID.
  struct stat top{};
  if (::geteuid() != 0 || ::stat("/", &top) != 0) return;
  const auto absolute = std::filesystem::absolute(path);
  std::deque<std::filesystem::path> names(absolute.begin(), absolute.end());
  std::filesystem::path resolved;
  bool in_sticky_directory = false;
  for (int links = 0; !names.empty() && links <= kMaxLinks;) {
    const auto entry = (resolved / names.front()).lexically_normal();
    names.pop_front();
    struct stat status{};
    if (::lstat(entry.c_str(), &status) != 0) return;
    if (status.st_uid != 0 && status.st_uid != top.st_uid) refuse_path(entry, "belongs to another user");
    if (is_open_to_others(status, names.empty())) refuse_path(entry, "is open to other users");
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
