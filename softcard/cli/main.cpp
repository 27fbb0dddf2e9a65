// akv-softcard: a software NVMe-oF KV target (`serve`) and its management commands.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdio>
#include <exception>
#include <functional>
#include <iostream>
#include <nlohmann/json.hpp>
#include <system_error>
#include <thread>

#include "base/clock.hpp"
#include "base/release.hpp"
#include "nvme/rdma.hpp"
#include "softcard/cli/cgroup.hpp"
#include "softcard/cli/control.hpp"
#include "softcard/cli/inspect.hpp"
#include "softcard/cli/memory_plan.hpp"
#include "softcard/cli/options.hpp"
#include "softcard/cli/serve.hpp"
#include "softcard/cli/state_dir.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/store/file_format.hpp"

namespace {

using namespace akv::softcard;
using akv::Address;
using Json = nlohmann::ordered_json;

constexpr const char* kDefaultStateDir = "/run/akv/cards";
constexpr auto kStopTimeout = std::chrono::seconds(15);
constexpr int kUsageError = 2;
constexpr std::uint64_t kMinCapacity = std::uint64_t{64} << 10U;
constexpr std::uint64_t kMinValueBytes = std::uint64_t{4} << 10U;
constexpr std::uint64_t kMinCapsuleBytes = std::uint64_t{4} << 10U;
constexpr std::uint64_t kMaxCapsuleBytes = kMaxH2cDataBytes;  // limits head-of-line blocking
constexpr std::uint64_t kMaxValueBytes = std::uint64_t{1} << 30U;

// Raw command-line values, validated by to_options().
struct ServeArguments {
  std::string id;
  std::string serial;
  std::string nqn;
  std::vector<std::string> listen;
  std::string uuid;
  std::string state_dir{kDefaultStateDir};
  std::string capacity;
  std::vector<std::string> files;
  std::vector<std::tuple<std::string, int, std::uint64_t>> open_drives;
  std::vector<std::pair<std::string, std::string>> absent_drives;
  std::chrono::seconds::rep drive_wait_s{kDefaultDriveWait.count()};
  bool reuse_drives{false};
  std::vector<std::string> discard_tokens;
  std::vector<std::uint64_t> discarded_formats;
  std::string unconfirmed_change;
  std::uint64_t epoch{0};
  std::string watermark_file;
  bool direct{false};
  bool print_min_memory{false};
  double dwpd{kDefaultDwpd};
  double dwpd_share{1};
  std::uint16_t file_readers{8};
  std::uint64_t max_keys{0};
  std::string index_memory;
  std::chrono::seconds::rep share_timeout_s{akv::kDefaultShareTimeout.count()};
  std::chrono::seconds::rep max_age_s{0};
  std::string max_value{std::to_string(kDefaultMaxValueBytes >> 20U) + "M"};
  std::string in_capsule{"260K"};
  std::string buffer_memory{"1G"};
  std::string memory_limit;
  unsigned rdma_descriptors{akv::nvme::KeyedSgl::kMaxBlocks};
  std::uint16_t threads{0};
  std::uint16_t max_queues{64};
  std::uint32_t max_connections{kDefaultMaxConnections};
  std::string digests{"allow"};
  std::uint32_t handshake_timeout_ms{5000};
  std::uint32_t stall_timeout_ms{30000};
  std::vector<std::string> dhchap_secret_files;
  std::string dhchap_ctrl_secret_file;
  bool insecure_no_auth{false};
  bool allow_plain_tcp{false};
};

void add_state_dir(CLI::App& command, std::string& state_dir) {
  command.add_option("--state-dir", state_dir, "Directory of the host's card records")
      ->envname("AKV_SOFTCARD_STATE_DIR")
      ->capture_default_str();
}

void add_basic_options(CLI::App& serve, ServeArguments& arguments) {
  serve.add_option("--id", arguments.id, "Name of the card on this host, such as xdp0")->required();
  serve.add_option("--serial", arguments.serial, "Serial number of the subsystem: the card's identity")
      ->required();
  serve.add_option("--nqn", arguments.nqn, "NVMe qualified name of the subsystem")->required();
  serve.add_option("--listen", arguments.listen,
                   "ADDRESS:PORT or rdma://ADDRESS:PORT; required, repeatable; port 0 selects a free port");
  serve
      .add_option("--capacity", arguments.capacity,
                  "Capacity in bytes (K, M, G or T suffix), per drive with --file; a full card evicts")
      ->required();
  serve.add_option("--uuid", arguments.uuid, "UUID of the namespace (default: derived from NQN and serial)");
  add_state_dir(serve, arguments.state_dir);
}

void add_drive_options(CLI::App& serve, ServeArguments& arguments) {
  auto* const file = serve.add_option(
      "--file", arguments.files,
      "Backing file or block device; repeat to stripe over several (default: keep values in memory)");
  serve
      .add_option("--open-drive", arguments.open_drives,
                  "For a supervisor: open this --file through an inherited descriptor, and label it with ID")
      ->type_name("PATH FD ID")
      ->needs(file);
  serve
      .add_option("--absent-drive", arguments.absent_drives,
                  "For a supervisor: do not open this --file, but wait for it and report REASON")
      ->type_name("PATH REASON")
      ->needs(file);
  serve
      .add_option(
          "--drive-wait-s", arguments.drive_wait_s,
          "Time for which a drive may be missing, failed or stalled before the card starts empty without it")
      ->check(CLI::Range(0, 86400))
      ->capture_default_str();
  serve
      .add_flag("--reuse-drives", arguments.reuse_drives,
                "Also accept a --file that belongs to another card, unless that card is running")
      ->needs(file);
  serve
      .add_option("--discard-blocks", arguments.discard_tokens,
                  "Confirm the one change for which a refused start has printed this token")
      ->type_name("TOKEN")
      ->delimiter(',');
  serve
      .add_option("--discarded-format", arguments.discarded_formats,
                  "For a supervisor: start empty on drives with this format number")
      ->needs(file);
  serve.add_option("--unconfirmed-change", arguments.unconfirmed_change,
                   "For a supervisor: report this token of --discard-blocks in the card's record");
  serve.add_option("--epoch", arguments.epoch, "Serve no values that were stored with another number")
      ->needs(file)
      ->capture_default_str();
  serve
      .add_option("--watermark-file", arguments.watermark_file,
                  "Serve no values if the number in this file is lower than during the previous run")
      ->needs(file);
  serve.add_flag("--direct", arguments.direct, "Bypass the page cache (O_DIRECT); requires --file");
  serve
      .add_option("--dwpd", arguments.dwpd,
                  "Drive writes per day that the whole drive of a --file is rated for; more raise an alarm")
      ->capture_default_str();
  serve
      .add_option("--dwpd-share", arguments.dwpd_share,
                  "This card's part of the drives' rating, if other cards use the same drives")
      ->capture_default_str();
  serve
      .add_option("--file-readers", arguments.file_readers,
                  "Threads per drive that retry failed reads, and read when a queue is full")
      ->check(CLI::Range(1, 256))
      ->capture_default_str();
}

void add_store_options(CLI::App& serve, ServeArguments& arguments) {
  serve
      .add_option("--max-keys", arguments.max_keys,
                  "Key limit with --file; each key uses about 200 bytes of RAM (default: capacity / 16K, at "
                  "least 65536)")
      ->check(CLI::Range(std::uint64_t{1024}, std::uint64_t{1} << 31U));
  serve
      .add_option("--index-memory", arguments.index_memory,
                  "Lower the default of --max-keys so that the index fits into this many bytes")
      ->excludes("--max-keys");
  serve
      .add_option("--share-timeout-s", arguments.share_timeout_s,
                  "Idle time after which a fair share no longer protects a block; 0 turns shares off")
      ->check(CLI::Range(0, 365 * 86400))
      ->capture_default_str();
  serve
      .add_option("--max-age", arguments.max_age_s,
                  "Erase every value, even a deleted one, within this time of its Store (default: no limit)")
      ->type_name("SECONDS")
      ->check(CLI::Range(std::chrono::seconds::rep{1}, kLongestMaxAge.count()));
  serve
      .add_option("--max-value", arguments.max_value,
                  "Maximum value size in bytes; at most 8M is used with RDMA")
      ->capture_default_str();
}

void add_connection_options(CLI::App& serve, ServeArguments& arguments) {
  serve
      .add_option("--in-capsule", arguments.in_capsule,
                  "TCP in-capsule data limit in bytes; larger stores use R2T")
      ->capture_default_str();
  serve.add_option("--rdma-descriptors", arguments.rdma_descriptors, "Host buffers per RDMA command (MSDBD)")
      ->check(CLI::Range(1, int{akv::nvme::KeyedSgl::kMaxBlocks}))
      ->capture_default_str();
  serve
      .add_option("--threads", arguments.threads,
                  "Threads that serve connections (default: the CPUs that the card may use, at most 32)")
      ->envname("AKV_SOFTCARD_THREADS")
      ->check(CLI::Range(1, 256));
  serve.add_option("--max-queues", arguments.max_queues, "Maximum I/O queues per controller")
      ->check(CLI::Range(1, 1024))
      ->capture_default_str();
  serve
      .add_option("--max-connections", arguments.max_connections,
                  "Maximum connections from all hosts; a gateway needs one per worker and one more")
      ->check(CLI::Range(2, 1 << 20))
      ->capture_default_str();
}

void add_memory_options(CLI::App& serve, ServeArguments& arguments) {
  serve
      .add_option("--buffer-memory", arguments.buffer_memory,
                  "Maximum memory for values in transit, in bytes")
      ->capture_default_str();
  serve.add_option("--memory-limit", arguments.memory_limit,
                   "Memory limit of the whole card in bytes; a lower cgroup limit takes precedence");
  serve.add_flag("--print-min-memory", arguments.print_min_memory,
                 "Print the lowest --memory-limit for these options, and exit");
}

void add_protocol_options(CLI::App& serve, ServeArguments& arguments) {
  serve.add_option("--digests", arguments.digests, "Allow or require header and data digests")
      ->check(CLI::IsMember({"allow", "require"}))
      ->capture_default_str();
  serve
      .add_option("--handshake-timeout-ms", arguments.handshake_timeout_ms,
                  "Timeout from accept to the end of Connect and authentication")
      ->check(CLI::Range(10, 600000))
      ->capture_default_str();
  serve
      .add_option("--stall-timeout-ms", arguments.stall_timeout_ms, "Timeout for each PDU or MiB transferred")
      ->check(CLI::Range(10, 600000))
      ->capture_default_str();
}

void add_authentication_options(CLI::App& serve, ServeArguments& arguments) {
  auto* const secret =
      serve.add_option("--dhchap-secret-file", arguments.dhchap_secret_files,
                       "File with the DH-HMAC-CHAP secret that hosts must have; repeat to accept several");
  serve
      .add_option(
          "--dhchap-ctrl-secret-file", arguments.dhchap_ctrl_secret_file,
          "File with the secret that proves this card's identity (default: derived from the host secret)")
      ->needs(secret);
  serve
      .add_flag("--insecure-no-auth", arguments.insecure_no_auth,
                "Serve a non-loopback address without authentication")
      ->excludes(secret);
  serve.add_flag("--allow-plain-tcp", arguments.allow_plain_tcp,
                 "With a secret, also accept other hosts that do not use TLS");
}

void add_serve(CLI::App& app, ServeArguments& arguments) {
  auto& serve = *app.add_subcommand("serve", "Run one card until SIGTERM");
  add_basic_options(serve, arguments);
  add_drive_options(serve, arguments);
  add_store_options(serve, arguments);
  add_connection_options(serve, arguments);
  add_memory_options(serve, arguments);
  add_protocol_options(serve, arguments);
  add_authentication_options(serve, arguments);
}

struct ListArguments {
  std::string state_dir{kDefaultStateDir};
  bool json{false};
};

void add_list(CLI::App& app, ListArguments& arguments) {
  auto& list = *app.add_subcommand("list", "List the cards of this host, running or stopped");
  list.add_flag("--json", arguments.json, "Print JSON");
  add_state_dir(list, arguments.state_dir);
}

struct CtlArguments {
  std::string state_dir{kDefaultStateDir};
  std::string id;
  std::string command;
  std::vector<std::string> words;
};

void add_ctl(CLI::App& app, CtlArguments& arguments) {
  auto& ctl = *app.add_subcommand("ctl", "Show statistics, stop a card or inject faults");
  add_state_dir(ctl, arguments.state_dir);
  ctl.add_option("--id", arguments.id, "Card ID")->required();
  ctl.add_option("command", arguments.command, "stats, stop or fault")
      ->required()
      ->check(CLI::IsMember({"stats", "stop", "fault"}));
  ctl.add_option("words", arguments.words,
                 "fault list | fault clear | fault OPERATION KIND [NAME=VALUE ...]");
}

struct ForgetArguments {
  std::string state_dir{kDefaultStateDir};
  std::string serial;
};

void add_forget(CLI::App& app, ForgetArguments& arguments) {
  auto& forget = *app.add_subcommand("forget", "Remove a stopped card from the list");
  add_state_dir(forget, arguments.state_dir);
  forget.add_option("serial", arguments.serial, "Serial number of the card")->required();
}

struct DriveArguments {
  std::string path;
  std::vector<std::string> paths;
  bool scan{false};
  int descriptor{-1};
  bool force{false};
  std::uint64_t id{0};
  std::uint64_t watermark{0};
};

void add_drive_commands(CLI::App& app, DriveArguments& arguments) {
  auto& inspect = *app.add_subcommand("inspect", "Describe a drive and its label as JSON");
  inspect.add_option("path", arguments.path, "File or block device")->required();
  inspect.add_flag("--scan", arguments.scan, "Also search the space that no card owns for other data");
  auto& count = *app.add_subcommand("count", "Count the values on the drives of one card, as JSON");
  count.add_option("paths", arguments.paths, "All files or block devices of the card")->required();
  auto& label =
      *app.add_subcommand("label", "Give a blank drive an ID, by which `akv serve` finds the drive");
  label.add_option("path", arguments.path, "File or block device")->required();
  label.add_option("id", arguments.id, "A positive 64-bit number")->required()->check(CLI::PositiveNumber);
  label.add_option("--descriptor", arguments.descriptor,
                   "For a supervisor: the drive's inherited descriptor");
  label.add_flag("--force", arguments.force, "Also accept a drive with data, which a card then overwrites");
  auto& mark = *app.add_subcommand("mark", "Record a clear on the drive of a stopped card");
  mark.add_option("path", arguments.path, "File or block device")->required();
  mark.add_option("watermark", arguments.watermark, "The number in the card's --watermark-file")->required();
  mark.add_option("--descriptor", arguments.descriptor, "For a supervisor: the drive's inherited descriptor");
}

Address listen_address(const std::string& text) {
  try {
    return Address::parse(text);
  } catch (const std::invalid_argument& error) {
    throw std::invalid_argument(std::string("listen ") + error.what());
  }
}

std::uint64_t size_between(const char* option, const std::string& text, std::uint64_t minimum,
                           std::uint64_t maximum, const char* rule) {
  const auto size = parse_bytes(option, text);
  if (size >= minimum && size <= maximum) return size;
  throw std::invalid_argument(std::string(option) + " '" + text + "' must be " + rule);
}

// Parses --in-capsule. The size must be a multiple of 16 bytes, the unit in which Identify reports it
// (IOCCSZ).
std::uint32_t capsule_size(const std::string& text) {
  constexpr const char* rule = "4K to 1M, a multiple of 16 bytes";
  const auto size = size_between("in-capsule", text, kMinCapsuleBytes, kMaxCapsuleBytes, rule);
  if (size % 16 == 0) return static_cast<std::uint32_t>(size);
  throw std::invalid_argument("in-capsule '" + text + "' must be " + rule);
}

std::vector<std::filesystem::path> drive_paths(const std::vector<std::string>& names) {
  if (names.size() > akv::kMaxDrives)
    throw std::invalid_argument("file: a card has at most " + std::to_string(akv::kMaxDrives) + " drives");
  std::vector<std::filesystem::path> paths;
  for (const auto& name : names) {
    if (name.empty()) throw std::invalid_argument("file: the name is empty");
    const auto path = std::filesystem::absolute(name);
    if (std::ranges::count(paths, path) > 0) throw std::invalid_argument("file " + name + " is named twice");
    paths.push_back(path);
  }
  return paths;
}

std::vector<Address> listen_addresses(const ServeArguments& arguments) {
  if (arguments.listen.empty() && !arguments.print_min_memory)
    throw std::invalid_argument("--listen is required");
  std::vector<Address> addresses;
  for (const auto& text : arguments.listen) {
    const auto& address = addresses.emplace_back(listen_address(text));
    if (!address.is_loopback() && arguments.dhchap_secret_files.empty() && !arguments.insecure_no_auth) {
      throw std::invalid_argument(
          "listen " + address.short_text() +
          " is open to other hosts; add --dhchap-secret-file (see `akv-nvme gen-dhchap-key`), or "
          "--insecure-no-auth to let anyone read and write the card");
    }
  }
  return addresses;
}

void apply_drive_options(const ServeArguments& arguments, CardConfig& card) {
  card.files = drive_paths(arguments.files);
  for (const auto& [path, descriptor, id] : arguments.open_drives)
    card.supplied[path] = {.descriptor = descriptor, .id = id};
  for (const auto& [path, reason] : arguments.absent_drives)
    card.supplied[path] = {.absence = reason};
  card.drive_wait = std::chrono::seconds(arguments.drive_wait_s);
  card.reuse_drives = arguments.reuse_drives;
  card.epoch = arguments.epoch;
  card.watermark_file = arguments.watermark_file;
  if (arguments.direct && card.files.empty()) throw std::invalid_argument("direct requires --file");
  card.direct = arguments.direct;
  const bool valid_dwpd = arguments.dwpd >= 0.01 && arguments.dwpd <= 100'000;  // CLI::Range accepts NaN
  if (!valid_dwpd) throw std::invalid_argument("dwpd must be 0.01 to 100000");
  card.dwpd = arguments.dwpd;
  const bool valid_share = arguments.dwpd_share > 0 && arguments.dwpd_share <= 1;
  if (!valid_share) throw std::invalid_argument("dwpd-share must be above 0, and at most 1");
  card.dwpd_share = arguments.dwpd_share;
  card.file_readers = arguments.file_readers;
}

// Requires that `card.capacity` and `card.files` are set.
void apply_store_options(const ServeArguments& arguments, CardConfig& card) {
  card.max_keys = arguments.max_keys;
  if (!arguments.index_memory.empty()) {
    const auto keys = parse_bytes("index-memory", arguments.index_memory) / index_memory(1);
    card.max_keys =
        std::clamp(keys, default_max_keys(0), default_max_keys(card.capacity * card.files.size()));
  }
  card.share_timeout = std::chrono::seconds(arguments.share_timeout_s);
  card.max_age = std::chrono::seconds(arguments.max_age_s);
  card.max_value_bytes = static_cast<std::uint32_t>(
      size_between("max-value", arguments.max_value, kMinValueBytes, kMaxValueBytes, "4K to 1G"));
}

ServeOptions to_options(const ServeArguments& arguments) {
  check_card_id(arguments.id);
  check_serial(arguments.serial);
  check_nqn(arguments.nqn);
  ServeOptions options{.card = {}, .listen = listen_addresses(arguments), .state_dir = arguments.state_dir};
  options.discard_tokens = arguments.discard_tokens;
  options.discarded_formats = arguments.discarded_formats;
  if (!arguments.unconfirmed_change.empty()) options.unconfirmed_change = arguments.unconfirmed_change;
  auto& card = options.card;
  card.id = arguments.id;
  card.serial = arguments.serial;
  card.nqn = arguments.nqn;
  card.uuid = arguments.uuid.empty() ? derive_uuid(card.nqn, card.serial) : parse_uuid(arguments.uuid);
  card.capacity = size_between("capacity", arguments.capacity, kMinCapacity, UINT64_MAX, "at least 64K");
  apply_drive_options(arguments, card);
  apply_store_options(arguments, card);
  card.in_capsule_bytes = capsule_size(arguments.in_capsule);
  card.rdma_descriptors = static_cast<std::uint8_t>(arguments.rdma_descriptors);
  card.threads = arguments.threads != 0 ? arguments.threads : default_threads();
  card.max_queues = arguments.max_queues;
  card.max_connections = arguments.max_connections;
  card.buffer_bytes = parse_bytes("buffer-memory", arguments.buffer_memory);
  options.memory_limit = cgroup_memory_limit();
  if (!arguments.memory_limit.empty()) {
    const auto limit = parse_bytes("memory-limit", arguments.memory_limit);
    options.memory_limit = std::min(limit, options.memory_limit.value_or(limit));
  }
  for (const auto& path : arguments.dhchap_secret_files)
    card.secrets.hosts.push_back(akv::nvme::dhchap::Secret::load(path));
  if (!arguments.dhchap_ctrl_secret_file.empty())
    card.secrets.controller = akv::nvme::dhchap::Secret::load(arguments.dhchap_ctrl_secret_file);
  card.allow_plain_tcp = arguments.allow_plain_tcp;
  card.require_digests = arguments.digests == "require";
  card.handshake_timeout = std::chrono::milliseconds(arguments.handshake_timeout_ms);
  card.stall_timeout = std::chrono::milliseconds(arguments.stall_timeout_ms);
  return options;
}

const char* state_of(const CardRecord& card) {
  return card.is_serving() ? "running" : "stopped";
}

// Returns the records of the host's cards. Throws std::runtime_error if a running card's record is
// unreadable, because the cluster service would treat an omitted card as removed.
std::vector<CardRecord> load_cards(const std::string& state_dir) {
  auto listed = list_cards(state_dir);
  for (const auto& unreadable : listed.unreadable) {
    if (unreadable.running) throw std::runtime_error(unreadable.message);
    std::cerr << "akv-softcard: " << unreadable.message << "\n";
  }
  return std::move(listed.cards);
}

void print_cards(const std::string& state_dir, bool json) {
  const auto cards = load_cards(state_dir);
  if (json) {
    Json list = Json::array();
    for (const auto& card : cards) {
      list.push_back(to_json(card));
      list.back()["state"] = state_of(card);
    }
    std::cout << Json{{"cards", list}}.dump(2) << "\n";
    return;
  }
  std::printf("%-16s %-20s %-8s %-24s %s\n", "ID", "SERIAL", "STATE", "ADDRESS", "NQN");
  for (const auto& card : cards) {
    std::string address = card.addresses.empty() ? "-" : "";
    for (const auto& listener : card.addresses)
      address.append(address.empty() ? "" : ",").append(listener.short_text());
    std::printf("%-16s %-20s %-8s %-24s %s\n", card.id.c_str(), card.serial.c_str(), state_of(card),
                address.c_str(), card.nqn.c_str());
    if (card.drive_error) std::printf("  drive failed: %s\n", card.drive_error->c_str());
    if (card.unconfirmed_change)
      std::printf("  a change awaits --discard-blocks %s\n", card.unconfirmed_change->c_str());
    for (const auto& warning : card.drive_warnings)
      std::printf("  drive %s: %s\n", warning.drive.c_str(), warning.reason.c_str());
  }
}

// Builds the control request. Parses faults locally so that mistakes are usage errors.
std::string control_line(const std::string& command, const std::vector<std::string>& words) {
  if (command != "fault") {
    if (!words.empty())
      throw std::invalid_argument(command + ": unexpected argument '" + words.front() + "'");
    return command;
  }
  std::string rest;
  for (const auto& word : words)
    rest.append(rest.empty() ? "" : " ").append(word);
  if (rest != "list" && rest != "clear") static_cast<void>(parse_fault(rest));
  return "fault " + rest;
}

void control_card(const std::string& state_dir, const std::string& id, const std::string& command) {
  const auto socket = connect_control(state_dir, id);
  const auto response = control_request(socket.get(), command);
  if (command != "stop") {
    if (const auto parsed = Json::parse(response); parsed.contains("error")) {
      throw std::runtime_error(parsed["error"].get<std::string>());
    }
    std::cout << response << "\n";
    return;
  }
  const akv::Deadline deadline(akv::monotonic_now(), kStopTimeout);
  while (is_card_running(state_dir, id)) {
    if (deadline.passed(akv::monotonic_now()))
      throw std::runtime_error("card " + id + " did not stop within 15 s");
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
  }
  std::cout << Json{{"id", id}, {"state", "stopped"}}.dump() << "\n";
}

// Runs the card, and adds a remedy to errors about exhausted threads or memory. std::thread reports the
// thread limit only as EAGAIN.
void serve_or_explain(const ServeOptions& options) {
  try {
    serve_card(options);
  } catch (const std::system_error& error) {
    if (error.code() != std::errc::resource_unavailable_try_again) throw;
    throw std::runtime_error(std::string("cannot start a thread (") + error.what() +
                             "); raise the container's pids limit, TasksMax or `ulimit -u`, or lower "
                             "--threads and --file-readers");
  } catch (const std::bad_alloc&) {
    throw std::runtime_error("out of memory; raise the memory limit, or lower --capacity or --max-keys");
  }
}

// Returns the remedy to append to an error about a full or read-only file system, or "" for other errors.
const char* disk_fix(const std::error_code& code) {
  switch (code.value()) {
    case ENOSPC:
      return "; free space or inodes on its file system";
    case EDQUOT:
      return "; free space on its file system, or raise the quota";
    case EROFS:
      return "; mount its file system read-write";
    case EFBIG:
      return "; raise the limit on file sizes (ulimit -f)";
    default:
      return "";
  }
}

int run(const std::function<void()>& command) {
  try {
    command();
    return 0;
  } catch (const std::invalid_argument& error) {
    std::cerr << "akv-softcard: " << error.what() << "\n";
    return kUsageError;
  } catch (const std::system_error& error) {
    std::cerr << "akv-softcard: " << error.what() << disk_fix(error.code()) << "\n";
    return 1;
  } catch (const std::exception& error) {
    std::cerr << "akv-softcard: " << error.what() << "\n";
    return 1;
  }
}

}  // namespace

