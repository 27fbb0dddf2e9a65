#include "softcard/store/drive_set.hpp"

#include <sys/random.h>

#include <algorithm>
#include <cerrno>
#include <exception>
#include <future>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <utility>

#include "base/events.hpp"
#include "nvme/identify.hpp"
#include "softcard/store/loss.hpp"

namespace akv::softcard {
namespace {

constexpr std::chrono::milliseconds kReopenInterval{500};

bool has_serial(const Superblock& label, const CardFileSpec& spec) {
  return nvme::trimmed(label.serial) == spec.serial;
}

// Opens a drive. Throws std::runtime_error if the card cannot use the drive, and blocks if the drive hangs.
std::unique_ptr<Drive> open_usable(const std::filesystem::path& path, const CardFileSpec& spec,
                                   const std::optional<SuppliedDrive>& supplied, bool create, bool is_retry) {
  if (supplied && supplied->descriptor < 0)
    throw std::runtime_error(path.string() + ": " + supplied->absence);
  const Drive::OpenOptions options{
      .direct = spec.direct, .create = create, .descriptor = supplied ? supplied->descriptor : -1};
  auto drive = std::make_unique<Drive>(path, options);
  const bool is_unlabelled = !drive->label() && drive->id() == 0;
  if (supplied) {
    // Check that this is the drive that the supervisor inspected, because the kernel may since have
    // reassigned the device number. A blank drive has no ID to compare, so it is accepted only on the first
    // attempt.
    const bool is_same = drive->id() == supplied->id || (drive->id() == 0 && !is_retry);
    if (!is_same) throw std::runtime_error("file " + path.string() + " was replaced while the card started");
    drive->set_id(supplied->id);
  }
  const auto& label = drive->label();
  if (!label) drive->require_blank();
  // A drive with an ID is not empty, and `akv-softcard label` has prepared it.
  if (is_unlabelled) drive->disable_copy_on_write();
  if (label && !has_serial(*label, spec) && !spec.reuse_drives) {
    throw std::runtime_error("file " + path.string() + " belongs to the card with serial " +
                             std::string(nvme::trimmed(label->serial)) + ", not " + spec.serial +
                             "; use that --serial, another --file, or --reuse-drives to empty that card");
  }
  drive->require_no_remote_card();
  if (spec.paths.size() == 1 || (label && label->version != kFileVersion)) return drive;
  // Check now that the drive can be formatted. If the check fails, the card can start on its other drives.
  drive->require_writable();
  if (!label) drive->require_space(plan_layout(spec, spec.paths.size()).file_bytes());
  return drive;
}

// The state of one configured drive while the card searches for its drives at startup.
class Candidate {
 public:
  enum class State : std::uint8_t {
    opening,
    usable,       // blank, labelled for this card, or taken from another card with `reuse_drives`
    absent_file,  // a missing file that the card may create
    unreadable,
    refused,  // in use, too small, holding other data, or not found by the supervisor
  };

  Candidate(std::filesystem::path path, const CardFileSpec& spec) : path_(std::move(path)), spec_(spec) {
    if (const auto found = spec.supplied.find(path_); found != spec.supplied.end()) supplied_ = found->second;
  }

  // Starts opening the drive. A card with several drives uses a detached thread, because the thread cannot be
  // joined if the drive hangs.
  void start_open(bool create) {
    if (drive_ || opening_.valid()) return;
    state_ = State::opening;
    std::packaged_task task(
        [path = path_, spec = spec_, supplied = supplied_, create, is_retry = error_ != nullptr] {
          try {
            return Opened{open_usable(path, spec, supplied, create, is_retry), nullptr};
          } catch (...) {
            return Opened{nullptr, std::current_exception()};
          }
        });
    opening_ = task.get_future();
    if (spec_.paths.size() == 1) return task();
    std::thread(std::move(task)).detach();
  }

  void finish_open(TimePoint deadline) {
    if (!opening_.valid() || opening_.wait_until(deadline) != std::future_status::ready) return;
    try {
      auto [drive, failure] = opening_.get();
      if (failure) std::rethrow_exception(failure);
      drive_ = std::move(drive);
      state_ = State::usable;
    } catch (const std::system_error& error) {
      const bool absent = error.code() == std::errc::no_such_file_or_directory;
      fail(absent && may_create() ? State::absent_file : State::unreadable, error.code().message());
    } catch (const std::runtime_error& error) {
      fail(State::refused, error.what());
    }
  }

