#include "arena/region.hpp"

#include <fcntl.h>
#include <linux/magic.h>
#include <linux/memfd.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <cerrno>
#include <system_error>
#include <utility>

#include "base/disposal.hpp"
#include "base/page_size.hpp"

namespace akv::arena {
namespace {

// Checks that the file is memory-backed and has at least `end` bytes, and returns its page size. A page fault
// on a disk, network or FUSE file would block the worker. Even fstat() could block on such a file, so
// F_GET_SEALS comes first: it calls no filesystem and succeeds only on tmpfs and hugetlbfs.
std::uint64_t checked_page_size(int fd, std::uint64_t end) {
  struct stat file{};
  struct statfs filesystem{};
  if (::fcntl(fd, F_GET_SEALS) < 0 || ::fstat(fd, &file) != 0 || ::fstatfs(fd, &filesystem) != 0 ||
      !S_ISREG(file.st_mode)) {
    throw RegionError{"the descriptor is neither a memfd nor a file in /dev/shm or hugetlbfs"};
  }
  const bool huge = filesystem.f_type == HUGETLBFS_MAGIC;
  if (static_cast<std::uint64_t>(file.st_size) < end) {
    throw RegionError{"the file has " + std::to_string(file.st_size) + " bytes, but the region ends at " +
                      std::to_string(end)};
  }
  return huge ? static_cast<std::uint64_t>(file.st_blksize) : page_size();
}

// The returned mapping is destroyed in the background, because unmapping may have to free a very large file.
std::shared_ptr<MappedFile> map(int fd, std::uint64_t offset, std::uint64_t length, Reservation slot) {
  if (!slot) throw RegionError{.text = "too many regions over all clients", .out_of_resources = true};
  if (length == 0 || offset > ~length) throw RegionError{"invalid region offset or length"};
  const std::uint64_t page = checked_page_size(fd, offset + length);
  if (offset % page != 0)
    throw RegionError{"the region's offset must be a multiple of " + std::to_string(page)};
  try {
    auto owner = std::make_shared<MappedFile>(std::move(slot), fd, offset, (length + page - 1) / page * page);
    MappedFile* const file = owner.get();
    return {file, [held = std::move(owner)](MappedFile*) mutable { destroy_in_background(std::move(held)); }};
  } catch (const std::system_error& error) {
    throw RegionError{.text = "cannot map the file for reading and writing: " + error.code().message(),
                      .out_of_resources = error.code().value() == ENOSPC || error.code().value() == ENOMEM};
  }
}

// The descriptor is redirected instead of closed, because a command on another thread may still have its
// number.
void discard_file(MappedFile& file) noexcept {
  const UniqueFd nothing(::open("/dev/null", O_RDONLY | O_CLOEXEC));
  if (file.read_only) ::dup3(nothing.get(), file.read_only.get(), O_CLOEXEC);
  file.mapping.discard();
}

UniqueFd make_memfd(std::uint64_t bytes, unsigned flags) {
  UniqueFd fd(::memfd_create("akv-session", MFD_CLOEXEC | MFD_ALLOW_SEALING | flags));
  if (!fd || ::ftruncate(fd.get(), static_cast<off_t>(bytes)) != 0 ||
      ::fcntl(fd.get(), F_ADD_SEALS, F_SEAL_GROW | F_SEAL_SHRINK | F_SEAL_SEAL) != 0) {
    throw RegionError{.text = "cannot create a memfd: " + std::generic_category().message(errno),
                      .out_of_resources = true};
  }
  // A card of another user must not be able to reopen its read-only descriptor for writing.
  ::fchmod(fd.get(), S_IRUSR | S_IWUSR | S_IRGRP | S_IROTH);
  return fd;
}

}  // namespace

// O_NONBLOCK keeps a file lease of the client from blocking open().
MappedFile::MappedFile(Reservation held, int fd, std::uint64_t first, std::size_t bytes)
    : slot(std::move(held)),
      mapping(fd, first, bytes),
      offset(first),
      read_only(::open(path_of_descriptor(fd).c_str(), O_RDONLY | O_NONBLOCK | O_CLOEXEC)) {}

std::uint64_t page_table_bytes(std::uint64_t bytes) noexcept {
  return (bytes / page_size() + 1) * sizeof(std::uint64_t);
}

UniqueFd make_sealed_memfd(std::uint64_t bytes) {
  return make_memfd(bytes, 0);
}

UniqueFd make_hugepage_memfd(std::uint64_t bytes) {
  UniqueFd fd = make_memfd(bytes, MFD_HUGETLB | MFD_HUGE_2MB);
  // Allocate the pages now. Otherwise the client would fault them in, and get SIGBUS if its cgroup has no
  // hugepages.
  if (::fallocate(fd.get(), 0, 0, static_cast<off_t>(bytes)) != 0) {
    throw RegionError{.text = "cannot allocate hugepages: " + std::generic_category().message(errno),
                      .out_of_resources = true};
  }
  return fd;
}

Region::Region(std::shared_ptr<Lease> lease, std::uint16_t number, int fd, std::uint64_t offset,
               Reservation reservation, Reservation slot, Reservation pages)
    : lease_(std::move(lease)),
      number_(number),
      reservation_(std::move(reservation)),
      pages_(std::move(pages)),
      file_(map(fd, offset, reservation_.bytes(), std::move(slot))),
      dma_(file_->mapping.bytes(), file_) {}

void Region::discard() {
  if (discarded_.exchange(true)) return;
  destroy_in_background({file_.get(), [file = file_](MappedFile*) { discard_file(*file); }});
}

std::optional<SharedLocation> Region::locate(std::span<const std::byte> bytes) const noexcept {
  if (!file_->read_only) return std::nullopt;
  const auto within = static_cast<std::uint64_t>(bytes.data() - file_->mapping.bytes().data());
  return SharedLocation{.file = file_->read_only.get(), .offset = file_->offset + within};
}

std::optional<std::span<std::byte>> Region::find(std::uint64_t offset, std::uint32_t length) const noexcept {
  if (offset > reservation_.bytes() || length > reservation_.bytes() - offset) return std::nullopt;
  return file_->mapping.bytes().subspan(offset, length);
}

}  // namespace akv::arena