int main(int argc, char** argv) {
  CLI::App app{"Software card: an NVMe-oF target with one key-value namespace"};
  app.set_version_flag("--version", akv::program_version("akv-softcard") + " (card format " +
                                        std::to_string(akv::softcard::kFileVersion) + ")");
  app.require_subcommand(1);
  ServeArguments serve;
  add_serve(app, serve);
  // Each subcommand has its own `state_dir`. CLI11 applies the environment variable to every subcommand,
  // which would overwrite a shared value that was given on the command line.
  ListArguments list;
  add_list(app, list);
  CtlArguments ctl;
  add_ctl(app, ctl);
  ForgetArguments forget;
  add_forget(app, forget);
  DriveArguments drive;
  add_drive_commands(app, drive);

  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : kUsageError;
  }
  if (app.got_subcommand("list")) return run([&] { print_cards(list.state_dir, list.json); });
  if (app.got_subcommand("ctl"))
    return run([&] { control_card(ctl.state_dir, ctl.id, control_line(ctl.command, ctl.words)); });
  if (app.got_subcommand("forget")) return run([&] { forget_card(forget.state_dir, forget.serial); });
  if (app.got_subcommand("inspect")) return run([&] { inspect_drive(drive.path, drive.scan); });
  if (app.got_subcommand("count")) return run([&] { count_card(drive_paths(drive.paths)); });
  if (app.got_subcommand("label"))
    return run([&] { label_drive(drive.path, drive.id, drive.descriptor, drive.force); });
  if (app.got_subcommand("mark"))
    return run([&] { mark_drive(drive.path, drive.watermark, drive.descriptor); });
  if (serve.print_min_memory)
    return run([&] { std::cout << min_card_memory(to_options(serve).card) << "\n"; });
  return run([&] { serve_or_explain(to_options(serve)); });
}