  [[nodiscard]] State state() const noexcept { return state_; }
  // Returns nullopt for a blank drive, and for another card's drive.
  [[nodiscard]] std::optional<Superblock> label() const {
    return drive_ && drive_->label() && has_serial(*drive_->label(), spec_) ? drive_->label() : std::nullopt;
  }
  [[nodiscard]] FoundDrive found() const {
    return drive_ ? FoundDrive{path_, drive_->label(), drive_->size()} : FoundDrive{path_, std::nullopt};
  }
  [[nodiscard]] DriveProblem problem() const {
    if (supplied_ && supplied_->descriptor < 0) return {path_.string(), supplied_->absence};
    if (state_ == State::opening) return {path_.string(), "the drive does not answer"};
    if (!drive_) return {path_.string(), reason_};
    return {path_.string(),
            "the drive failed, and rejoins the card at the next start if the drive works then"};
  }
  [[noreturn]] void throw_problem() const {
    if (state_ != State::opening) std::rethrow_exception(error_);
    throw std::runtime_error("file " + path_.string() + " does not answer; check the drive");
  }
  [[nodiscard]] std::unique_ptr<Drive> take() noexcept { return std::move(drive_); }

 private:
  // The result of opening a drive. The exception is returned as a value, which is moved out of the future. An
  // exception stored by the future itself would be shared with the opening thread, which might free it.
  // ThreadSanitizer reports that as a race, because it cannot see libstdc++'s reference count.
  struct Opened {
    std::unique_ptr<Drive> drive;
    std::exception_ptr failure;
  };

  // Returns true if a missing path may be created as a file. Device paths and symlinks may not: they can
  // refer to a device that has not appeared yet, and creating them would put a memory-backed file into /dev.
  [[nodiscard]] bool may_create() const {
    std::error_code ignored;
    const auto path = std::filesystem::absolute(path_, ignored).lexically_normal().string();
    const bool is_device_name = path.starts_with("/dev/") && !path.starts_with("/dev/shm/");
    return !is_device_name && !std::filesystem::is_symlink(path_, ignored);
  }

  void fail(State state, std::string reason) {
    state_ = state;
    // For a drive that the supervisor opened, keep the first error. On a retry, open_usable() rejects any
    // blank drive as replaced, which would hide the original cause.
    if (supplied_ && error_) return;
    reason_ = std::move(reason);
    error_ = std::current_exception();
  }

  std::filesystem::path path_;
  const CardFileSpec& spec_;
  std::optional<SuppliedDrive> supplied_;
  State state_{State::opening};
  std::future<Opened> opening_;
  std::unique_ptr<Drive> drive_;
  std::string reason_;
  std::exception_ptr error_;
};

class DriveSearch {
 public:
  explicit DriveSearch(const CardFileSpec& spec) : spec_(spec) {
    for (const auto& path : spec.paths)
      candidates_.emplace_back(path, spec);
  }

  // Opens the drives, and retries until the drives of the last run are all usable or the card must start
  // empty.
  void run() {
    open_all(DriveHealth::kHangTimeout, /*create=*/false);
    const auto deadline = Clock::now() + spec_.drive_wait;
    bool has_waited = false;
    while (!is_unchanged()) {
      const auto awaited = awaited_drives();
      if (awaited.empty() || Clock::now() >= deadline) break;
      has_waited = true;
      if (spec_.on_waiting) spec_.on_waiting(awaited);
      std::this_thread::sleep_for(kReopenInterval);
      open_all(kReopenInterval, /*create=*/false);
    }
    if (has_waited && spec_.on_waiting) spec_.on_waiting({});
    report_losses();
    if (count(Candidate::State::absent_file) > 0) open_all(DriveHealth::kHangTimeout, /*create=*/true);
    if (count(Candidate::State::usable) == 0) candidates_.front().throw_problem();
  }

  [[nodiscard]] const Membership& newest() const noexcept { return newest_; }

  // Moves the selected drives into a DriveSet. The caller sets its layout.
  [[nodiscard]] DriveSet take() {
    DriveSet set{.layout = {}, .drives = {}, .unused = {}};
    const auto members = is_unchanged() ? newest_.members : usable_candidates();
    for (std::size_t index = 0; index < candidates_.size(); ++index) {
      if (std::ranges::count(members, index) == 0) set.unused.push_back(candidates_[index].problem());
    }
    for (const std::size_t index : members)
      set.drives.push_back(candidates_[index].take());
    return set;
  }

