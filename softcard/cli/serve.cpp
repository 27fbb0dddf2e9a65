#include "softcard/cli/serve.hpp"

#include <linux/magic.h>
#include <malloc.h>
#include <sys/resource.h>
#include <sys/vfs.h>
#include <sysexits.h>

#include <algorithm>
#include <chrono>
#include <fstream>
#include <functional>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <utility>
#include <vector>

#include "base/disposal.hpp"
#include "base/erasure.hpp"
#include "base/events.hpp"
#include "base/reactor.hpp"
#include "base/release.hpp"
#include "softcard/cli/confirmation.hpp"
#include "softcard/cli/control.hpp"
#include "softcard/cli/memory_plan.hpp"
#include "softcard/cli/options.hpp"
#include "softcard/cli/state_dir.hpp"
#include "softcard/cli/stop_signals.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/store/async_store.hpp"
#include "softcard/store/drive_monitor.hpp"
#include "softcard/store/file_store.hpp"
#include "softcard/store/memory_store.hpp"
#include "softcard/store/trusted_path.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

// Reserved for the listener, control socket, epoll and logs.
constexpr rlim_t kSpareDescriptors = 64;
constexpr rlim_t kDescriptorsPerDrive = 2;
// Reserved for the reactor and the AsyncStore of each thread other than the main thread.
constexpr rlim_t kDescriptorsPerThread = 6;
// The card exits if its shutdown takes longer than this, which loses no more data than SIGKILL would.
// `ctl stop` waits longer than this timeout.
constexpr std::chrono::seconds kShutdownTimeout{12};
// The card warns if its index is too small to fill the drives with values of this size.
constexpr std::uint64_t kSmallBlockBytes = std::uint64_t{128} << 10U;

// Makes malloc reuse large buffers. Otherwise every value is mmap()ed, and the page faults take as long as
// copying the value. All threads share one arena, because each additional arena would permanently retain its
// peak memory.
void tune_malloc() {
  constexpr int mmap_threshold = 1 << 30;
  constexpr int trim_threshold = 1 << 28;
  ::mallopt(M_MMAP_THRESHOLD, mmap_threshold);
  ::mallopt(M_TRIM_THRESHOLD, trim_threshold);
  ::mallopt(M_ARENA_MAX, 1);
}

bool uses_rdma(const ServeOptions& options) {
  return std::ranges::find(options.listen, Transport::rdma, &Address::transport) != options.listen.end();
}

bool uses_tls(const ServeOptions& options) {
  return !options.card.secrets.hosts.empty() &&
         std::ranges::any_of(options.listen, [](const Address& address) {
           return address.transport() == Transport::tcp && !address.is_loopback();
         });
}

bool is_on_tmpfs(const std::filesystem::path& file) {
  std::error_code ignored;  // any error is reported later, when the file is opened
  const auto status = std::filesystem::status(file, ignored);
  if (std::filesystem::is_block_file(status)) return false;
  const auto path = std::filesystem::exists(status) ? file : std::filesystem::absolute(file).parent_path();
  struct statfs filesystem{};
  return ::statfs(path.c_str(), &filesystem) == 0 && filesystem.f_type == TMPFS_MAGIC;
}

// Lowers the card's key, buffer and connection limits so that the card fits into `limit` bytes.
void fit_memory_limit(CardConfig& card, std::uint64_t limit, bool rdma, bool tls) {
  const bool file_in_memory = std::ranges::any_of(card.files, is_on_tmpfs);
  const auto plan =
      plan_memory(card, {.limit = limit, .rdma = rdma, .tls = tls, .file_in_memory = file_in_memory});
  log_event(Level::info, "memory_planned",
            {{"limit", limit},
             {"max_keys", plan.max_keys},
             {"buffer_memory", plan.buffer_bytes},
             {"max_connections", plan.max_connections}});
  const auto capacity = card.capacity * card.files.size();
  const auto useful_keys = capacity / kSmallBlockBytes;
  if (card.max_keys == 0 && plan.max_keys < useful_keys) {
    log_event(
        Level::warning, "index_memory_low",
        {{"min_mean_value_bytes", capacity / plan.max_keys},
         {"missing_bytes", index_memory(useful_keys - plan.max_keys)},
         {"fix", "raise the memory limit; otherwise small values fill the index before the drive is full"}});
  }
  card.max_keys = plan.max_keys;
  card.buffer_bytes = plan.buffer_bytes;
  card.max_connections = plan.max_connections;
  set_process_memory_limits(plan.process);
}

// Returns the descriptors of one gateway I/O queue with local reads, and of one local write.
rlim_t descriptors_per_reader(const CardConfig& card) {
  return card.files.size() + 1 + nvme::ValueSource::kDescriptors;
}

