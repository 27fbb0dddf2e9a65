// akv-nvme: prints the Identify data of an NVMe-oF subsystem, and creates authentication secrets.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <array>
#include <cstdio>
#include <exception>
#include <fstream>
#include <iostream>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "base/release.hpp"
#include "card/blocking_queue.hpp"
#include "nvme/cache_namespaces.hpp"
#include "nvme/connect.hpp"
#include "nvme/dhchap_crypto.hpp"
#include "nvme/smart_log.hpp"
#include "nvme/tls_psk.hpp"
#include "nvme/uuid.hpp"

namespace {

namespace dhchap = akv::nvme::dhchap;
using Json = nlohmann::ordered_json;

constexpr int kRefused = 1;
constexpr int kUsageError = 2;
constexpr int kUnreachable = 3;

struct Arguments {
  std::string transport{"tcp"};
  std::string traddr;
  std::string trsvcid{"4420"};
  std::string nqn;
  std::string host_nqn;
  std::string dhchap_secret_file;
  std::string dhchap_ctrl_secret_file;
  bool insecure_skip_verify{false};
  bool allow_plain_tcp{false};
  std::uint32_t timeout_ms{3000};
  bool cache_namespaces{false};
  bool json{false};
};

// Derives a stable host ID from /etc/machine-id, so that a target's host allowlist can include this machine.
akv::nvme::Uuid host_id() {
  std::ifstream file("/etc/machine-id");
  std::string id;
  file >> id;
  if (id.size() == 32) {
    for (const std::size_t at : {8U, 13U, 18U, 23U})
      id.insert(at, "-");
  }
  return akv::nvme::parse_uuid(id).value_or(akv::nvme::Uuid{0x61, 0x6B, 0x76});
}

akv::card::Identity to_identity(const Arguments& arguments) {
  if (arguments.nqn.empty() || arguments.nqn.size() > akv::nvme::kNqnMaxBytes) {
    throw std::invalid_argument("nqn must have 1 to 223 bytes");
  }
  const auto id = host_id();
  const std::string host = arguments.host_nqn.empty()
                               ? "nqn.2014-08.org.nvmexpress:uuid:" + akv::nvme::format_uuid(id)
                               : arguments.host_nqn;
  if (host.size() > akv::nvme::kNqnMaxBytes)
    throw std::invalid_argument("host-nqn must have at most 223 bytes");
  return {.host_nqn = host, .host_id = id, .subsystem_nqn = arguments.nqn};
}

using CacheNamespaces = std::vector<akv::nvme::NamespaceLog::Entry>;

struct Subsystem {
  akv::card::SubsystemInfo info;
  std::uint64_t smart_written_bytes{0};  // 0 if not reported
  std::optional<CacheNamespaces> cache_namespaces{};
};

// Returns the bytes written according to the SMART log, or 0 on any failure, so that a card without a working
// SMART log can still be identified.
std::uint64_t read_smart_written_bytes(akv::card::BlockingQueue& admin) {
  using akv::nvme::SmartLog;
  SmartLog log;
  const iovec vector{&log, sizeof log};
  try {
    admin.call({.sqe = akv::nvme::make_get_log_page(SmartLog::kPage, sizeof log),
                .direction = akv::transport::Direction::controller_to_host,
                .data = std::span(&vector, 1)},
               "Get Log Page");
  } catch (const std::runtime_error&) {
    return 0;
  }
  return log.data_units_written * SmartLog::kDataUnitBytes;
}

// Returns nullopt for a software card of an earlier release, and for a card whose list does not end.
std::optional<CacheNamespaces> read_cache_namespaces(akv::card::BlockingQueue& admin) {
  akv::nvme::NamespaceLog log;
  // Allows for namespaces that come and go meanwhile.
  const std::size_t max_pages = 2 * akv::nvme::kMaxCacheNamespaces / log.entries.size();
  const iovec vector{&log, sizeof log};
  CacheNamespaces found;
  for (std::size_t page = 0; page < max_pages; ++page) {
    auto sqe = akv::nvme::make_get_log_page(akv::nvme::NamespaceLog::kPage, sizeof log);
    sqe.cdw12 = log.next_id;
    try {
      admin.call({.sqe = sqe,
                  .direction = akv::transport::Direction::controller_to_host,
                  .data = std::span(&vector, 1)},
                 "Get Log Page");
    } catch (const akv::card::Refused&) {
      break;
    }
    const auto entries = std::span(log.entries).first(std::min<std::size_t>(log.count, log.entries.size()));
    found.insert(found.end(), entries.begin(), entries.end());
    if (log.next_id == 0) return found;
  }
  return std::nullopt;
}

std::string read_secret(const std::string& file) {
  return file.empty() ? "" : dhchap::Secret::load(file).text();
}

Subsystem identify_subsystem(const Arguments& arguments) {
  const akv::card::Identity identity = to_identity(arguments);
  akv::card::BringUp bring_up(identity, {.target = akv::card::BringUpConfig::Target::any_subsystem});
  const akv::Address address(arguments.traddr, arguments.trsvcid, akv::parse_transport(arguments.transport));
  const akv::transport::Authentication authentication{
      .host_secret = read_secret(arguments.dhchap_secret_file),
      .ctrl_secret = read_secret(arguments.dhchap_ctrl_secret_file),
      .insecure_skip_verify = arguments.insecure_skip_verify,
      .allow_plain_tcp = arguments.allow_plain_tcp,
      .psk_identity = {identity.host_nqn, identity.subsystem_nqn}};
  akv::Reactor reactor;
  akv::card::BlockingQueue admin(reactor, {.address = address,
                                           .connect_timeout = std::chrono::milliseconds(arguments.timeout_ms),
                                           .depth = akv::card::kAdminDepth,
                                           .authentication = authentication});
  admin.initialize(bring_up);
  Subsystem subsystem{.info = bring_up.subsystem(), .smart_written_bytes = read_smart_written_bytes(admin)};
  if (arguments.cache_namespaces && subsystem.info.model == akv::nvme::kSoftwareCardModel)
    subsystem.cache_namespaces = read_cache_namespaces(admin);
  return subsystem;
}

std::string hex(const std::array<std::uint8_t, 16>& bytes) {
  std::string text;
  for (const std::uint8_t byte : bytes) {
    char pair[3];
    std::snprintf(pair, sizeof pair, "%02x", byte);
    text += pair;
  }
  return text;
}

// Returns null if the card does not report evictions, and an empty object if it has not evicted yet.
Json to_json(const akv::nvme::EvictionReport& report) {
  using Report = akv::nvme::EvictionReport;
  if (report.signature != Report::kSignature) return {};
  if ((report.flags & Report::kHasEvicted) == 0) return Json::object();
  return {{"idle_ms", report.idle_ms},
          {"ms_since_eviction", report.ms_since_eviction},
          {"lower_bound", (report.flags & Report::kLowerBound) != 0}};
}

// Returns null if the card does not report wear, and only the uptime for a memory-backed card.
Json to_json(const akv::nvme::WearReport& report) {
  if (report.signature != akv::nvme::WearReport::kSignature) return {};
  if (report.rated_dwpd_milli == 0) return {{"uptime_ms", report.uptime_ms}};
  return {{"rated_dwpd", static_cast<double>(report.rated_dwpd_milli) / 1000},
          {"drive_bytes", report.drive_bytes},
          {"written_bytes", report.written_bytes},
          {"stored_bytes", report.stored_bytes},
          {"uptime_ms", report.uptime_ms}};
}

// Returns null if the card has no maximum age.
Json to_json(const akv::nvme::AgeReport& report) {
  if (!report.has_limit()) return {};
  return {{"limit_ms", report.limit_ms},
          {"served_ms", report.served_ms},
          {"oldest_ms", report.oldest_ms},
          {"erase_errno", report.erase_errno}};
}

Json to_json(const CacheNamespaces& namespaces) {
  Json all = Json::array();
  for (const auto& entry : namespaces) {
    all.push_back({{"id", entry.id},
                   {"name", std::string(entry.name.begin(), std::ranges::find(entry.name, '\0'))},
                   {"live_bytes", entry.live_bytes},
                   {"retired_bytes", entry.retired_bytes}});
  }
  return all;
}

// A namespace's name may be incomplete, and so end in the middle of a UTF-8 sequence.
std::string dump(const Json& value) {
  return value.dump(-1, ' ', false, Json::error_handler_t::replace);
}

Json to_json(const Subsystem& subsystem) {
  const auto& info = subsystem.info;
  Json namespaces = Json::array();
  for (const auto& entry : info.namespaces) {
    const auto& ids = entry.identifiers;
    namespaces.push_back({{"nsid", entry.nsid},
                          {"capacity_bytes", entry.capacity_bytes},
                          {"used_bytes", entry.used_bytes},
                          {"full", entry.eviction.is_full()},
                          {"eviction", to_json(entry.eviction)},
                          {"wear", to_json(entry.wear)},
                          {"age", to_json(entry.age)},
                          {"csi", ids.csi ? Json(*ids.csi) : Json()},
                          {"uuid", ids.uuid ? Json(akv::nvme::format_uuid(*ids.uuid)) : Json()},
                          {"nguid", ids.nguid ? Json(hex(*ids.nguid)) : Json()}});
  }
  Json output{{"serial", info.serial},
              {"nqn", info.nqn},
              {"model", info.model},
              {"firmware", info.firmware},
              {"multi_controller", info.multi_controller},
              {"smart_written_bytes", subsystem.smart_written_bytes},
              {"namespaces", namespaces}};
  if (subsystem.cache_namespaces) output["cache_namespaces"] = to_json(*subsystem.cache_namespaces);
  return output;
}

void print(const Subsystem& subsystem, bool json) {
  const Json output = to_json(subsystem);
  if (json) {
    std::cout << dump(output) << "\n";
    return;
  }
  for (const auto& [key, value] : output.items()) {
    std::cout << key << ": " << (value.is_string() ? value.get<std::string>() : dump(value)) << "\n";
  }
}

int fail(int code, const std::exception& error) {
  std::cerr << "akv-nvme: " << error.what() << "\n";
  return code;
}

void add_identify_command(CLI::App& app, Arguments& arguments) {
  auto& identify = *app.add_subcommand("identify", "Print a subsystem's serial number, NQN and namespaces");
  identify.add_option("--transport", arguments.transport, "Transport type")
      ->check(CLI::IsMember({"tcp", "rdma"}))
      ->capture_default_str();
  identify.add_option("--traddr", arguments.traddr, "IPv4 or IPv6 address literal")->required();
  identify.add_option("--trsvcid", arguments.trsvcid, "Port")->capture_default_str();
  identify.add_option("--nqn", arguments.nqn, "NVMe qualified name of the subsystem")->required();
  identify.add_option("--host-nqn", arguments.host_nqn, "Host NQN (default: derived from /etc/machine-id)");
  identify.add_option("--timeout-ms", arguments.timeout_ms, "Overall timeout in milliseconds")
      ->check(CLI::Range(10, 60000))
      ->capture_default_str();
  identify.add_flag("--cache-namespaces", arguments.cache_namespaces,
                    "Also list the bytes of each namespace of the cache on a software card");
  identify.add_flag("--json", arguments.json, "Print JSON");
  auto* const secret = identify.add_option(
      "--dhchap-secret-file", arguments.dhchap_secret_file,
      "File with the host's DH-HMAC-CHAP secret; the card must then prove its identity too");
  identify
      .add_option("--dhchap-ctrl-secret-file", arguments.dhchap_ctrl_secret_file,
                  "File with the card's own secret, if it does not use the derived secret")
      ->needs(secret);
  identify.add_flag("--insecure-skip-verify", arguments.insecure_skip_verify,
                    "Accept a card that does not prove its identity");
  identify.add_flag("--allow-plain-tcp", arguments.allow_plain_tcp,
                    "Use plain TCP unless the card requires TLS");
}

void add_key_commands(CLI::App& app, Arguments& arguments) {
  app.add_subcommand("gen-dhchap-key", "Print a DH-HMAC-CHAP secret in nvme-cli's format");
  const std::array derivations{
      app.add_subcommand("derive-ctrl-key", "Print the controller secret that belongs to a host secret"),
      app.add_subcommand("derive-tls-key",
                         "Print the TLS key that belongs to a host secret, in nvme-cli's format")};
  for (auto* const derive : derivations) {
    derive->add_option("--dhchap-secret-file", arguments.dhchap_secret_file, "File with the host's secret")
        ->required();
  }
}

void run_command(const CLI::App& app, const Arguments& arguments) {
  if (app.got_subcommand("gen-dhchap-key")) {
    std::cout << dhchap::Secret(dhchap::random_bytes(32)).text() << "\n";
  } else if (app.got_subcommand("derive-ctrl-key")) {
    std::cout << dhchap::Secret::load(arguments.dhchap_secret_file).derive_controller_secret().text() << "\n";
  } else if (app.got_subcommand("derive-tls-key")) {
    std::cout << akv::nvme::ConfiguredPsk(dhchap::Secret::load(arguments.dhchap_secret_file)).text() << "\n";
  } else {
    print(identify_subsystem(arguments), arguments.json);
  }
}

}  // namespace

int main(int argc, char** argv) {
  CLI::App app{
      "Identify an NVMe-oF subsystem. Exit codes: 0 success, 1 refused, 2 usage error, 3 unreachable"};
  app.set_version_flag("--version", akv::program_version("akv-nvme"));
  app.require_subcommand(1);
  Arguments arguments;
  add_identify_command(app, arguments);
  add_key_commands(app, arguments);
  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : kUsageError;
  }
  try {
    run_command(app, arguments);
    return 0;
  } catch (const std::invalid_argument& error) {
    return fail(kUsageError, error);
  } catch (const akv::card::Refused& error) {
    return fail(kRefused, error);
  } catch (const std::exception& error) {
    return fail(kUnreachable, error);
  }
}
