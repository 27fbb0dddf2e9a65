#include "softcard/store/card_file.hpp"

#include <fcntl.h>
#include <linux/fs.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <memory>
#include <new>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <utility>

#include "nvme/identify.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMinSegments = 8;  // limits the fraction of data that one eviction drops
constexpr std::uint64_t kTargetSegments = 256;
constexpr std::uint64_t kMaxSegmentBytes = std::uint64_t{64} << 20U;
constexpr std::uint64_t kMinValueBytes = 4096;
constexpr std::chrono::milliseconds kMaxLockPause{1024};
constexpr std::size_t kBlankBytes = std::size_t{1} << 20U;  // must be zero before a block device is formatted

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

std::uint32_t superblock_crc(const Superblock& block) {
  return crc32c(nvme::wire_bytes(block).first(offsetof(Superblock, crc)));
}

// Recomputes the layout from the capacity, so that a corrupt superblock cannot cause huge allocations.
bool layout_matches_capacity(const Superblock& block) {
  if (block.max_value_bytes < kMinValueBytes) return false;
  CardFileSpec wanted;
  wanted.capacity = block.capacity;
  wanted.max_value_bytes = block.max_value_bytes;
  wanted.direct = block.align == kDirectAlign;
  const auto plan = plan_layout(wanted);
  return plan.max_value_bytes == block.max_value_bytes && plan.segment_bytes == block.segment_bytes &&
         plan.segments == block.segments;
}

bool all_zero(std::span<const std::byte> bytes) {
  return std::all_of(bytes.begin(), bytes.end(), [](std::byte byte) { return byte == std::byte{0}; });
}

struct AlignedDeleter {
  std::byte* memory;
  void operator()(std::byte*) const noexcept { ::operator delete(memory); }
};

}  // namespace

Superblock plan_layout(const CardFileSpec& spec) {
  // A segment must fit two maximum-size values: one relocated and one new.
  const auto value_limit =
      std::min<std::uint64_t>(spec.max_value_bytes, spec.capacity / (2 * kMinSegments + 2));
  Superblock plan;
  plan.capacity = spec.capacity;
  plan.max_value_bytes = static_cast<std::uint32_t>(value_limit / kRecordAlign * kRecordAlign);
  if (plan.max_value_bytes < kMinValueBytes) {
    throw std::runtime_error("capacity " + std::to_string(spec.capacity) +
                             " is too small for a file-backed card; use at least " +
                             std::to_string(kMinValueBytes * (2 * kMinSegments + 2)) + " bytes");
  }
  plan.align = static_cast<std::uint32_t>(spec.direct ? kDirectAlign : kRecordAlign);
  const auto need =
      plan.align + 2 * record_bytes(plan.max_value_bytes, plan.align) + footer_bytes(2, plan.align);
  const auto wanted = std::min(spec.capacity / kTargetSegments, kMaxSegmentBytes);
  plan.segment_bytes = round_up(std::max<std::uint64_t>(need, wanted), kDirectAlign);
  plan.segments = static_cast<std::uint32_t>((spec.capacity - kSuperblockBytes - kTestBlocks * kDirectAlign) /
                                             plan.segment_bytes);
  nvme::set_padded(plan.serial, spec.serial);
  return plan;
}

std::uint64_t default_max_keys(std::uint64_t capacity) noexcept {
  constexpr std::uint64_t minimum = 65'536;
  constexpr std::uint64_t bytes_per_key = 16'384;
  constexpr std::uint64_t maximum = std::uint64_t{1} << 31U;  // EvictionPolicy has 32-bit handles
  return std::clamp(capacity / bytes_per_key, minimum, maximum);
}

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
  if (size > 0) {
    std::array<std::byte, sizeof(Superblock)> raw{};
    if (!read_raw(0, raw)) reject(spec.path, "is too short to be a card file; remove it or use another path");
    superblock_ = nvme::read_wire<Superblock>(raw);
  }
  // An all-zero file is new or was interrupted during creation, which writes the superblock last.
  if (size == 0 || (all_zero(nvme::wire_bytes(superblock_)) && is_blank(size))) {
    create(spec, size);
  } else {
    validate(spec, size);
  }
}

