#include "softcard/store/card_file.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <new>
#include <utility>

#include "softcard/common/parallel_for.hpp"

namespace akv::softcard {
namespace {

constexpr std::array<std::byte, kDirectAlign> kZeros{};

// Returns the padding between a record's header and its value.
std::size_t gap_in(const CardFile::RecordBuffers& record, std::uint64_t align) noexcept {
  return value_offset(record.body.size(), align) - sizeof(RecordHeader);
}

// Sets errno to `error`, and returns true if `error` is 0.
bool succeeded(int error) noexcept {
  errno = error;
  return error == 0;
}

// Calls `io` concurrently for the indexes 0 to count - 1. Returns the errno value of a failed call, or 0 if
// all calls succeed.
template <typename Io>
int run_together(std::size_t count, const Io& io) noexcept {
  std::atomic<int> failure{0};
  try {
    parallel_for(count, count, [&](std::size_t index) {
      if (const int error = io(index); error != 0) failure = error;
    });
  } catch (const std::bad_alloc&) {
    return ENOMEM;
  }
  return failure;
}

std::uint64_t disk_bytes_of(const DriveSet& set) {
  std::vector<std::optional<Disk>> disks;
  disks.reserve(set.drives.size());
  for (const auto& drive : set.drives)
    disks.push_back(drive->disk());
  return bytes_per_drive_write(disks);
}

}  // namespace

CardFile::CardFile(const CardFileSpec& spec)
    : set_(open_drive_set(spec)),
      disk_bytes_(disk_bytes_of(set_)),
      direct_(spec.direct),
      faults_(spec.faults),
      queue_(make_queue()) {}

CardFile::CardFile(DriveSet set) : set_(std::move(set)), disk_bytes_(0), direct_(false), faults_(nullptr) {}

std::unique_ptr<DriveQueue> CardFile::make_queue() const {
  std::vector<int> drives;
  drives.reserve(set_.drives.size());
  for (const auto& drive : set_.drives)
    drives.push_back(drive->descriptor());
  return DriveQueue::create(drives);
}

bool CardFile::is_readable() const noexcept {
  return std::ranges::all_of(set_.drives, &Drive::is_readable);
}

bool CardFile::is_down() {
  if (std::ranges::any_of(set_.drives, &Drive::is_suspect)) await_queue();
  return std::ranges::any_of(set_.drives, &Drive::is_down);
}

bool CardFile::is_full() const noexcept {
  return std::ranges::any_of(set_.drives, &Drive::is_full);
}

std::uint64_t CardFile::bytes_written() const noexcept {
  std::uint64_t total = 0;
  for (const auto& drive : set_.drives)
    total += drive->bytes_written();
  return total;
}

bool CardFile::read(std::uint64_t offset, std::span<std::byte> to) const noexcept {
  bytes_read_ += to.size();
  const bool aligned = offset % kDirectAlign == 0 && to.size() % kDirectAlign == 0 &&
                       reinterpret_cast<std::uintptr_t>(to.data()) % kDirectAlign == 0;
  try {
    if (aligned || !direct_) return succeeded(read_parts(offset, to));
    const auto begin = offset / kDirectAlign * kDirectAlign;
    const auto end = round_up(offset + to.size(), kDirectAlign);
    const auto blocks = allocate_aligned(end - begin);
    const int error = read_parts(begin, {blocks.get(), end - begin});
    if (error == 0) std::memcpy(to.data(), blocks.get() + (offset - begin), to.size());
    return succeeded(error);
  } catch (const std::bad_alloc&) {
    return succeeded(ENOMEM);
  }
}

// Reads the drives sequentially, because there are enough reader threads to keep all drives busy.
int CardFile::read_parts(std::uint64_t offset, std::span<std::byte> to) const {
  const iovec vector{to.data(), to.size()};
  for (DriveIo& part : split_over_drives(set_.layout.striping(), offset, {&vector, 1})) {
    Drive& drive = *set_.drives[part.drive];
    if (const int error = drive.transfer(FaultOp::file_read, part.offset, std::move(part.vectors)))
      return error;
  }
  return 0;
}

SharedBytes CardFile::read_shared(std::uint64_t offset, std::size_t bytes) const {
  auto blocks = allocate_aligned(bytes);
  if (read(offset, {blocks.get(), direct_ ? round_up(bytes, kDirectAlign) : bytes})) return blocks;
  if (errno == ENOMEM) throw std::bad_alloc();
  return nullptr;
}

bool CardFile::can_queue(FaultOp op) const noexcept {
  return (direct_ || op == FaultOp::file_read) && (faults_ == nullptr || !faults_->targets(op));
}

bool CardFile::can_lend() const noexcept {
  return (faults_ == nullptr || !faults_->targets(FaultOp::file_read)) &&
         std::ranges::none_of(set_.drives, &Drive::is_label_in_doubt);
}

// Submits one queue entry for each drive involved. Returns false if no entry was submitted. May throw
// std::bad_alloc, but only before the first submission.
bool CardFile::submit(DriveQueue& queue, std::uint64_t offset, std::span<const iovec> vectors,
                      QueuedIo& io) const {
  for (DriveIo& part : split_over_drives(set_.layout.striping(), offset, vectors))
    io.parts.push_back({.owner = &io, .io = std::move(part)});
  if (io.parts.size() > queue.free_entries()) return false;
  for (QueuedIo::Part& part : io.parts) {
    const auto started =
        set_.drives[part.io.drive]->start(queue, io.op, part.io.offset, part.io.vectors, &part);
    if (!started) break;
    part.started = *started;
    ++io.pending;
  }
  io.failed = io.pending < io.parts.size();
  return io.pending > 0;
}

CardFile::QueuedIo* CardFile::on_completion(DriveQueue::Completion completion) const noexcept {
  const auto& part = *static_cast<QueuedIo::Part*>(completion.tag);
  QueuedIo& io = *part.owner;
  set_.drives[part.io.drive]->finish(io.op, part.started, completion.result);
  if (std::cmp_not_equal(completion.result, part.io.bytes)) io.failed = true;
  return --io.pending == 0 ? &io : nullptr;
}

bool CardFile::start_read(DriveQueue& queue, std::uint64_t offset, std::size_t bytes, QueuedRead& read,
                          void* tag) const {
  read.blocks = allocate_aligned(bytes);
  read.io.tag = tag;
  const iovec vector{read.blocks.get(), direct_ ? round_up(bytes, kDirectAlign) : bytes};
  return submit(queue, offset, {&vector, 1}, read.io);
}

bool CardFile::write(std::uint64_t offset, const RecordBuffers& record) noexcept {
  const std::array vectors{iovec{const_cast<std::byte*>(record.head.data()), record.head.size()},
                           iovec{const_cast<std::byte*>(kZeros.data()), gap_in(record, set_.layout.align)},
                           iovec{const_cast<std::byte*>(record.body.data()), record.body.size()}};
  try {
    return succeeded(direct_ ? write_parts(offset, gather(offset, {&record, 1}).vectors)
                             : write_parts(offset, vectors));
  } catch (const std::bad_alloc&) {
    return succeeded(ENOMEM);
  }
}

int CardFile::write_parts(std::uint64_t offset, std::span<const iovec> vectors) noexcept {
  await_queue();
  return write_together(offset, vectors);
}

// Writes to all drives concurrently, because the card has only one writer thread.
int CardFile::write_together(std::uint64_t offset, std::span<const iovec> vectors) const noexcept {
  try {
    auto parts = split_over_drives(set_.layout.striping(), offset, vectors);
    return run_together(parts.size(), [&](std::size_t index) {
      DriveIo& part = parts[index];
      return set_.drives[part.drive]->transfer(FaultOp::file_write, part.offset, std::move(part.vectors));
    });
  } catch (const std::bad_alloc&) {
    return ENOMEM;
  }
}

void CardFile::start_write(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept {
  Write& write = writes_.emplace_back(Write{});
  try {
    write = gather(offset, records);
    if (can_queue(FaultOp::file_write) && submit(*queue_, offset, write.vectors, write.io)) return;
    write.error = write_parts(offset, write.vectors);
  } catch (const std::bad_alloc&) {
    write.error = ENOMEM;
  }
}

void CardFile::poll_queue() noexcept {
  while (const auto completion = queue_->poll())
    on_completion(*completion);
}

void CardFile::await_queue() noexcept {
  while (queue_->in_flight() > 0)
    on_completion(queue_->wait());
}

bool CardFile::finish_write() noexcept {
  const Write& write = writes_.front();
  while (write.io.pending > 0)
    on_completion(queue_->wait());
  const bool must_repeat = write.io.failed && !write.error;
  const int error = must_repeat ? write_parts(write.offset, write.vectors) : write.error.value_or(0);
  writes_.pop_front();
  return succeeded(error);
}

// Builds the I/O vectors for writing `records`. O_DIRECT needs aligned memory, so each record is assembled in
// its value's own buffer if possible, and otherwise in a bounce buffer.
CardFile::Write CardFile::gather(std::uint64_t offset, std::span<const RecordBuffers> records) const {
  const std::uint64_t align = set_.layout.align;
  const auto padded = [align](const RecordBuffers& record) {
    return round_up(record.head.size() + gap_in(record, align) + record.body.size(), align);
  };
  Write write{.offset = offset};
  const auto add = [&](std::span<const std::byte> bytes) {
    write.vectors.push_back({const_cast<std::byte*>(bytes.data()), bytes.size()});
  };
  std::size_t copied = 0;
  for (const RecordBuffers& record : records)
    copied += direct_ && !record.in_place ? padded(record) : 0;
  if (copied > 0) write.bounce = allocate_aligned(copied);
  std::byte* unused = write.bounce.get();
  for (const RecordBuffers& record : records) {
    const auto& [head, body, in_place] = record;
    const auto gap = std::span(kZeros).first(gap_in(record, align));
    const auto body_offset = head.size() + gap.size();
    const auto padding = std::span(kZeros).first(padded(record) - body_offset - body.size());
    if (!direct_) {
      for (const auto part : {head, gap, body, padding})
        add(part);
      continue;
    }
    std::byte* const start = in_place ? const_cast<std::byte*>(body.data()) - body_offset
                                      : std::exchange(unused, unused + padded(record));
    std::ranges::copy(head, start);
    std::ranges::copy(gap, start + head.size());
    if (!in_place) std::ranges::copy(body, start + body_offset);
    std::ranges::copy(padding, start + body_offset + body.size());
    add({start, padded(record)});
  }
  return write;
}

bool CardFile::overwrite(std::uint64_t offset, std::span<const std::byte> blocks) const noexcept {
  const iovec vector{const_cast<std::byte*>(blocks.data()), blocks.size()};
  return succeeded(write_together(offset, {&vector, 1}));
}

bool CardFile::zero(std::uint32_t segment, std::span<const Extent> extents) const {
  return std::ranges::all_of(extents, [&](const Extent& extent) {
    const auto parts = extents_on_drives(
        set_.layout.striping(), set_.layout.file_offset(segment, extent.begin), extent.end - extent.begin);
    return succeeded(run_together(parts.size(), [&](std::size_t index) {
      const DriveIo& part = parts[index];
      return set_.drives[part.drive]->zero(part.offset, part.bytes);
    }));
  });
}

bool CardFile::record_clock(const ClockMark& mark) noexcept {
  await_queue();
  return succeeded(run_together(set_.drives.size(),
                                [&](std::size_t index) { return set_.drives[index]->record_clock(mark); }));
}

bool CardFile::sync() const noexcept {
  return succeeded(
      run_together(set_.drives.size(), [this](std::size_t index) { return set_.drives[index]->sync(); }));
}

}  // namespace akv::softcard
