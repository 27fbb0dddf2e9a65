#include "softcard/store/card_file.hpp"

#include <fcntl.h>
#include <linux/fs.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <memory>
#include <new>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <utility>

#include "base/events.hpp"
#include "nvme/identify.hpp"

namespace akv::softcard {
namespace {

constexpr std::chrono::milliseconds kMaxLockPause{1024};
// Must be zero before a block device is formatted. Partition tables and superblocks are there.
constexpr std::uint64_t kBlankBytes = std::uint64_t{1} << 20U;
constexpr std::uint64_t kMaxBlankSamples = 16384;

[[noreturn]] void fail_errno(const std::filesystem::path& path, const char* what) {
  throw std::system_error(errno, std::generic_category(), std::string(what) + " " + path.string());
}

[[noreturn]] void reject(const std::filesystem::path& path, const std::string& reason) {
  throw std::runtime_error("file " + path.string() + " " + reason);
}

std::uint64_t random_salt() {
  std::uint64_t salt = 0;
  if (::getrandom(&salt, sizeof salt, 0) != static_cast<ssize_t>(sizeof salt)) {
    throw std::system_error(errno, std::generic_category(), "getrandom");
  }
  return salt;
}

bool all_zero(std::span<const std::byte> bytes) {
  return std::all_of(bytes.begin(), bytes.end(), [](std::byte byte) { return byte == std::byte{0}; });
}

struct AlignedDeleter {
  std::byte* memory;
  void operator()(std::byte*) const noexcept { ::operator delete(memory); }
};

}  // namespace

SharedBytes allocate_aligned(std::size_t bytes) {
  // Align manually. aligned_alloc() trims the chunk, so freed buffers would be too small to reuse and the
  // heap would grow.
  auto* const memory = static_cast<std::byte*>(::operator new(aligned_allocation_bytes(bytes)));
  void* aligned = memory;
  auto space = aligned_allocation_bytes(bytes);
  std::align(kDirectAlign, round_up(bytes, kDirectAlign), aligned, space);
  return {static_cast<std::byte*>(aligned), AlignedDeleter{memory}};
}

bool has_record_layout(const Value& value) noexcept {
  return std::get_deleter<AlignedDeleter>(value.bytes) != nullptr &&
         reinterpret_cast<std::uintptr_t>(value.bytes.get()) % kDirectAlign == sizeof(RecordHeader);
}

CardFile::CardFile(const CardFileSpec& spec) : direct_(spec.direct), faults_(spec.faults) {
  open(spec);
  load(spec, size_of(spec));
}

void CardFile::open(const CardFileSpec& spec) {
  struct stat status{};
  // O_EXCL on a block device fails if it is mounted or otherwise claimed.
  device_ = ::stat(spec.path.c_str(), &status) == 0 && S_ISBLK(status.st_mode);
  const int flags = O_RDWR | O_CLOEXEC | (device_ ? O_EXCL : O_CREAT) | (direct_ ? O_DIRECT : 0);
  const auto in_use = [&] {
    fd_.reset(::open(spec.path.c_str(), flags, S_IRUSR | S_IWUSR));
    return fd_ ? ::flock(fd_.get(), LOCK_EX | LOCK_NB) != 0 : errno == EBUSY;
  };
  // The I/O of a killed card outlives its process and holds the file until it ends.
  for (std::chrono::milliseconds pause{1}; in_use(); pause *= 2) {
    if (pause > kMaxLockPause)
      reject(spec.path, "is in use by another card or mounted; each card needs its own file");
    std::this_thread::sleep_for(pause);
  }
  if (!fd_ && errno == EINVAL && direct_)
    reject(spec.path, "is on a file system without direct I/O; omit --direct or use another path");
  if (!fd_) fail_errno(spec.path, "cannot open file");
  test_fd_.reset(::open(spec.path.c_str(), O_RDWR | O_CLOEXEC | O_DIRECT));
}

std::uint64_t CardFile::size_of(const CardFileSpec& spec) {
  struct stat status{};
  if (::fstat(fd_.get(), &status) != 0) fail_errno(spec.path, "cannot stat file");
  if (!device_ && !S_ISREG(status.st_mode)) reject(spec.path, "is neither a regular file nor a block device");
  if (!device_) return static_cast<std::uint64_t>(status.st_size);
  std::uint64_t size = 0;
  if (::ioctl(fd_.get(), BLKGETSIZE64, &size) != 0) fail_errno(spec.path, "cannot get the size of");
  return size;
}

void CardFile::load(const CardFileSpec& spec, std::uint64_t size) {
  alignas(kDirectAlign) std::array<std::byte, kSuperblockBytes> block{};
  if (::pread(fd_.get(), block.data(), block.size(), 0) < 0) fail_errno(spec.path, "cannot read file");
  // An all-zero file is new or was interrupted during creation, which writes the superblock last.
  if (all_zero(block) && is_blank(0, device_ ? std::min(kBlankBytes, size) : size)) return format(spec, size);
  const auto found = nvme::read_wire<Superblock>(block);
  // fdisk and mkswap keep the first bytes of a drive, and write behind them.
  if (found.magic != kFileMagic || !all_zero(std::span(block).subspan(kLabelBytes)))
    reject(spec.path, "is not a card file; remove it or use another path");
  if (nvme::trimmed(found.serial) != spec.serial) {
    reject(spec.path, "belongs to the card with serial " + std::string(nvme::trimmed(found.serial)) +
                          ", not " + spec.serial + "; use that --serial or another --file");
  }
  adopt(found, spec, size);
}

// Makes the card's own file serve `spec`. A cache that is too small or empty is better than none.
void CardFile::adopt(const Superblock& found, CardFileSpec spec, std::uint64_t size) {
  // A damaged superblock does not tell where the card ends.
  const auto owned = std::min(size, found.crc == superblock_crc(found) ? found.capacity : spec.capacity);
  spec.capacity = available_capacity(found, spec, owned, size);
  if (const auto reason = reason_to_format(found, size, spec)) {
    log_event(Level::warning, "store_reformatted", {{"path", spec.path.string()}, {"reason", *reason}});
    format(spec, size_of(spec));
    if (spec.capacity < owned) release_tail(owned, size);
    return;
  }
  superblock_ = extend_layout(found, spec);
  if (const auto usual = plan_layout(spec).max_value_bytes; superblock_.max_value_bytes < usual) {
    log_event(Level::info, "max_value_kept",
              {{"max_value_bytes", superblock_.max_value_bytes},
               {"wanted", usual},
               {"reason", "the file's segments are too small for larger values"}});
  }
  if (superblock_.capacity == found.capacity && superblock_.max_value_bytes == found.max_value_bytes) return;
  write_superblock(spec);
  log_event(Level::info, "store_resized", {{"from", found.capacity}, {"to", superblock_.capacity}});
}

// Claims the space that `spec` needs beyond the card's first `owned` bytes. Returns `owned` if that fails.
std::uint64_t CardFile::available_capacity(const Superblock& found, const CardFileSpec& spec,
                                           std::uint64_t owned, std::uint64_t size) {
  const auto keep_size = [&](const std::string& reason, const std::string& fix) {
    log_event(Level::error, "capacity_unavailable",
              {{"wanted", spec.capacity},
               {"capacity", owned},
               {"reason", reason},
               {"fix", fix + " and restart the card, or lower --capacity"}});
    return owned;
  };
  const auto first_unowned = round_up(owned, kDirectAlign);
  if (!is_blank(first_unowned, std::min(size, spec.capacity))) {
    return keep_size("other data lies behind the card",
                     "if nobody needs it, zero the drive from byte " + std::to_string(first_unowned) + " on");
  }
  const auto wanted = reason_to_format(found, size, spec) ? plan_layout(spec) : extend_layout(found, spec);
  const int error = wanted.file_bytes() > owned ? preallocate(wanted.file_bytes(), size) : 0;
  if (error != 0) return keep_size(std::generic_category().message(error), "enlarge the drive or volume");
  return spec.capacity;
}

// Frees and zeroes what a shrunken card no longer uses of its `owned` bytes, so that it can grow again.
void CardFile::release_tail(std::uint64_t owned, std::uint64_t size) {
  const auto begin = static_cast<off_t>(superblock_.file_bytes());
  const auto length = static_cast<off_t>(owned / kDirectAlign * kDirectAlign) - begin;
  int result = 0;
  if (!device_ && owned == size) {
    result = ::ftruncate(fd_.get(), begin);
  } else if (length > 0) {
    result = ::fallocate(fd_.get(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, begin, length);
  }
  if (result != 0) log_event(Level::warning, "space_not_released", {{"errno", errno}});
}

// The new salt invalidates whatever an earlier format left behind.
void CardFile::format(const CardFileSpec& spec, std::uint64_t size) {
  superblock_ = plan_layout(spec);
  superblock_.salt = random_salt();
  superblock_.crc = superblock_crc(superblock_);
  if (const int error = preallocate(superblock_.file_bytes(), size); error != 0) {
    if (device_) reject(spec.path, "has " + std::to_string(size) + " bytes; lower --capacity to fit");
    errno = error;
    fail_errno(spec.path, "cannot preallocate file");
  }
  write_superblock(spec);
}

// Makes the first `bytes` of a file of `size` usable, so that a running card does not hit ENOSPC. Returns an
// errno value, or 0.
int CardFile::preallocate(std::uint64_t bytes, std::uint64_t size) noexcept {
  if (device_) return bytes <= size ? 0 : ENOSPC;
  // A failing fallocate() fills the file system first, which would hurt its other users.
  struct statvfs space{};
  const bool space_known = ::fstatvfs(fd_.get(), &space) == 0 && space.f_blocks > 0;
  if (space_known && bytes > size + space.f_bavail * space.f_frsize) return ENOSPC;
  const int error = ::posix_fallocate(fd_.get(), 0, static_cast<off_t>(bytes));
  if (error != 0 && ::ftruncate(fd_.get(), static_cast<off_t>(size)) != 0) return errno;
  return error;
}

// It lies in one sector, so a power cut leaves the old or the new one. The first sync covers the file's size.
void CardFile::write_superblock(const CardFileSpec& spec) {
  if (!sync() || !write_raw(0, {nvme::wire_bytes(superblock_)}) || !sync())
    fail_errno(spec.path, "cannot write file");
}

// Returns true if the range from an aligned `begin` holds only zeros. Files are read in full. More than 1 GiB
// of a block device is sampled at round offsets, where partitions and volumes tend to start.
bool CardFile::is_blank(std::uint64_t begin, std::uint64_t end) const {
  if (begin >= end) return true;
  constexpr std::uint64_t chunk_bytes = std::uint64_t{64} << 10U;
  const auto chunk = allocate_aligned(chunk_bytes);
  const auto stride = std::max(chunk_bytes, device_ ? std::bit_ceil((end - begin) / kMaxBlankSamples) : 0);
  for (std::uint64_t offset = begin; offset < end; offset = round_up(offset + 1, stride)) {
    if (!device_) {
      const auto data = ::lseek(fd_.get(), static_cast<off_t>(offset), SEEK_DATA);
      if (data < 0) return errno == ENXIO;  // only holes remain
      offset = static_cast<std::uint64_t>(data) / kDirectAlign * kDirectAlign;
      if (offset >= end) break;
    }
    const auto bytes_read = ::pread(fd_.get(), chunk.get(), chunk_bytes, static_cast<off_t>(offset));
    if (bytes_read <= 0) return false;
    if (!all_zero({chunk.get(), std::min(static_cast<std::uint64_t>(bytes_read), end - offset)}))
      return false;
  }
  return true;
}

std::optional<Fault> CardFile::take_fault(FaultOp op) const noexcept {
  return faults_ == nullptr ? std::nullopt : faults_->take(op);
}

// Runs `io` under the injected fault, and records its duration and result.
template <typename Io>
bool CardFile::perform(FaultOp op, const std::optional<Fault>& fault, const Io& io) const noexcept {
  const auto started = tracker_.begin();
  const bool fails = fault && (fault->kind == FaultKind::error || fault->kind == FaultKind::torn);
  if (fault && !fails) faults_->wait(*fault);
  const bool done = !fails && io();
  const int error = fails ? fault->error_number : errno;
  tracker_.end(started, op == FaultOp::file_write, done ? 0 : error);
  errno = error;
  return done;
}

bool CardFile::transfer_test_block(FaultOp op, std::uint64_t round, void* block) const noexcept {
  const int fd = test_fd_ ? test_fd_.get() : fd_.get();
  const auto offset =
      static_cast<off_t>(superblock_.file_offset(superblock_.segments, round % kTestBlocks * kDirectAlign));
  return perform(op, faults_ == nullptr ? std::nullopt : faults_->peek(op), [&] {
    errno = EIO;  // for a short transfer
    const auto bytes = op == FaultOp::file_write ? ::pwrite(fd, block, kDirectAlign, offset)
                                                 : ::pread(fd, block, kDirectAlign, offset);
    return bytes == static_cast<ssize_t>(kDirectAlign);
  });
}

std::optional<std::string> CardFile::self_test(std::uint64_t round) const {
  alignas(kDirectAlign) std::array<std::uint64_t, kDirectAlign / sizeof(std::uint64_t)> written{};
  alignas(kDirectAlign) auto found = written;
  written.fill(superblock_.salt + round);
  if (!transfer_test_block(FaultOp::file_write, round, written.data())) return describe_io_error(true, errno);
  if (!transfer_test_block(FaultOp::file_read, round, found.data())) return describe_io_error(false, errno);
  if (found != written) return "reads return other data than was written";
  return std::nullopt;
}

bool CardFile::is_readable() const noexcept {
  alignas(kDirectAlign) std::array<std::byte, kDirectAlign> block{};
  for (std::uint32_t round = 0; round < kTestBlocks; ++round) {
    if (transfer_test_block(FaultOp::file_read, round, block.data())) return true;
  }
  return false;
}

bool CardFile::read(std::uint64_t offset, std::span<std::byte> to) const noexcept {
  return perform(FaultOp::file_read, take_fault(FaultOp::file_read), [&] {
    bytes_read_ += to.size();
    return read_raw(offset, to);
  });
}

bool CardFile::read_raw(std::uint64_t offset, std::span<std::byte> to) const noexcept {
  const auto direct = direct_ && (offset % kDirectAlign != 0 || to.size() % kDirectAlign != 0 ||
                                  reinterpret_cast<std::uintptr_t>(to.data()) % kDirectAlign != 0);
  if (direct) {
    const auto begin = offset / kDirectAlign * kDirectAlign;
    const auto end = round_up(offset + to.size(), kDirectAlign);
    try {
      const auto blocks = allocate_aligned(end - begin);
      if (!read_raw(begin, {blocks.get(), end - begin})) return false;
      std::memcpy(to.data(), blocks.get() + (offset - begin), to.size());
      return true;
    } catch (const std::bad_alloc&) {
      errno = ENOMEM;
      return false;
    }
  }
  while (!to.empty()) {
    const auto bytes_read = ::pread(fd_.get(), to.data(), to.size(), static_cast<off_t>(offset));
    if (bytes_read < 0 && errno == EINTR) continue;
    if (bytes_read == 0) errno = EIO;
    if (bytes_read <= 0) return false;
    to = to.subspan(static_cast<std::size_t>(bytes_read));
    offset += static_cast<std::uint64_t>(bytes_read);
  }
  return true;
}

SharedBytes CardFile::read_shared(std::uint64_t offset, std::size_t bytes) const {
  auto blocks = allocate_aligned(bytes);
  if (read(offset, {blocks.get(), direct_ ? round_up(bytes, kDirectAlign) : bytes})) return blocks;
  if (errno == ENOMEM) throw std::bad_alloc();
  return nullptr;
}

bool CardFile::can_queue(FaultOp op) const noexcept {
  return ring_ && (direct_ || op == FaultOp::file_read) && (faults_ == nullptr || !faults_->targets(op));
}

bool CardFile::start_read(IoRing& ring, std::uint64_t offset, std::size_t bytes, QueuedRead& read,
                          void* tag) const {
  read.blocks = allocate_aligned(bytes);
  read.vector = {read.blocks.get(), direct_ ? round_up(bytes, kDirectAlign) : bytes};
  if (!ring.submit(/*writing=*/false, fd_.get(), offset, {&read.vector, 1}, tag)) return false;
  read.started = tracker_.begin();
  return true;
}

bool CardFile::finish_read(const QueuedRead& read, int result) const noexcept {
  tracker_.end(read.started, /*writing=*/false, 0);
  bytes_read_ += read.vector.iov_len;
  return std::cmp_equal(result, read.vector.iov_len);
}

bool CardFile::write(std::uint64_t offset, const RecordBuffers& record) noexcept {
  const auto fault = take_fault(FaultOp::file_write);
  if (fault && fault->kind == FaultKind::torn)
    static_cast<void>(write_raw(offset, {record.head, record.body.first(record.body.size() / 2)}));
  return perform(FaultOp::file_write, fault, [&] { return write_raw(offset, record); });
}

bool CardFile::write_raw(std::uint64_t offset, const RecordBuffers& record) noexcept {
  if (!direct_) {
    std::array vectors{iovec{const_cast<std::byte*>(record.head.data()), record.head.size()},
                       iovec{const_cast<std::byte*>(record.body.data()), record.body.size()}};
    return write_vectors(offset, vectors);
  }
  try {
    auto write = gather(offset, {&record, 1});
    return write_vectors(offset, write.vectors);
  } catch (const std::bad_alloc&) {
    errno = ENOMEM;
    return false;
  }
}

void CardFile::start_write(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept {
  const auto fault = take_fault(FaultOp::file_write);
  Write& write = writes_.emplace_back(Write{});
  try {
    if (fault && fault->kind == FaultKind::torn) {
      auto half = gather(offset, records.first(records.size() / 2));
      static_cast<void>(write_vectors(offset, half.vectors));
    }
    write = gather(offset, records);
  } catch (const std::bad_alloc&) {
    write.error = ENOMEM;
    return;
  }
  if (!fault && can_queue(FaultOp::file_write) &&
      ring_->submit(/*writing=*/true, fd_.get(), offset, write.vectors, &write)) {
    write.started = tracker_.begin();
  } else {
    write_blocking(write, fault);
  }
}

void CardFile::write_blocking(Write& write, const std::optional<Fault>& fault) noexcept {
  const auto io = [&] { return write_vectors(write.offset, write.vectors); };
  write.error = perform(FaultOp::file_write, fault, io) ? 0 : errno;
}

void CardFile::on_written(IoRing::Completion completion) noexcept {
  Write& write = *static_cast<Write*>(completion.tag);
  tracker_.end(write.started, /*writing=*/true, 0);
  write.error = 0;
  bytes_written_ += static_cast<std::uint64_t>(std::max(completion.result, 0));
  if (std::cmp_not_equal(completion.result, write.bytes)) write_blocking(write, std::nullopt);
}

bool CardFile::write_ended() noexcept {
  while (const auto completion = ring_ ? ring_->poll() : std::nullopt)
    on_written(*completion);
  return writes_.front().error.has_value();
}

bool CardFile::finish_write() noexcept {
  while (!writes_.front().error)
    on_written(ring_->wait());
  const int error = *writes_.front().error;
  writes_.pop_front();
  errno = error;
  return error == 0;
}

// O_DIRECT needs each record in aligned memory: in its value's own buffer, or else in a copy.
CardFile::Write CardFile::gather(std::uint64_t offset, std::span<const RecordBuffers> records) const {
  static constexpr std::array<std::byte, kDirectAlign> zeros{};
  const auto padded = [this](const RecordBuffers& record) {
    return round_up(record.head.size() + record.body.size(), superblock_.align);
  };
  Write write{.offset = offset};
  const auto add = [&](std::span<const std::byte> bytes) {
    write.vectors.push_back({const_cast<std::byte*>(bytes.data()), bytes.size()});
    write.bytes += bytes.size();
  };
  std::size_t copied = 0;
  for (const RecordBuffers& record : records)
    copied += direct_ && !record.in_place ? padded(record) : 0;
  if (copied > 0) write.bounce = allocate_aligned(copied);
  std::byte* unused = write.bounce.get();
  for (const RecordBuffers& record : records) {
    const auto& [head, body, in_place] = record;
    const auto padding = padded(record) - head.size() - body.size();
    if (!direct_) {
      for (const auto part : {head, body, std::span(zeros).first(padding)})
        add(part);
      continue;
    }
    std::byte* const start = in_place ? const_cast<std::byte*>(body.data()) - head.size()
                                      : std::exchange(unused, unused + padded(record));
    std::ranges::copy(head, start);
    if (!in_place) std::ranges::copy(body, start + head.size());
    std::fill_n(start + head.size() + body.size(), padding, std::byte{0});
    add({start, padded(record)});
  }
  return write;
}

bool CardFile::write_vectors(std::uint64_t offset, std::span<iovec> vectors) noexcept {
  while (!vectors.empty()) {
    if (vectors.front().iov_len == 0) {
      vectors = vectors.subspan(1);
      continue;
    }
    const auto written =
        ::pwritev(fd_.get(), vectors.data(), static_cast<int>(vectors.size()), static_cast<off_t>(offset));
    if (written < 0 && errno == EINTR) continue;
    if (written == 0) errno = EIO;
    if (written <= 0) return false;
    offset += static_cast<std::uint64_t>(written);
    bytes_written_ += static_cast<std::uint64_t>(written);
    auto remaining = static_cast<std::size_t>(written);
    while (remaining > 0) {
      iovec& first = vectors.front();
      const auto taken = std::min(remaining, first.iov_len);
      first.iov_base = static_cast<std::byte*>(first.iov_base) + taken;
      first.iov_len -= taken;
      remaining -= taken;
      if (first.iov_len == 0) vectors = vectors.subspan(1);
    }
  }
  return true;
}

bool CardFile::patch(std::uint64_t offset, std::span<const std::byte> bytes) noexcept {
  if (!direct_) return write(offset, {bytes});
  const auto begin = offset / kDirectAlign * kDirectAlign;
  alignas(kDirectAlign) std::array<std::byte, kDirectAlign> block;
  if (!read(begin, block)) return false;
  std::memcpy(block.data() + (offset - begin), bytes.data(), bytes.size());
  return write(begin, {block});
}

bool CardFile::sync() const noexcept {
  return perform(FaultOp::file_write, std::nullopt, [this] { return ::fdatasync(fd_.get()) == 0; });
}

}  // namespace akv::softcard