void CardFile::create(const CardFileSpec& spec, std::uint64_t size) {
  superblock_ = plan_layout(spec);
  superblock_.salt = random_salt();
  superblock_.crc = superblock_crc(superblock_);
  const auto total = total_bytes();
  if (device_ && size < total) {
    reject(spec.path, "has " + std::to_string(size) + " bytes; lower --capacity to fit");
  }
  // Preallocate so that a running card does not hit ENOSPC.
  if (const int error = device_ ? 0 : ::posix_fallocate(fd_.get(), 0, static_cast<off_t>(total));
      error != 0) {
    errno = error;
    fail_errno(spec.path, "cannot preallocate file");
  }
  if (!write_raw(0, {nvme::wire_bytes(superblock_)})) fail_errno(spec.path, "cannot write file");
  sync();
}

// Guards against overwriting other data that starts with zeros, such as a disk image. Files are checked in
// full. Block devices are checked only at the start, where partition tables and superblocks are.
bool CardFile::is_blank(std::uint64_t size) const {
  constexpr std::size_t chunk_bytes = std::size_t{64} << 10U;
  const auto chunk = allocate_aligned(chunk_bytes);
  std::uint64_t offset = 0;
  while (offset < (device_ ? std::min<std::uint64_t>(kBlankBytes, size) : size)) {
    if (!device_) {
      const auto data = ::lseek(fd_.get(), static_cast<off_t>(offset), SEEK_DATA);
      if (data < 0) return errno == ENXIO;  // only holes remain
      offset = static_cast<std::uint64_t>(data) / kDirectAlign * kDirectAlign;
    }
    const auto bytes_read = ::pread(fd_.get(), chunk.get(), chunk_bytes, static_cast<off_t>(offset));
    if (bytes_read <= 0) return false;
    if (!all_zero({chunk.get(), static_cast<std::size_t>(bytes_read)})) return false;
    offset += static_cast<std::uint64_t>(bytes_read);
  }
  return true;
}

void CardFile::validate(const CardFileSpec& spec, std::uint64_t size) const {
  const auto& block = superblock_;
  if (block.magic != kFileMagic || block.crc != superblock_crc(block)) {
    reject(spec.path, "is not a card file; remove it or use another path");
  }
  if (block.version != kFileVersion) {
    reject(spec.path, "has layout version " + std::to_string(block.version) + ", expected " +
                          std::to_string(kFileVersion) +
                          "; remove it or use the akv-softcard version that created it");
  }
  if (nvme::trimmed(block.serial) != spec.serial) {
    reject(spec.path, "belongs to the card with serial " + std::string(nvme::trimmed(block.serial)) +
                          ", not " + spec.serial + "; use that --serial or another --file");
  }
  if (block.capacity != spec.capacity) {
    reject(spec.path, "was created with capacity " + std::to_string(block.capacity) + ", not " +
                          std::to_string(spec.capacity) + "; use that --capacity or remove the file");
  }
  if (block.align != (spec.direct ? kDirectAlign : kRecordAlign)) {
    reject(spec.path, std::string("was created with") + (spec.direct ? "out" : "") +
                          " --direct; use the same mode or remove the file");
  }
  if (!layout_matches_capacity(block)) {
    reject(spec.path, "has a layout that does not match its capacity; remove it or use another path");
  }
  if (const auto whole = total_bytes(); size < whole) {
    reject(spec.path, "is truncated to " + std::to_string(size) + " of " + std::to_string(whole) +
                          " bytes; remove it or use another path");
  }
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
      static_cast<off_t>(segment_offset(superblock_.segments) + round % kTestBlocks * kDirectAlign);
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
  static constexpr std::array<std::byte, kRecordAlign> zeros{};
  const auto padded = [this](const RecordBuffers& record) {
    return round_up(record.head.size() + record.body.size(), direct_ ? kDirectAlign : kRecordAlign);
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

void CardFile::sync() const {
  if (::fdatasync(fd_.get()) != 0)
    throw std::system_error(errno, std::generic_category(), "cannot sync the card file");
}

}  // namespace akv::softcard