// Returns the number of gateway I/O queues that can use local reads, which is also the number of local writes
// that can wait for their copy. Their descriptors must fit into a quarter of the hard RLIMIT_NOFILE.
std::uint32_t fit_local_readers(const CardConfig& card) {
  rlimit limit{};
  if (!card.direct || ::getrlimit(RLIMIT_NOFILE, &limit) != 0) return 0;
  return static_cast<std::uint32_t>(
      std::min<rlim_t>(kMaxLocalReaders, limit.rlim_max / 4 / descriptors_per_reader(card)));
}

// Raises the soft RLIMIT_NOFILE, and returns the number of connections that fit within it. A card that ran
// out of descriptors could answer neither a Connect nor a request on its control socket.
std::uint32_t fit_connection_limit(const ServeOptions& options) {
  const rlim_t each = uses_rdma(options) ? 2 : 1;
  const rlim_t reserved = each * kReservedConnections + kSpareDescriptors +
                          kDescriptorsPerThread * (options.card.threads - 1U) +
                          kDescriptorsPerDrive * options.card.files.size() +
                          fit_local_readers(options.card) * descriptors_per_reader(options.card);
  const rlim_t wanted = each * options.card.max_connections + reserved;
  rlimit limit{};
  if (::getrlimit(RLIMIT_NOFILE, &limit) != 0) return options.card.max_connections;
  const rlimit raised{.rlim_cur = std::min(wanted, limit.rlim_max), .rlim_max = limit.rlim_max};
  if (raised.rlim_cur > limit.rlim_cur && ::setrlimit(RLIMIT_NOFILE, &raised) == 0) limit = raised;
  if (limit.rlim_cur >= wanted) return options.card.max_connections;
  const auto fitting = (std::max(limit.rlim_cur, reserved + 2 * each) - reserved) / each;
  log_event(Level::warning, "descriptor_limit_low",
            {{"limit", limit.rlim_cur}, {"wanted", wanted}, {"max_connections", fitting}});
  return static_cast<std::uint32_t>(fitting);
}

// Returns the card's configuration, reduced to fit the process's descriptor and memory limits.
CardConfig fit_process_limits(const ServeOptions& options) {
  auto card = options.card;
  // The limit also applies to TCP, because a value that was stored over TCP must be readable over RDMA.
  if (uses_rdma(options)) card.max_value_bytes = std::min(card.max_value_bytes, kMaxRdmaTransferBytes);
  card.max_local_readers = fit_local_readers(card);
  card.max_connections = fit_connection_limit(options);
  if (options.memory_limit)
    fit_memory_limit(card, *options.memory_limit, uses_rdma(options), uses_tls(options));
  return card;
}

struct Storage {
  std::unique_ptr<Store> store;
  std::unique_ptr<FileWorkers> workers;  // null for a card in memory
  const CardFile* file{nullptr};

  [[nodiscard]] std::unique_ptr<AsyncStore> open(Reactor& reactor) const {
    if (!workers) return std::make_unique<InlineStore>(*store);
    return std::make_unique<ThreadedStore>(reactor, *workers);
  }
};

// A file that is missing or holds no number counts as 0.
std::optional<std::uint64_t> read_watermark(const CardConfig& card) {
  if (card.watermark_file.empty()) return std::nullopt;
  std::uint64_t watermark = 0;
  return std::ifstream(card.watermark_file) >> watermark ? watermark : 0;
}

CardFileSpec file_spec_of(const CardConfig& card, const ServeOptions& options, const CardRecord& starting,
                          FaultInjector& faults) {
  CardFileSpec spec{.paths = card.files,
                    .serial = card.serial,
                    .capacity = card.capacity,
                    .max_value_bytes = card.max_value_bytes,
                    .max_keys = card.max_keys,
                    .direct = card.direct,
                    .faults = &faults,
                    .supplied = card.supplied,
                    .drive_wait = card.drive_wait,
                    .reuse_drives = card.reuse_drives,
                    .epoch = card.epoch,
                    .watermark = read_watermark(card),
                    .max_age = card.max_age,
                    .discarded_formats = options.discarded_formats,
                    .previous_paths = starting.files};
  spec.before_discard = [spec, tokens = options.discard_tokens](const std::vector<Loss>& losses) {
    require_confirmation(spec, losses, tokens);
  };
  return spec;
}

Storage open_storage(const CardConfig& card, const CardFileSpec& spec) {
  if (card.files.empty()) {
    auto store =
        std::make_unique<MemoryStore>(card.capacity, card.max_value_bytes, card.share_timeout, card.max_age);
    return {std::move(store), nullptr};
  }
  auto store = std::make_unique<FileStore>(spec, card.share_timeout);
  auto workers =
      std::make_unique<FileWorkers>(*store, card.file_readers * store->file().drive_set().drives.size());
  const auto* const file = &store->file();
  return {std::move(store), std::move(workers), file};
}

