#include "softcard/store/expiry.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <new>
#include <system_error>
#include <utility>

#include "base/clock.hpp"
#include "base/events.hpp"
#include "softcard/common/parallel_for.hpp"

namespace akv::softcard {
namespace {

// The segments of one batch share its two syncs.
constexpr std::size_t kMaxBatchSegments = 256;
// Each of a batch's two phases takes no further segment after this time.
constexpr std::chrono::milliseconds kPhaseWhileServing{20};
constexpr std::chrono::milliseconds kPhaseAtStart{500};
constexpr std::chrono::seconds kEraseReportInterval{1};
constexpr std::size_t kHeaderReadersPerDrive = 16;

SegmentHeader zeroed_header(const Superblock& layout) noexcept {
  SegmentHeader header{.magic = kZeroedMagic};
  seal(header, layout.salt);
  return header;
}

}  // namespace

Expiry::Expiry(CardFile& file, SegmentManager& segments, RecordIndex& index, LogWriter& writer,
               EraseSchedule& schedule)
    : file_(file),
      layout_(file.superblock()),
      segments_(segments),
      index_(index),
      writer_(writer),
      schedule_(schedule),
      max_age_(schedule.max_age()) {
  if (!file_.record_clock(max_age_.mark()))
    throw std::system_error(errno, std::generic_category(), "cannot write the time to the card's label");
  find_zeroed_segments();
  erase_all_due();
}

void Expiry::find_zeroed_segments() {
  const SegmentHeader expected = zeroed_header(layout_);
  std::vector<std::uint8_t> is_zeroed(layout_.segments);
  parallel_for(is_zeroed.size(), kHeaderReadersPerDrive * layout_.drives, [&](std::size_t number) {
    const auto segment = static_cast<std::uint32_t>(number);
    std::array<std::byte, sizeof(SegmentHeader)> raw{};
    is_zeroed[number] = segments_.info(segment).sequence == 0 &&
                        file_.read(layout_.file_offset(segment, 0), raw) &&
                        std::ranges::equal(raw, nvme::wire_bytes(expected));
  });
  for (std::uint32_t segment = 0; segment < layout_.segments; ++segment) {
    if (is_zeroed[segment] != 0) schedule_.on_erased({.index = segment}, {}, std::nullopt);
  }
}

void Expiry::erase_all_due() {
  const auto count_due = [this] {
    return schedule_.older_than(max_age_.erased_age(), layout_.segments).size();
  };
  const std::size_t total = count_due();
  TimePoint next_report{};
  while (has_bytes_of(max_age_.erased_age())) {
    if (Clock::now() >= next_report) {
      log_event(Level::info, "store_erasing",
                {{"segments_done", total - std::min(total, count_due())}, {"segments", total}});
      next_report = Clock::now() + kEraseReportInterval;
    }
    if (!erase(schedule_.older_than(max_age_.erased_age(), kMaxBatchSegments), kPhaseAtStart)) {
      throw std::system_error(errno, std::generic_category(),
                              "cannot erase the card's expired blocks; repair or replace its drives");
    }
  }
}

bool Expiry::has_bytes_of(std::chrono::milliseconds age) const noexcept {
  const auto oldest = schedule_.oldest();
  return oldest && max_age_.age_of(*oldest) >= age;
}

// A gateway may still be reading a young record in a segment that compaction has just freed, so such a
// segment waits for as long as it can.
std::vector<std::uint32_t> Expiry::due_segments() const noexcept {
  auto due = schedule_.older_than(max_age_.erased_age(), kMaxBatchSegments);
  std::erase_if(due, [this](std::uint32_t segment) {
    return segments_.info(segment).sequence == 0 && segments_.is_pinned(segment) &&
           max_age_.age_of(*schedule_.contents(segment).oldest) < max_age_.urgent_age();
  });
  return due;
}

bool Expiry::is_due() noexcept {
  const CardTime now = max_age_.now();
  if (now < next_check_) return false;
  next_check_ = now + max_age_.check_interval();
  // After a failure, the previous mark is still valid, and the self-test reports the drive.
  if (max_age_.renew_mark()) static_cast<void>(file_.record_clock(max_age_.mark()));
  return has_bytes_of(max_age_.erased_age()) && !due_segments().empty();
}

// A backlog gets half of the writer's time at first, and all of it once half of the margin has passed.
void Expiry::run() noexcept {
  const CardTime started = max_age_.now();
  bool can_continue = false;
  try {
    // A segment that has failed stays the oldest, and could otherwise take the time of every batch.
    auto due = due_segments();
    std::erase_if(failed_, [&](std::uint32_t segment) { return std::ranges::count(due, segment) == 0; });
    std::ranges::stable_partition(due, [this](std::uint32_t segment) { return !failed_.contains(segment); });
    errno = 0;
    const bool succeeded = erase(due, kPhaseWhileServing);
    if (!succeeded) error_ = errno != 0 ? errno : EIO;
    if (succeeded && failed_.empty()) error_ = 0;
    can_continue = succeeded;
  } catch (const std::bad_alloc&) {
    error_ = ENOMEM;
  }
  const CardTime now = max_age_.now();
  if (!can_continue) {
    next_check_ = now + max_age_.check_interval();
    if (const auto occurrences = error_log_.count(); occurrences != 0) {
      log_event(Level::error, "erase_failed",
                {{"error", std::generic_category().message(error_)},
                 {"effect", "expired blocks are not served, but remain on the card's drives"},
                 {"times", occurrences}});
    }
  } else if (has_bytes_of(max_age_.urgent_age())) {
    next_check_ = now;
  } else if (has_bytes_of(max_age_.erased_age())) {
    next_check_ = now + std::min(now - started, max_age_.check_interval());
  }
}

// The first sync makes the stale marks durable. Without the marks of the records that an expired record has
// superseded, a power cut could restore those records. A segment that fails does not hold up the others.
bool Expiry::erase(std::span<const std::uint32_t> segments, std::chrono::milliseconds duration) {
  const CardTime through = max_age_.now() - max_age_.served_age();
  std::vector<Pass> passes;
  const Deadline prepared(Clock::now(), duration);
  for (const std::uint32_t segment : segments) {
    passes.push_back(prepare(segment, through));
    if (prepared.passed(Clock::now())) break;
  }
  if (!writer_.sync()) {
    errno = EIO;  // the sync has run on another thread, which has logged the cause
    return false;
  }
  int error = 0;
  std::vector<const Pass*> zeroed;
  const Deadline erased(Clock::now(), duration);
  for (const Pass& pass : passes) {
    if (release(pass) && zero(pass, through)) {
      zeroed.push_back(&pass);
      failed_.erase(pass.segment.index);
    } else {
      error = errno;
      failed_.insert(pass.segment.index);
    }
    if (erased.passed(Clock::now())) break;
  }
  if (!file_.sync()) return false;
  for (const Pass* const pass : zeroed)
    finish(*pass, through);
  errno = error;
  return error == 0;
}

// Lists the segment's records. If the segment stays in the log, drops the expired records from the index and
// marks them stale, so that a later run with a longer limit does not take their zeros for damage.
Expiry::Pass Expiry::prepare(std::uint32_t segment, CardTime through) {
  Pass pass{segments_.info(segment)};
  if (pass.segment.sequence == 0) return pass;
  const bool is_active = segment == segments_.active().index;
  const LogReader reader(file_);
  auto table = is_active ? writer_.active_table() : reader.read_table(pass.segment);
  pass.is_scanned = !table;
  pass.table = table ? std::move(*table) : reader.scan(pass.segment).table;
  pass.frees_segment = !is_active && !oldest_record(pass.segment.scale, pass.table, through);
  if (pass.frees_segment) return pass;
  for (const TableEntry& record : pass.table) {
    if (pass.segment.scale.time_of(record.stamp) > through) continue;
    if (const auto dropped = index_.drop_record(segment, record)) writer_.mark_stale(*dropped);
  }
  return pass;
}

bool Expiry::release(const Pass& pass) {
  if (!pass.frees_segment) return true;
  writer_.start_erase(pass.segment.index);
  if (!file_.finish_write()) return false;
  for (const TableEntry& record : pass.table)
    index_.drop_record(pass.segment.index, record);
  index_.drop_segment(pass.segment.index, {});
  segments_.release(pass.segment.index);
  return true;
}

// Ignores pins, because a hung reader must not stop the expiry. A gateway that is still reading an expired
// record finds a wrong checksum, and reports a miss.
bool Expiry::zero(const Pass& pass, CardTime through) {
  const SegmentInfo& segment = pass.segment;
  if (segment.sequence == 0 || pass.frees_segment)
    return file_.zero(segment.index, std::array{Extent{0, layout_.segment_bytes}});
  const EraseSchedule::Contents& contents = schedule_.contents(segment.index);
  const auto is_erased = [&](const TableEntry& record) {
    const CardTime time = segment.scale.time_of(record.stamp);
    return time > contents.erased_through && time <= through;
  };
  const auto end =
      segment.table_entries ? table_offset(layout_, *segment.table_entries) : layout_.segment_bytes;
  const auto residue_end = contents.has_residue || pass.is_scanned ? end : 0;
  return file_.zero(segment.index, extents_to_erase(layout_, pass.table, residue_end, is_erased));
}

void Expiry::finish(const Pass& pass, CardTime through) {
  const std::uint32_t segment = pass.segment.index;
  if (segments_.info(segment).sequence != 0) return schedule_.on_erased(pass.segment, pass.table, through);
  schedule_.on_erased({.index = segment}, {}, std::nullopt);
  // Without this header, the next start only zeroes the segment again.
  const SegmentHeader header = zeroed_header(layout_);
  static_cast<void>(file_.write(layout_.file_offset(segment, 0), {nvme::wire_bytes(header)}));
}

}  // namespace akv::softcard
