#include "softcard/store/stale_marker.hpp"

#include <algorithm>
#include <map>
#include <new>
#include <set>
#include <utility>

#include "base/events.hpp"
#include "softcard/common/parallel_for.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMaxQueuedMarks = 4096;
// Each read and write of a mark waits behind the drive's queue of stores, so several must overlap.
constexpr std::size_t kMarkThreadsPerDrive = 4;

// Marks the RecordHeader or TableEntry at the start of `raw`. A damaged one is left invalid.
template <typename Record>
void set_stale_mark(std::span<std::byte> raw, std::uint64_t salt) noexcept {
  auto record = nvme::read_wire<Record>(raw);
  const std::uint32_t crc = header_crc(record, salt);
  const bool is_intact = record.crc == crc || record.crc == (crc ^ kStaleMask);
  record.crc = is_intact ? crc ^ kStaleMask : 0;
  nvme::write_wire(raw, record);
}

// Returns the byte offset of the entry for the record at `unit`, or nullopt if the table has none.
std::optional<std::size_t> find_table_entry(std::span<const std::byte> table, std::uint32_t unit) noexcept {
  for (std::size_t offset = 0; offset < table.size(); offset += sizeof(TableEntry)) {
    if (nvme::read_wire<TableEntry>(table.subspan(offset)).unit == unit) return offset;
  }
  return std::nullopt;
}

}  // namespace

StaleMarker::StaleMarker(const CardFile& file, SegmentManager& segments)
    : file_(file), segments_(segments), layout_(file.superblock()), thread_([this] { run(); }) {}

StaleMarker::~StaleMarker() {
  const std::lock_guard lock(mutex_);
  stopping_ = true;
  changed_.notify_all();
}

void StaleMarker::add(const SegmentInfo& segment, std::uint32_t unit) noexcept {
  const std::lock_guard lock(mutex_);
  queue_.push_back({segment, unit});
  ++added_;
  changed_.notify_all();
}

bool StaleMarker::is_full() const noexcept {
  const std::lock_guard lock(mutex_);
  return added_ - finished_ >= kMaxQueuedMarks;
}

void StaleMarker::flush() noexcept {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this, added = added_] { return finished_ >= added; });
}

void StaleMarker::run() noexcept {
  std::unique_lock lock(mutex_);
  while (true) {
    changed_.wait(lock, [this] { return stopping_ || !queue_.empty(); });
    if (queue_.empty()) return;
    const auto marks = std::exchange(queue_, {});
    lock.unlock();
    write(marks);
    lock.lock();
    finished_ += marks.size();
    changed_.notify_all();
  }
}

void StaleMarker::write(std::span<const Mark> marks) noexcept {
  try {
    mark_headers(marks);
    mark_tables(marks);
  } catch (const std::bad_alloc&) {
    for (const Mark& mark : marks)
      on_failed(mark);
  }
}

void StaleMarker::mark_headers(std::span<const Mark> marks) {
  parallel_for(marks.size(), kMarkThreadsPerDrive * layout_.drives, [&](std::size_t index) {
    if (!mark_header(marks[index])) on_failed(marks[index]);
  });
}

// Only one thread may change a table, because its entries share blocks.
void StaleMarker::mark_tables(std::span<const Mark> marks) {
  std::vector<std::vector<Mark>> tables;
  std::map<std::uint64_t, std::size_t> positions;  // in `tables`, by the segment's sequence number
  for (const Mark& mark : marks) {
    if (!mark.segment.table_entries) continue;
    const auto [position, is_new] = positions.try_emplace(mark.segment.sequence, tables.size());
    if (is_new) tables.emplace_back();
    tables[position->second].push_back(mark);
  }
  parallel_for(tables.size(), layout_.drives, [&](std::size_t index) {
    if (!mark_table(tables[index])) on_failed(tables[index].front());
  });
}

bool StaleMarker::mark_header(const Mark& mark) const {
  const auto offset = layout_.file_offset(mark.segment.index, mark.unit * kRecordAlign);
  const auto buffer = file_.read_shared(offset, layout_.align);
  if (!buffer) return false;
  const std::span block(buffer.get(), layout_.align);
  set_stale_mark<RecordHeader>(block, layout_.salt);
  return file_.overwrite(offset, block);
}

// Reads the table of one segment, and writes back the blocks that `marks` change.
bool StaleMarker::mark_table(std::span<const Mark> marks) const {
  const SegmentInfo& segment = marks.front().segment;
  const auto start = layout_.file_offset(segment.index, table_offset(layout_, *segment.table_entries));
  const std::size_t bytes = *segment.table_entries * sizeof(TableEntry);
  const auto buffer = file_.read_shared(start, round_up(bytes, layout_.align));
  if (!buffer) return false;
  const std::span table(buffer.get(), bytes);
  std::set<std::size_t> changed_blocks;
  for (const Mark& mark : marks) {
    const auto entry = find_table_entry(table, mark.unit);
    if (!entry) return false;
    set_stale_mark<TableEntry>(table.subspan(*entry), layout_.salt + segment.sequence);
    changed_blocks.insert((*entry + offsetof(TableEntry, crc)) / layout_.align * layout_.align);
  }
  return std::ranges::all_of(changed_blocks, [&](std::size_t offset) {
    return file_.overwrite(start + offset, {buffer.get() + offset, layout_.align});
  });
}

void StaleMarker::on_failed(const Mark& mark) noexcept {
  if (segments_.info(mark.segment.index).sequence != mark.segment.sequence) return;  // it was reclaimed
  segments_.expedite(mark.segment.index);
  if (const auto occurrences = error_log_.count(); occurrences != 0) {
    log_event(
        Level::error, "record_not_marked",
        {{"segment", mark.segment.index}, {"offset", mark.unit * kRecordAlign}, {"times", occurrences}});
  }
}

}  // namespace akv::softcard