// `addresses` is empty while the card is starting.
CardRecord record_of(const CardConfig& card, std::vector<Address> addresses) {
  return {.id = card.id,
          .serial = card.serial,
          .nqn = card.nqn,
          .uuid = nvme::format_uuid(card.uuid),
          .addresses = std::move(addresses),
          .running = true};
}

// Returns the record of a card that is not serving yet, which keeps the `files` of the card's last run.
CardRecord starting_record(const ServeOptions& options) {
  require_trusted_path(options.state_dir);
  auto record = record_of(options.card, {});
  for (const CardRecord& previous : list_cards(options.state_dir).cards) {
    if (previous.serial == record.serial) record.files = previous.files;
  }
  return record;
}

// Sets the record's `failed_drives`, and its `drive_error` to "PATH: REASON" for each drive.
void set_failed_drives(CardRecord& record, const std::vector<DriveProblem>& problems) {
  std::string text;
  record.failed_drives.clear();
  for (const DriveProblem& problem : problems) {
    text.append(text.empty() ? "" : "; ").append(problem.drive).append(": ").append(problem.reason);
    record.failed_drives.push_back(problem.drive);
  }
  record.drive_error = problems.empty() ? std::nullopt : std::optional(text);
}

struct StoppedWhileWaiting : std::exception {};

// Opens the storage, and publishes any drives that the card is waiting for in the card's record. Returns
// nullopt if a stop signal arrives during the wait.
std::optional<Storage> wait_for_storage(const CardConfig& card, CardFileSpec spec, CardRecord record,
                                        const CardRegistration& registration, const StopSignals& signals) {
  spec.on_waiting = [&](const std::vector<DriveProblem>& awaited) {
    if (signals.received()) throw StoppedWhileWaiting();
    const auto previous = record.drive_error;
    set_failed_drives(record, awaited);
    const auto& error = record.drive_error;
    if (error == previous) return;
    if (error)
      log_event(Level::warning, "drive_awaited", {{"error", *error}, {"wait_s", card.drive_wait.count()}});
    registration.publish(record);
  };
  try {
    return open_storage(card, spec);
  } catch (const StoppedWhileWaiting&) {
    return std::nullopt;
  }
}

// Drops the failed drives and exits, so that the card can be restarted without them. A new process is
// necessary because threads that are blocked on a hung drive never return.
[[noreturn]] void restart_without(const DriveSet& set, const CardFileSpec& spec,
                                  const std::vector<std::size_t>& dropped) {
  try {
    drop_drives(set, spec, dropped);
    for (const std::size_t position : dropped) {
      log_event(
          Level::error, "drive_dropped",
          {{"path", set.drives[position]->path().string()},
           {"fix", "replace this drive; at its next start, the card is empty and uses its other drives"}});
    }
  } catch (const std::runtime_error& error) {
    log_event(Level::error, "drive_not_dropped", {{"reason", error.what()}});
  }
  exit_at_once(EX_TEMPFAIL);
}

nlohmann::ordered_json to_json(const Fault& fault) {
  nlohmann::ordered_json json{{"fault", fault.id}, {"op", fault.ops}, {"kind", to_string(fault.kind)}};
  json.update({{"after", fault.after}, {"count", fault.count}, {"hits", fault.hits}});
  if (fault.kind == FaultKind::delay) json["ms"] = fault.delay.count();
  if (fault.drive) json["drive"] = *fault.drive;
  return json;
}

// Handles "list", "clear" or a fault specification.
nlohmann::ordered_json handle_fault_command(FaultInjector& faults, const std::string& arguments) {
  if (arguments == "clear") return {{"cleared", faults.clear()}};
  if (arguments != "list") faults.add(parse_fault(arguments));
  nlohmann::ordered_json all = nlohmann::ordered_json::array();
  for (const auto& fault : faults.all())
    all.push_back(to_json(fault));
  return {{"faults", all}};
}

nlohmann::ordered_json card_stats(const CardConfig& card, const Target& target, const CardFile* file) {
  nlohmann::ordered_json stats{{"id", card.id}, {"serial", card.serial}, {"state", "running"}};
  stats.update(target.stats());
  if (file == nullptr) return stats;
  if (const auto& reason = file->drive_set().started_empty) stats["started_empty"] = *reason;
  for (const auto& drive : file->drive_set().drives) {
    stats["drives"].push_back({{"path", drive->path().string()},
                               {"bytes_read", drive->bytes_read()},
                               {"bytes_written", drive->bytes_written()}});
    // The card's record says this too, but cannot be updated if it is on the same volume.
    if (const auto reason = drive->describe_full()) stats["drives"].back()["full"] = *reason;
  }
  return stats;
}