 private:
  void open_all(std::chrono::milliseconds timeout, bool create) {
    for (Candidate& candidate : candidates_) {
      if (!create || candidate.state() == Candidate::State::absent_file) candidate.start_open(create);
    }
    const auto deadline = Clock::now() + timeout;
    std::vector<std::optional<Superblock>> labels;
    for (Candidate& candidate : candidates_) {
      candidate.finish_open(deadline);
      labels.push_back(candidate.label());
    }
    newest_ = find_newest_set(labels);
  }

  void report_losses() const {
    if (!spec_.before_discard) return;
    std::vector<FoundDrive> drives;
    for (const std::size_t index : usable_candidates())
      drives.push_back(candidates_[index].found());
    for (const Candidate& candidate : candidates_) {
      if (candidate.state() == Candidate::State::absent_file) drives.push_back(candidate.found());
    }
    if (const auto losses = find_losses(drives, spec_); !losses.empty()) spec_.before_discard(losses);
  }

  [[nodiscard]] std::size_t count(Candidate::State state) const {
    return static_cast<std::size_t>(std::ranges::count(candidates_, state, &Candidate::state));
  }

  // Returns the indexes of the usable drives. A drive that the card dropped in its last run is left out even
  // if it opens, because the drive may fail only under load.
  [[nodiscard]] std::vector<std::size_t> usable_candidates() const {
    std::vector<std::size_t> indexes;
    for (std::size_t index = 0; index < candidates_.size(); ++index) {
      const auto label = candidates_[index].label();
      const bool just_dropped =
          newest_.is_whole() && newest_.label.just_dropped != 0 && label && label->salt != newest_.label.salt;
      if (candidates_[index].state() == Candidate::State::usable && !just_dropped) indexes.push_back(index);
    }
    return indexes;
  }

  [[nodiscard]] bool is_unchanged() const {
    return newest_.is_whole() && usable_candidates().size() == newest_.drives;
  }

  // Returns the drives that may yet become usable.
  //
  // A new card does not wait if a drive is refused or no drive is usable, because the paths are then probably
  // wrong. This function then throws the drive's error, unless a supervisor supplies the drives.
  [[nodiscard]] std::vector<DriveProblem> awaited_drives() const {
    const bool is_new =
        std::ranges::none_of(candidates_, [](const auto& other) { return other.label().has_value(); });
    // If an existing card is incomplete, wait for missing files instead of creating them. They may be on a
    // volume that is not mounted yet.
    const bool awaits_files = !is_new && !newest_.is_whole();
    std::vector<DriveProblem> awaited;
    for (const Candidate& candidate : candidates_) {
      const auto state = candidate.state();
      if (state == Candidate::State::usable || (state == Candidate::State::absent_file && !awaits_files))
        continue;
      const bool is_hopeless = state == Candidate::State::refused || count(Candidate::State::usable) == 0;
      if (is_new && is_hopeless && spec_.supplied.empty()) candidate.throw_problem();
      awaited.push_back(candidate.problem());
    }
    return awaited;
  }

