#include "softcard/cli/inspect.hpp"

#include <grp.h>
#include <unistd.h>

#include <algorithm>
#include <future>
#include <iostream>
#include <nlohmann/json.hpp>
#include <utility>

#include "nvme/identify.hpp"
#include "softcard/cli/options.hpp"
#include "softcard/common/parallel_for.hpp"
#include "softcard/store/drive.hpp"
#include "softcard/store/recovery.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {
namespace {

// Drive::find_data() only samples a large device, so this many bytes at each end are also read in full.
constexpr std::uint64_t kEndBytes = std::uint64_t{1} << 30U;

std::optional<std::uint64_t> scan_from(const Drive& drive, std::uint64_t begin) {
  auto reported = Clock::now();
  const auto report = [&](std::uint64_t offset) {
    if (Clock::now() - reported < std::chrono::seconds(1)) return;
    reported = Clock::now();
    std::cout << offset << "\n" << std::flush;
  };
  const auto end = drive.size();
  if (end <= begin + 2 * kEndBytes) return drive.find_data(begin, end, report);
  const auto head_end = begin + kEndBytes;
  const auto tail_begin = round_up(end - kEndBytes, kDirectAlign);
  if (const auto offset = drive.find_data(begin, head_end, report)) return offset;
  if (const auto offset = drive.find_data(tail_begin, end, report)) return offset;
  return drive.find_data(head_end, tail_begin, report);
}

// The account of a card can write anything to its drives, so root does not parse their logs. The calls fail
// for an ordinary user, and for a root that has no other user to become.
void become_nobody() {
  constexpr uid_t nobody = 65534;
  if (::setgroups(0, nullptr) != 0 || ::setresgid(nobody, nobody, nobody) != 0) return;
  [[maybe_unused]] const int result = ::setresuid(nobody, nobody, nobody);
}

}  // namespace

void inspect_drive(const std::filesystem::path& path, bool scan) {
  const Drive drive(path, {.read_only = true});
  nlohmann::ordered_json report{{"size", drive.size()}, {"direct", drive.has_direct_io()}};
  if (const auto disk = drive.disk()) report["disk"] = disk->name;
  // is_in_use() briefly opens the device exclusively, which could make a concurrent mount fail. Unlabelled
  // devices may be unrelated to akv, so they are tested only during a scan.
  if (scan || drive.id() != 0) report["in_use"] = drive.is_in_use();
  std::uint64_t owned = kSuperblockBytes;
  auto data_at = drive.id() == 0 ? drive.find_data(0, std::min(owned, drive.size())) : std::nullopt;
  if (drive.id() != 0) report["id"] = drive.id();
  if (const auto& label = drive.label()) {
    owned = drive.size();  // If the label is damaged, assume that the card owns the whole drive.
    const bool is_other_version = label->version != kFileVersion;
    if (is_other_version) report["other_format"] = describe_other_version(*label);
    if (is_other_version || label->crc == superblock_crc(*label)) {
      owned = std::min(owned, label->capacity);
      check_serial(nvme::trimmed(label->serial));
      report["serial"] = nvme::trimmed(label->serial);
      report["format_number"] = label->format_number;
      report["width"] = label->drives;
      report["capacity"] = label->capacity;
      if (label->align != kDirectAlign) report["direct"] = false;
      report["aligned"] = label->align == kDirectAlign;
      report["epoch"] = label->epoch;
      report["watermark"] = label->watermark;
      if (label->max_age_s != 0) report["max_age"] = label->max_age_s;
      report["fits_rdma"] = label->max_value_bytes <= kMaxRdmaTransferBytes;
      if (const auto limit = growth_limit(*label)) report["growth_limit"] = *limit;
    }
  }
  if (scan && !data_at) data_at = scan_from(drive, round_up(owned, kDirectAlign));
  if (data_at) report["data_at"] = *data_at;
  std::cout << report.dump() << "\n";
}

void count_card(const std::vector<std::filesystem::path>& paths) {
  std::vector<std::unique_ptr<Drive>> drives;
  drives.reserve(paths.size());
  for (const auto& path : paths)
    drives.push_back(std::make_unique<Drive>(path, Drive::OpenOptions{.read_only = true}));
  become_nobody();
  const CardFile file(read_only_set(std::move(drives)));
  auto counting = std::async(kThreadIfPossible, count_values, std::cref(file));
  std::uint64_t bytes_read = 0;
  while (counting.wait_for(std::chrono::seconds(1)) == std::future_status::timeout) {
    if (std::exchange(bytes_read, file.bytes_read()) != file.bytes_read()) std::cout << ".\n" << std::flush;
  }
  const ValueCount count = counting.get();
  std::cout << nlohmann::ordered_json{{"values", count.values}, {"bytes", count.bytes}}.dump() << "\n";
}

void label_drive(const std::filesystem::path& path, std::uint64_t id, int descriptor, bool force) {
  Drive drive(path, {.force = force, .descriptor = descriptor});
  if (drive.id() != 0 && !force) throw std::runtime_error("file " + path.string() + " already has a label");
  drive.require_blank();
  if (!force) drive.disable_copy_on_write();
  drive.set_id(id);
  drive.write_label({.drives = 0});
}

void mark_drive(const std::filesystem::path& path, std::uint64_t watermark, int descriptor) {
  Drive drive(path, {.descriptor = descriptor});
  auto label = drive.label();
  if (!label || !is_intact(*label))
    throw std::runtime_error("file " + path.string() + " has no label that this release can change");
  if (label->watermark >= watermark) return;
  drive.require_no_remote_card();
  label->watermark = watermark;
  drive.write_label(*label);
}

}  // namespace akv::softcard