// Returns the record of a serving card, including its failed, slow, full and unused drives.
CardRecord serving_record(const CardConfig& card, const std::vector<Address>& addresses,
                          const Storage& storage, const DriveReport& report) {
  auto record = record_of(card, addresses);
  record.files.assign(card.files.begin(), card.files.end());
  set_failed_drives(record, report.failed);
  record.drive_warnings = report.slow;
  std::ranges::copy(report.full, std::back_inserter(record.drive_warnings));
  if (storage.file != nullptr)
    std::ranges::copy(storage.file->drive_set().unused, std::back_inserter(record.drive_warnings));
  return record;
}

void log_ready(const CardConfig& card, const Address& address, const Store& store) {
  log_event(Level::info, "ready",
            {{"id", card.id},
             {"serial", card.serial},
             {"release", std::string(own_release())},
             {"commit", std::string(own_commit())},
             {"traddr", address.host()},
             {"trsvcid", std::to_string(address.port())},
             {"address", address.short_text()},
             {"port", address.port()},
             {"threads", card.threads},
             {"keys", store.stats().keys}});
}

void run_card(const ServeOptions& options) {
  tune_malloc();
  erases_used_buffers = options.card.max_age.count() != 0;
  const CardConfig card = fit_process_limits(options);
  const CardRecord starting = starting_record(options);
  const CardRegistration registration(options.state_dir, starting);
  Reactor reactor;
  StopSignals signals(reactor, kShutdownTimeout);
  reserve_disposal_thread();  // after `signals`, whose mask the thread must inherit
  FaultInjector faults;
  const auto spec = file_spec_of(card, options, starting, faults);
  auto opened = wait_for_storage(card, spec, starting, registration, signals);
  if (!opened) return;
  Storage& storage = *opened;
  Target target(reactor, card, *storage.store, std::bind_front(&Storage::open, &storage), faults);
  std::vector<Address> addresses;
  for (const auto& address : options.listen)
    addresses.push_back(target.listen(address));
  const ControlServer control(
      reactor, registration.listen_control(),
      {.stats = [&] { return card_stats(card, target, storage.file); },
       .stop = StopSignals::request_stop,
       .fault = [&](const std::string& arguments) { return handle_fault_command(faults, arguments); }});
  // The drives' health is published in the card's record, so that `list` never has to query a card.
  const auto publish = [&](const DriveReport& report) {
    auto record = serving_record(card, addresses, storage, report);
    record.unconfirmed_change = options.unconfirmed_change;
    registration.publish(record);
  };
  publish({});
  std::optional<DriveMonitor> monitor;
  if (storage.file != nullptr) {
    const DriveSet& set = storage.file->drive_set();
    monitor.emplace(set, card.drive_wait,
                    DriveMonitor::Actions{.report = publish,
                                          .drop = std::bind_front(restart_without, std::cref(set), spec),
                                          .watermark = [&] { return read_watermark(card).value_or(0); }});
  }
  log_ready(card, addresses.front(), *storage.store);
  reactor.run();
  faults.clear();
  faults.release();
  target.shut_down();  // waits for pending writes, so injected faults must be released first
  monitor.reset();
  storage.workers.reset();  // The writer may still be copying, and flush() must not run beside it.
  storage.store->flush();
  target.copier().stop();     // The deadline must also cover a copy that a client's memory has stalled.
  signals.cancel_deadline();  // freeing a large card's memory is slow, but cannot hang
  log_event(Level::info, "stopped", {{"id", card.id}, {"serial", card.serial}});
}

// Lists the card as failed until a stop signal arrives.
void stay_stopped(const ServeOptions& options, const DriveProblem& refusal) {
  auto record = starting_record(options);
  set_failed_drives(record, {refusal});
  record.unconfirmed_change = options.unconfirmed_change;
  Reactor reactor;
  const StopSignals signals(reactor, kShutdownTimeout);
  const CardRegistration registration(options.state_dir, record);
  reactor.run();
}

}  // namespace

std::uint64_t min_card_memory(const CardConfig& card) {
  return min_memory_limit(card, std::ranges::any_of(card.files, is_on_tmpfs));
}

void serve_card(const ServeOptions& options) {
  try {
    run_card(options);
  } catch (const UnconfirmedLoss& error) {
    if (!options.card.supplied.empty() || !is_unattended()) throw;
    log_event(Level::error, "change_unconfirmed", {{"reason", error.what()}});
    const Loss& loss = error.losses().front();
    auto previous = previous_layout(options, loss);
    previous.unconfirmed_change = error.token();
    try {
      run_card(previous);
    } catch (const UnconfirmedLoss&) {
      stay_stopped(previous, {loss.drives.front().string(), error.what()});
    }
  }
}

}  // namespace akv::softcard