  const CardFileSpec& spec_;
  std::vector<Candidate> candidates_;
  Membership newest_;
};

std::uint64_t random_salt() {
  std::uint64_t salt = 0;
  if (::getrandom(&salt, sizeof salt, 0) != static_cast<ssize_t>(sizeof salt)) {
    throw std::system_error(errno, std::generic_category(), "getrandom");
  }
  return salt;
}

std::vector<Drive*> pointers_to(const DriveSet& set) {
  std::vector<Drive*> drives;
  for (const auto& drive : set.drives)
    drives.push_back(drive.get());
  return drives;
}

// Writes `label` to each drive, with the drive's position. If a power cut leaves only some of the labels
// written, the card's next start completes the format or resize.
void write_labels(Superblock label, const std::vector<Drive*>& drives) {
  for (label.position = 0; label.position < drives.size(); ++label.position) {
    drives[label.position]->write_label(label);
  }
}

// Returns the bytes that a card has claimed on a labelled drive. If the label is damaged, the configured
// capacity is assumed.
std::uint64_t owned_bytes(const Drive& drive, const CardFileSpec& spec) {
  const Superblock& label = *drive.label();
  return std::min(drive.size(), label.crc == superblock_crc(label) ? label.capacity : spec.capacity);
}

// Zeroes what earlier layouts may have left beyond the segments of `layout`, where Expiry does not look. The
// range includes the last row of stripes, which the segments fill only in part.
void zero_beyond_segments(Drive& drive, const Superblock& layout, std::uint64_t owned) {
  const auto begin = layout.test_offset() - layout.stripe_bytes;
  const auto end = std::max(layout.file_bytes(), owned);
  if (const int error = drive.zero(begin, end / kDirectAlign * kDirectAlign - begin))
    throw std::system_error(error, std::generic_category(), "cannot erase file " + drive.path().string());
}

// Formats the drives as an empty card. The new salt invalidates the CRCs of all earlier records.
// `used_bytes` is the part of each drive that a running card has used.
Superblock format(const std::vector<Drive*>& drives, const CardFileSpec& spec, std::uint64_t previous_number,
                  bool just_dropped, std::uint64_t used_bytes = 0) {
  Superblock layout = plan_layout(spec, drives.size());
  layout.salt = random_salt();
  // Using the current time keeps the format number increasing even if all labels were erased.
  const auto now = std::chrono::system_clock::now().time_since_epoch() / std::chrono::microseconds(1);
  layout.format_number = std::max(previous_number + 1, static_cast<std::uint64_t>(now));
  layout.just_dropped = just_dropped ? 1 : 0;
  for (Drive* const drive : drives) {
    drive->require_space(layout.file_bytes());
    const auto owned = std::max(used_bytes, drive->label() ? owned_bytes(*drive, spec) : 0);
    if (layout.max_age_s != 0) zero_beyond_segments(*drive, layout, owned);
  }
  write_labels(layout, drives);
  return layout;
}

// Claims `needed` bytes of a labelled drive, and returns `spec.capacity`. If the space is unavailable, logs
// an error and returns the capacity that the card already owns, because a smaller cache is better than none.
std::uint64_t claim_space(Drive& drive, const CardFileSpec& spec, std::uint64_t needed) {
  const auto owned = owned_bytes(drive, spec);
  const auto keep_size = [&](const std::string& reason, const std::string& fix) {
    log_event(Level::error, "capacity_unavailable",
              {{"path", drive.path().string()},
               {"wanted", spec.capacity},
               {"capacity", owned},
               {"reason", reason},
               {"fix", fix + " and restart the card, or lower --capacity"}});
    return owned;
  };
  const auto first_unowned = round_up(owned, kDirectAlign);
  try {
    if (drive.find_data(first_unowned, std::min(drive.size(), spec.capacity))) {
      return keep_size(
          "other data lies beyond the end of the card",
          "if that data is not needed, zero the drive from byte " + std::to_string(first_unowned) + " on");
    }
  } catch (const std::system_error& error) {
    return keep_size(error.what(), "check the drive");
  }
  const int error = needed > owned ? drive.preallocate(needed) : 0;
  if (error != 0) return keep_size(std::generic_category().message(error), "enlarge the drive or volume");
  return spec.capacity;
}

// Returns why the drives cannot keep their values for `spec`, or nullopt if they can.
std::optional<std::string> reason_to_empty(const DriveSet& set, const Membership& found,
                                           const CardFileSpec& spec) {
  const bool is_unchanged = found.is_whole() && set.drives.size() == found.drives;
  for (const auto& drive : set.drives) {
    if (!drive->label()) continue;
    if (!has_serial(*drive->label(), spec)) return drive->path().string() + " was in another card";
    auto reason = reason_to_format(is_unchanged ? found.label : *drive->label(), drive->size(), spec);
    if (reason) return reason;
  }
  if (is_unchanged) return std::nullopt;
  if (found.drives == 0) return "the drives were blank";
  if (found.is_whole())
    return "the card grew from " + std::to_string(found.drives) + " to " + std::to_string(set.drives.size()) +
           " drives";
  return "only " + std::to_string(found.members.size()) + " of the card's " + std::to_string(found.drives) +
         " drives still have its data";
}

Superblock start_empty(const DriveSet& set, const CardFileSpec& spec) {
  std::uint64_t previous_number = 0;
  for (const auto& drive : set.drives) {
    if (drive->label() && is_intact(*drive->label()))
      previous_number = std::max(previous_number, drive->label()->format_number);
  }
  const Superblock layout = format(pointers_to(set), spec, previous_number, /*just_dropped=*/false);
  for (const auto& drive : set.drives) {
    const auto owned = drive->label() ? owned_bytes(*drive, spec) : 0;
    if (spec.capacity < owned) drive->release(layout.file_bytes(), owned);
  }
  return layout;
}

Superblock extend(const DriveSet& set, const Superblock& found, const CardFileSpec& spec) {
  Superblock layout = extend_layout(found, spec);
  layout.just_dropped = 0;
  if (const auto usual = plan_layout(spec, found.drives).max_value_bytes; layout.max_value_bytes < usual) {
    log_event(Level::info, "max_value_kept",
              {{"max_value_bytes", layout.max_value_bytes},
               {"wanted", usual},
               {"reason", "the file's segments are too small for larger values"}});
  }
  const auto is_current = [&](const auto& drive) {
    return drive->label()->capacity == layout.capacity &&
           drive->label()->max_value_bytes == layout.max_value_bytes;
  };
  const bool is_resized = !std::ranges::all_of(set.drives, is_current);
  const auto has_limit = [&](const auto& drive) { return drive->label()->max_age_s == layout.max_age_s; };
  if (is_resized || found.just_dropped != 0 || !std::ranges::all_of(set.drives, has_limit))
    write_labels(layout, pointers_to(set));
  if (is_resized)
    log_event(Level::info, "store_resized", {{"from", found.capacity}, {"to", layout.capacity}});
  return layout;
}

// Sets the layout of `set`, and writes the labels that change.
void prepare(DriveSet& set, const Membership& found, CardFileSpec spec) {
  const bool keeps_values = !reason_to_empty(set, found, spec);
  const auto wanted = keeps_values ? extend_layout(found.label, spec) : plan_layout(spec, set.drives.size());
  std::uint64_t capacity = spec.capacity;
  for (const auto& drive : set.drives) {
    if (drive->label()) capacity = std::min(capacity, claim_space(*drive, spec, wanted.file_bytes()));
  }
  spec.capacity = capacity;
  set.started_empty = reason_to_empty(set, found, spec);
  set.layout = set.started_empty ? start_empty(set, spec) : extend(set, found.label, spec);
  if (found.label.just_dropped != 0) set.started_empty = "the card dropped a failed drive";
  const bool is_new =
      std::ranges::none_of(set.drives, [](const auto& drive) { return drive->label().has_value(); });
  if (set.started_empty && !is_new)
    log_event(Level::warning, "store_reformatted", {{"reason", *set.started_empty}});
}

// Only a copy can convert a file that holds blocks, and the volume may have no space for one.
void warn_of_copy_on_write(const Drive& drive) {
  if (!drive.has_copy_on_write()) return;
  log_event(Level::warning, "copy_on_write",
            {{"path", drive.path().string()},
             {"effect", "Btrfs may use twice the file's size"},
             {"fix", "stop the server, and run `akv remove`; a new file takes only its size"}});
}

}  // namespace

DriveSet open_drive_set(const CardFileSpec& spec) {
  DriveSearch search(spec);
  search.run();
  DriveSet set = search.take();
  for (const DriveProblem& problem : set.unused)
    log_event(Level::error, "drive_unused", {{"path", problem.drive}, {"reason", problem.reason}});
  prepare(set, search.newest(), spec);
  for (std::size_t position = 0; position < set.drives.size(); ++position) {
    set.drives[position]->join(set.layout, position, spec.faults);
    warn_of_copy_on_write(*set.drives[position]);
  }
  return set;
}

DriveSet read_only_set(std::vector<std::unique_ptr<Drive>> drives) {
  std::vector<std::optional<Superblock>> labels;
  labels.reserve(drives.size());
  for (const auto& drive : drives)
    labels.push_back(drive->label());
  const Membership found = find_newest_set(labels);
  if (!found.is_whole() || found.drives != drives.size())
    throw std::runtime_error("the drives do not form one card; name all drives of the card, and no others");
  DriveSet set{.layout = found.label, .drives = {}, .unused = {}};
  for (const std::size_t index : found.members) {
    drives[index]->join(set.layout, set.drives.size(), nullptr);
    set.drives.push_back(std::move(drives[index]));
  }
  return set;
}

void drop_drives(const DriveSet& set, CardFileSpec spec, const std::vector<std::size_t>& dropped) {
  auto kept = pointers_to(set);
  for (const std::size_t position : dropped)
    std::erase(kept, set.drives[position].get());
  spec.capacity = set.layout.capacity;
  format(kept, spec, set.layout.format_number, /*just_dropped=*/true, set.layout.file_bytes());
}

}  // namespace akv::softcard
