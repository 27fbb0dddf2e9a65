#include "softcard/store/drive.hpp"

#include <fcntl.h>
#include <linux/fs.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <chrono>
#include <climits>
#include <cstdio>
#include <fstream>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <utility>

#include "base/events.hpp"
#include "softcard/store/aligned_buffer.hpp"
#include "softcard/store/card_layout.hpp"
#include "softcard/store/file_locks.hpp"
#include "softcard/store/trusted_path.hpp"
#include "softcard/store/zero_range.hpp"

namespace akv::softcard {
namespace {

constexpr std::chrono::milliseconds kMaxLockPause{1024};
// An inspection retries only briefly, just long enough for a concurrent inspection to release the drive.
constexpr std::chrono::milliseconds kMaxInspectionPause{64};
// A block device is formatted only if this many leading bytes are zero. Partition tables and file system
// superblocks lie in that range.
constexpr std::uint64_t kBlankBytes = std::uint64_t{1} << 20U;
constexpr std::uint64_t kMaxBlankSamples = 65536;
// A full drive has space again if this much data fits, or a value of the maximum size if that is less.
constexpr std::uint64_t kSpaceTestBytes = std::uint64_t{4} << 20U;
// A running card's self-test changes a test block within this time.
constexpr std::chrono::milliseconds kRemoteCardWait{1500};
constexpr std::uint64_t kZeroStepBytes = std::uint64_t{64} << 20U;
constexpr int kLabelChanged = EMEDIUMTYPE;
constexpr const char* kNotACard = "is not a card file; remove it or use another path";

[[noreturn]] void fail_with(int error, const std::filesystem::path& path, const char* what) {
  throw std::system_error(error, std::generic_category(), std::string(what) + " " + path.string());
}

[[noreturn]] void reject(const std::filesystem::path& path, const std::string& reason) {
  throw std::runtime_error("file " + path.string() + " " + reason);
}

bool all_zero(std::span<const std::byte> bytes) {
  return std::all_of(bytes.begin(), bytes.end(), [](std::byte byte) { return byte == std::byte{0}; });
}

// Returns the label in `block`, or nullopt if there is none. The rest of the block must be zero, because
// fdisk and mkswap leave the first bytes of a drive intact and write their own data after them.
std::optional<Superblock> parse_label(std::span<const std::byte> block) noexcept {
  const auto label = nvme::read_wire<Superblock>(block);
  if (label.magic != kFileMagic || !all_zero(block.subspan(sizeof label))) return std::nullopt;
  return label;
}

// Returns an errno value, or 0. Unlike posix_fallocate(), never falls back to writing to every block, which
// takes hours on a network volume. A volume without fallocate() gives EOPNOTSUPP.
int reserve_blocks(int fd, std::uint64_t bytes) noexcept {
  if (::fallocate(fd, 0, 0, static_cast<off_t>(bytes)) == 0) return 0;
  return errno == ENOSYS || errno == EINVAL ? EOPNOTSUPP : errno;
}

// Polls `is_busy` with exponential backoff. Returns true if it is still true when the pause exceeds
// `max_pause`.
bool stays_busy(const std::function<bool()>& is_busy, std::chrono::milliseconds max_pause) {
  for (std::chrono::milliseconds pause{1}; is_busy(); pause *= 2) {
    if (pause > max_pause) return true;
    std::this_thread::sleep_for(pause);
  }
  return false;
}

// Returns true if `node` has an OFD lock. Searches /proc/locks, because the node may no longer have a path to
// open, for example after its container has exited.
bool has_read_locks(DeviceNode node) {
  if (node == DeviceNode{}) return false;
  std::array<char, 64> name{};
  std::snprintf(name.data(), name.size(), " %02x:%02x:%ju ", major(node.file_system), minor(node.file_system),
                static_cast<std::uintmax_t>(node.inode));
  std::ifstream locks("/proc/locks");
  for (std::string line; std::getline(locks, line);) {
    if (line.find("OFDLCK") != std::string::npos && line.find(name.data()) != std::string::npos) return true;
  }
  return false;
}

// Removes the first `bytes` from `vectors`, and returns the remaining vectors.
std::span<iovec> skip_bytes(std::span<iovec> vectors, std::size_t bytes) noexcept {
  while (!vectors.empty() && vectors.front().iov_len <= bytes) {
    bytes -= vectors.front().iov_len;
    vectors = vectors.subspan(1);
  }
  if (!vectors.empty()) {
    iovec& first = vectors.front();
    first = {static_cast<std::byte*>(first.iov_base) + bytes, first.iov_len - bytes};
  }
  return vectors;
}

}  // namespace

// Runs `io` under the injected fault, and records its duration and result.
template <typename Io>
int Drive::perform(FaultOp op, const std::optional<Fault>& fault, const Io& io) noexcept {
  const auto started = tracker_.begin();
  const bool fails = fault && (fault->kind == FaultKind::error || fault->kind == FaultKind::torn);
  if (fault && !fails) faults_->wait(*fault);
  const int error = fails ? fault->error_number : io();
  const bool is_full = !device_ && is_out_of_space(error);
  tracker_.end(started, op == FaultOp::file_write, is_full ? 0 : error);
  if (is_full) {
    space_error_ = error;
  } else if (error != 0) {
    suspect_ = true;
    label_in_doubt_ = true;
  }
  return error;
}

Drive::Drive(std::filesystem::path path, OpenOptions options)
    : path_(std::move(path)), direct_(options.direct) {
  open(options);
  size_ = current_size();
  open_test_descriptor(options.read_only ? O_RDONLY : O_RDWR);
  if (!read_label() && !options.read_only && !options.force) reject(path_, kNotACard);
  if (options.force) forced_bytes_ = size_;
}

void Drive::open(OpenOptions options) {
  const bool is_inherited = options.descriptor >= 0;
  const bool must_check_path = !is_inherited && !options.read_only;
  const std::string source = is_inherited ? path_of_descriptor(options.descriptor) : path_.string();
  if (must_check_path) require_trusted_path(path_);
  struct stat status{};
  device_ = ::stat(source.c_str(), &status) == 0 && S_ISBLK(status.st_mode);
  int flags = O_RDWR | O_CLOEXEC | (direct_ ? O_DIRECT : 0);
  // O_EXCL on a block device fails if it is mounted or otherwise claimed.
  if (device_) flags |= O_EXCL;
  if (!device_ && options.create) flags |= O_CREAT;
  const auto in_use = [&] {
    fd_.reset(::open(source.c_str(), flags, S_IRUSR | S_IWUSR));
    return fd_ ? !try_lock_for_card(fd_, path_) : errno == EBUSY;
  };
  if (options.read_only) {
    fd_.reset(::open(source.c_str(), O_RDONLY | O_CLOEXEC));
  } else if (stays_busy(in_use, kMaxLockPause)) {
    // The open was retried, because a killed card keeps its lock until its pending I/O has completed.
    reject(path_, "is in use by another card or mounted; each card needs its own file");
  }
  if (!fd_ && errno == EINVAL && direct_)
    reject(path_, "is on a file system without direct I/O; omit --direct or use another path");
  if (!fd_) fail_with(errno, path_, "cannot open file");
  if (must_check_path) require_trusted_path(path_);
}

// Opens test_fd_ with O_DIRECT. The card performs direct I/O in units of kDirectAlign, so a block device with
// larger sectors is rejected. A file on such a device can still be used through the page cache.
void Drive::open_test_descriptor(int access) {
  int sector = 0;
  if (device_ && ::ioctl(fd_.get(), BLKSSZGET, &sector) == 0 && std::cmp_greater(sector, kDirectAlign)) {
    reject(path_, "has a sector size of " + std::to_string(sector) +
                      " bytes, but a card supports at most 4096; select smaller sectors with `nvme format "
                      "--lbaf`, or use a file system on the drive");
  }
  test_fd_.reset(::open(path_of_descriptor(fd_.get()).c_str(), access | O_CLOEXEC | O_DIRECT));
  alignas(kDirectAlign) std::array<std::byte, kDirectAlign> block{};
  if (device_ || ::pread(test_fd_.get(), block.data(), block.size(), 0) >= 0) return;
  // The locks of SMB are mandatory, so the card's own lock refuses I/O through every other descriptor.
  if (errno == EACCES && access == O_RDWR)
    reject(path_, "cannot be read while it is locked; mount an SMB volume with `nobrl`, or use another path");
  if (errno != EINVAL) return;
  if (direct_) reject(path_, "is on a drive with a sector size of more than 4096 bytes; omit --direct");
  test_fd_.reset();
}

bool Drive::is_in_use() const {
  const auto in_use = [&] {
    const UniqueFd reopened(
        ::open(path_of_descriptor(fd_.get()).c_str(), O_RDONLY | O_CLOEXEC | (device_ ? O_EXCL : 0)));
    return reopened ? !try_flock(reopened, LOCK_SH, path_) : errno == EBUSY;
  };
  return stays_busy(in_use, kMaxInspectionPause);
}

void Drive::require_no_remote_card() const {
  if (!label_ || !is_intact(*label_) || !may_be_remote(fd_.get())) return;
  const auto read_test_blocks = [this] {
    alignas(kDirectAlign) std::array<std::byte, kTestBlocks * kDirectAlign> blocks{};
    const auto offset = static_cast<off_t>(label_->test_offset());
    ::posix_fadvise(fd_.get(), offset, blocks.size(), POSIX_FADV_DONTNEED);
    if (::pread(uncached_fd(), blocks.data(), blocks.size(), offset) < 0)
      fail_with(errno, path_, "cannot read file");
    return crc32c(blocks);
  };
  const auto before = read_test_blocks();
  std::this_thread::sleep_for(kRemoteCardWait);
  if (read_test_blocks() != before)
    reject(path_, "is in use by a server on another machine; stop it, or give each server its own directory");
}

std::uint64_t Drive::current_size() const {
  struct stat status{};
  if (::fstat(fd_.get(), &status) != 0) fail_with(errno, path_, "cannot stat file");
  if (!device_ && !S_ISREG(status.st_mode)) reject(path_, "is neither a regular file nor a block device");
  if (!device_) return static_cast<std::uint64_t>(status.st_size);
  std::uint64_t size = 0;
  if (::ioctl(fd_.get(), BLKGETSIZE64, &size) != 0) fail_with(errno, path_, "cannot get the size of");
  // A device without a medium reads like an empty file, and would be mistaken for a blank drive.
  if (size == 0) fail_with(ENOMEDIUM, path_, "cannot read file");
  return size;
}

// Returns false if the first block is neither a label nor blank. The read bypasses the page cache, because a
// cached read would succeed even on a dead drive.
bool Drive::read_label() {
  alignas(kDirectAlign) std::array<std::byte, kSuperblockBytes> block{};
  if (::pread(uncached_fd(), block.data(), block.size(), 0) < 0) fail_with(errno, path_, "cannot read file");
  const auto label = parse_label(block);
  if (!label) return all_zero(block);
  id_ = label->drive_id != 0 ? label->drive_id : label->salt + label->position;
  recorded_node_ = label->node;
  if (label->crc == superblock_crc(*label)) forced_bytes_ = std::min(label->forced_bytes, size_);
  const bool is_only_claimed = label->drives == 0 && label->capacity == 0;
  if (!is_only_claimed) label_ = label;
  return true;
}

int Drive::verify_label() noexcept {
  alignas(kDirectAlign) std::array<std::byte, kSuperblockBytes> block{};
  const int error = perform(FaultOp::file_read, std::nullopt, [&] {
    const auto bytes = ::pread(uncached_fd(), block.data(), block.size(), 0);
    if (bytes <= 0) return bytes == 0 ? EIO : errno;
    const auto label = parse_label(block);
    return label && label->salt == layout_.salt && label->position == position_ ? 0 : kLabelChanged;
  });
  if (error == 0) label_in_doubt_ = false;
  return error;
}

// An all-zero file is safe to format. Either it is new, or its creation was interrupted before the last step,
// which writes the label.
void Drive::require_blank() const {
  if (find_data(kSuperblockBytes, device_ ? std::min(kBlankBytes, size_) : size_)) reject(path_, kNotACard);
}

void Drive::require_writable() {
  alignas(kDirectAlign) std::array<std::byte, kSuperblockBytes> block{};
  const auto bytes = ::pread(uncached_fd(), block.data(), block.size(), 0);
  if (bytes < 0) fail_with(errno, path_, "cannot read file");
  if (std::cmp_less(bytes, block.size())) return;  // a new file
  if (::pwrite(uncached_fd(), block.data(), block.size(), 0) >= 0) return;
  if (!device_ && is_out_of_space(errno)) return;  // A full drive can still serve its values.
  fail_with(errno == EPERM ? EROFS : errno, path_, "cannot write file");  // A read-only device gives EPERM.
}

// Files are read in full. On a block device, a range of more than 4 GiB is only sampled, at multiples of a
// power of two, where partitions and volumes tend to start.
std::optional<std::uint64_t> Drive::find_data(std::uint64_t begin, std::uint64_t end,
                                              const std::function<void(std::uint64_t)>& progress) const {
  begin = std::max(begin, round_up(forced_bytes_, kDirectAlign));
  if (begin >= end) return std::nullopt;
  constexpr std::uint64_t chunk_bytes = std::uint64_t{64} << 10U;
  const auto chunk = allocate_aligned(chunk_bytes);
  const auto stride = std::max(chunk_bytes, device_ ? std::bit_ceil((end - begin) / kMaxBlankSamples) : 0);
  for (std::uint64_t offset = begin; offset < end; offset = round_up(offset + 1, stride)) {
    if (!device_) {
      const auto data = ::lseek(fd_.get(), static_cast<off_t>(offset), SEEK_DATA);
      if (data < 0 && errno == ENXIO) break;  // only holes remain
      if (data < 0) fail_with(errno, path_, "cannot read file");
      offset = static_cast<std::uint64_t>(data) / kDirectAlign * kDirectAlign;
      if (offset >= end) break;
    }
    if (progress) progress(offset);
    // Bypass the page cache. After read-ahead, SEEK_DATA would report the file's preallocated space as data.
    const auto length = ::pread(uncached_fd(), chunk.get(), chunk_bytes, static_cast<off_t>(offset));
    if (length <= 0) fail_with(length == 0 ? EIO : errno, path_, "cannot read file");
    const std::span bytes(chunk.get(), std::min(static_cast<std::uint64_t>(length), end - offset));
    const auto data = std::ranges::find_if(bytes, [](std::byte byte) { return byte != std::byte{0}; });
    if (data != bytes.end()) return offset + static_cast<std::uint64_t>(data - bytes.begin());
  }
  return std::nullopt;
}

int Drive::preallocate(std::uint64_t bytes) noexcept {
  if (device_) return bytes <= size_ ? 0 : ENOSPC;
  const auto size = ::lseek(fd_.get(), 0, SEEK_END);
  if (size < 0) return errno;
  // Check the free space first. An fallocate() that is too large fills the file system before it fails, which
  // would harm the file system's other users. A request for one byte only tests whether fallocate() exists.
  struct statvfs space{};
  const bool space_known = ::fstatvfs(fd_.get(), &space) == 0 && space.f_blocks > 0;
  const bool fits =
      !space_known || bytes <= static_cast<std::uint64_t>(size) + space.f_bavail * space.f_frsize;
  int error = reserve_blocks(fd_.get(), fits ? bytes : 1);
  if (error == EOPNOTSUPP)
    return std::cmp_less_equal(bytes, size) || ::ftruncate(fd_.get(), static_cast<off_t>(bytes)) == 0 ? 0
                                                                                                      : errno;
  if (error == 0 && !fits) error = ENOSPC;
  if (error != 0 && ::ftruncate(fd_.get(), size) != 0) return errno;
  return error;
}

void Drive::require_space(std::uint64_t bytes) {
  const int error = preallocate(bytes);
  if (error == 0) return;
  if (device_) reject(path_, "has " + std::to_string(size_) + " bytes; lower --capacity to fit");
  const auto what = "--capacity needs " + std::to_string(bytes) + " bytes; cannot preallocate file";
  fail_with(error, path_, what.c_str());
}

void Drive::release(std::uint64_t begin, std::uint64_t end) {
  const auto first = static_cast<off_t>(begin);
  const auto length = static_cast<off_t>(end / kDirectAlign * kDirectAlign) - first;
  int result = 0;
  if (!device_ && end == size_) {
    result = ::ftruncate(fd_.get(), first);
  } else if (length > 0) {
    result = ::fallocate(fd_.get(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, first, length);
  }
  if (result != 0)
    log_event(Level::warning, "space_not_released", {{"errno", errno}, {"path", path_.string()}});
}

// A device may have to write the zeros, so each call is kept short enough not to count as hung.
int Drive::zero(std::uint64_t offset, std::uint64_t bytes) noexcept {
  if (label_in_doubt_) {
    if (const int error = verify_label()) return error;
  }
  const std::uint64_t end = offset + bytes;
  while (offset < end) {
    const std::uint64_t next = std::min(end, round_up(offset + 1, kZeroStepBytes));
    const auto fault = faults_ == nullptr ? std::nullopt : faults_->peek(FaultOp::file_write, position_);
    const auto zero_step = [&] { return zero_range(fd_.get(), device_, offset, next, bytes_written_); };
    if (const int error = perform(FaultOp::file_write, fault, zero_step)) return error;
    offset = next;
  }
  return 0;
}

// The label fits in one sector, so a power cut leaves either the old label or the new label. The first sync
// makes the file's size durable before the label is written.
void Drive::write_label(Superblock label) {
  label.drive_id = id_;
  label.node = recorded_node_;
  label.forced_bytes = forced_bytes_;
  label.crc = superblock_crc(label);
  alignas(kDirectAlign) std::array<std::byte, kSuperblockBytes> block{};
  nvme::write_wire(block, label);
  std::array vectors{iovec{block.data(), block.size()}};
  int error = sync();
  if (error == 0) error = transfer_all(FaultOp::file_write, 0, vectors);
  if (error == 0) error = sync();
  if (error != 0) fail_with(error, path_, "cannot write file");
}

void Drive::join(const Superblock& layout, std::size_t position, FaultInjector* faults) {
  // Check direct I/O again for a file that was empty when opened, because an empty file accepts direct reads
  // of any size.
  if (size_ == 0) open_test_descriptor(O_RDWR);
  layout_ = layout;
  clock_ = layout.clock;
  position_ = position;
  faults_ = faults;
  speed_test_buffer_ = allocate_aligned(layout.stripe_bytes);
  std::fill_n(speed_test_buffer_.get(), layout.stripe_bytes, std::byte{0});
  sparse_ = !device_ && reserve_blocks(fd_.get(), 1) == EOPNOTSUPP;
  if (sparse_) static_cast<void>(test_space());
}

int Drive::transfer(FaultOp op, std::uint64_t offset, std::vector<iovec> vectors) noexcept {
  if (op == FaultOp::file_write && label_in_doubt_) {
    if (const int error = verify_label()) return error;
  }
  const auto fault = faults_ == nullptr ? std::nullopt : faults_->take(op, position_);
  if (fault && fault->kind == FaultKind::torn) tear(offset, vectors);
  return perform(op, fault, [&] { return transfer_all(op, offset, vectors); });
}

// Simulates a torn write by writing only the first half of the bytes in `vectors`.
void Drive::tear(std::uint64_t offset, std::vector<iovec>& vectors) noexcept {
  std::size_t bytes = 0;
  for (const iovec& vector : vectors)
    bytes += vector.iov_len;
  std::size_t left = direct_ ? bytes / 2 / kDirectAlign * kDirectAlign : bytes / 2;
  for (iovec& vector : vectors) {
    vector.iov_len = std::min(vector.iov_len, left);
    left -= vector.iov_len;
  }
  static_cast<void>(transfer_all(FaultOp::file_write, offset, vectors));
}

int Drive::transfer_all(FaultOp op, std::uint64_t offset, std::span<iovec> vectors) noexcept {
  const auto call = op == FaultOp::file_write ? ::pwritev : ::preadv;
  for (vectors = skip_bytes(vectors, 0); !vectors.empty();) {
    const auto entries = static_cast<int>(std::min<std::size_t>(vectors.size(), IOV_MAX));
    const auto result = call(fd_.get(), vectors.data(), entries, static_cast<off_t>(offset));
    if (result < 0 && errno == EINTR) continue;
    if (result <= 0) return result == 0 ? EIO : errno;
    const auto bytes = static_cast<std::size_t>(result);
    count(op, bytes);
    offset += bytes;
    vectors = skip_bytes(vectors, bytes);
  }
  return 0;
}

void Drive::count(FaultOp op, std::uint64_t bytes) noexcept {
  (op == FaultOp::file_write ? bytes_written_ : bytes_read_) += bytes;
}

std::optional<TimePoint> Drive::start(DriveQueue& queue, FaultOp op, std::uint64_t offset,
                                      std::span<const iovec> vectors, void* tag) noexcept {
  if (op == FaultOp::file_write && label_in_doubt_) return std::nullopt;
  if (!queue.submit({op == FaultOp::file_write, position_, offset, vectors, tag})) return std::nullopt;
  return tracker_.begin();
}

void Drive::finish(FaultOp op, TimePoint started, int result) noexcept {
  tracker_.end(started, op == FaultOp::file_write, 0);
  if (result <= 0) label_in_doubt_ = true;
  count(op, static_cast<std::uint64_t>(std::max(result, 0)));
}

int Drive::sync() noexcept {
  return perform(FaultOp::file_write, std::nullopt,
                 [this] { return ::fdatasync(fd_.get()) == 0 ? 0 : errno; });
}

// Reopens the drive through its descriptor, because the path may now refer to a different drive.
UniqueFd Drive::open_read_only() const {
  UniqueFd fd(::open(path_of_descriptor(fd_.get()).c_str(), O_RDONLY | O_DIRECT | O_CLOEXEC));
  if (!fd) fail_with(errno, path_, "cannot open file");
  return fd;
}

bool Drive::is_locked(std::uint64_t offset, std::uint64_t bytes) const noexcept {
  return has_range_lock(fd_, offset, bytes);
}

void Drive::record_node() {
  if (!device_) return;
  struct stat status{};
  if (::fstat(fd_.get(), &status) != 0) fail_with(errno, path_, "cannot stat file");
  const DeviceNode node{status.st_dev, status.st_ino};
  if (node == recorded_node_) return;
  if (has_read_locks(recorded_node_)) {
    reject(path_,
           "is still being read by a gateway, through another device node; let that gateway continue "
           "or stop it, and start the card again");
  }
  recorded_node_ = node;
  Superblock label = layout_;
  label.position = static_cast<std::uint16_t>(position_);
  write_label(label);
}

void Drive::raise_watermark(std::uint64_t watermark) {
  if (watermark <= std::max(watermark_, layout_.watermark)) return;
  const std::lock_guard lock(self_test_mutex_);
  if (rewrite_label(watermark, clock_) == 0) watermark_ = watermark;
}

int Drive::record_clock(const ClockMark& mark) {
  const std::lock_guard lock(self_test_mutex_);
  clock_ = mark;
  return rewrite_label(std::max(watermark_, layout_.watermark), mark);
}

// Requires self_test_mutex_.
int Drive::rewrite_label(std::uint64_t watermark, const ClockMark& clock) {
  if (const int error = verify_label()) return error;
  Superblock label = layout_;
  label.position = static_cast<std::uint16_t>(position_);
  label.watermark = watermark;
  label.clock = clock;
  try {
    write_label(label);
  } catch (const std::system_error& error) {
    return error.code().value();
  }
  return 0;
}

void Drive::end_lent_read(std::uint64_t bytes) noexcept {
  tracker_.end_lent(bytes != 0);
  count(FaultOp::file_read, bytes);
}

// `offset` is relative to the test area.
int Drive::transfer_test_data(FaultOp op, std::uint64_t offset, std::span<std::byte> data) noexcept {
  const int fd = uncached_fd();
  const auto start = static_cast<off_t>(layout_.test_offset() + offset);
  return perform(op, faults_ == nullptr ? std::nullopt : faults_->peek(op, position_), [&] {
    const auto bytes = op == FaultOp::file_write ? ::pwrite(fd, data.data(), data.size(), start)
                                                 : ::pread(fd, data.data(), data.size(), start);
    if (bytes < 0) return errno;
    bytes_tested_ += static_cast<std::uint64_t>(bytes);
    return std::cmp_equal(bytes, data.size()) ? 0 : EIO;
  });
}

// Appends zeros to the file and removes them again. Overwriting a test block would need no new space, and the
// free space that a volume reports ignores most quotas.
int Drive::test_space() noexcept {
  alignas(kDirectAlign) static std::array<std::byte, 64 * kDirectAlign> zeros{};
  const auto size = ::lseek(fd_.get(), 0, SEEK_END);
  if (size < 0) return errno;
  const auto begin = round_up(static_cast<std::uint64_t>(size), kDirectAlign);
  const auto end = begin + std::min<std::uint64_t>(layout_.max_value_bytes, kSpaceTestBytes);
  const auto fault = faults_ == nullptr ? std::nullopt : faults_->peek(FaultOp::file_write, position_);
  int error = perform(FaultOp::file_write, fault, [&] {
    for (auto offset = begin; offset < end; offset += zeros.size()) {
      const auto bytes = ::pwrite(uncached_fd(), zeros.data(), zeros.size(), static_cast<off_t>(offset));
      if (std::cmp_not_equal(bytes, zeros.size())) return bytes < 0 ? errno : ENOSPC;
    }
    return 0;
  });
  if (error == 0) error = sync();
  if (::ftruncate(fd_.get(), size) != 0 && error == 0) error = errno;
  if (error == 0) space_error_ = 0;
  return error;
}

std::optional<std::string> Drive::describe_full() const {
  const int error = space_error_;
  if (error == 0) return std::nullopt;
  return (error == EDQUOT ? "the quota is full: " : "the volume is full: ") +
         std::generic_category().message(error);
}

// Returns nullopt if the I/O succeeded, or only found the volume full.
std::optional<std::string> Drive::describe_failure(bool writing, int error) const {
  if (error == 0 || (!device_ && is_out_of_space(error))) return std::nullopt;
  return describe_io_error(writing, error);
}

std::optional<std::string> Drive::self_test(std::uint64_t round) {
  alignas(kDirectAlign) std::array<std::uint64_t, kDirectAlign / sizeof(std::uint64_t)> written{};
  alignas(kDirectAlign) auto found = written;
  written.fill(layout_.salt + round);
  const auto offset = round % kTestBlocks * kDirectAlign;
  const std::lock_guard lock(self_test_mutex_);
  if (const int error = verify_label()) {
    if (error == kLabelChanged)
      return "the label is missing or changed, so the drive may hold other data and is no longer written";
    return describe_failure(false, error);
  }
  if (is_full()) return describe_failure(true, test_space());
  // A network volume may accept writes while it is full, and report the error only at the next sync.
  if (sparse_ && bytes_synced_ != bytes_written_) {
    bytes_synced_ = bytes_written_;
    if (const int error = sync()) return describe_failure(true, error);
  }
  if (const int error =
          transfer_test_data(FaultOp::file_write, offset, std::as_writable_bytes(std::span(written))))
    return describe_failure(true, error);
  if (const int error =
          transfer_test_data(FaultOp::file_read, offset, std::as_writable_bytes(std::span(found))))
    return describe_failure(false, error);
  if (found != written) return "reads return other data than was written";
  return std::nullopt;
}

bool Drive::is_readable() noexcept {
  if (verify_label() != 0) return false;
  alignas(kDirectAlign) std::array<std::byte, kDirectAlign> block{};
  for (std::uint32_t round = 0; round < kTestBlocks; ++round) {
    if (transfer_test_data(FaultOp::file_read, round * kDirectAlign, block) == 0) return true;
  }
  return false;
}

bool Drive::is_down() {
  if (!suspect_.exchange(false)) return false;
  for (std::uint32_t round = 0; round < kTestBlocks; ++round) {
    if (!self_test(round)) return false;
  }
  suspect_ = true;
  return true;
}

void Drive::run_speed_test(FaultOp op, TimePoint end) noexcept {
  const std::span data(speed_test_buffer_.get(), layout_.stripe_bytes);
  while (Clock::now() < end && !label_in_doubt_) {
    if (transfer_test_data(op, kTestBlocks * kDirectAlign, data) != 0) return;
  }
}

}  // namespace akv::softcard
