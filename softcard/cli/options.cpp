#include "softcard/cli/options.hpp"

#include <sched.h>
#include <sodium.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <limits>
#include <stdexcept>

#include "softcard/cli/cgroup.hpp"

namespace akv::softcard {
namespace {

// This many threads are enough for a 400 Gbit/s link.
constexpr std::uint64_t kMaxDefaultThreads = 32;

[[noreturn]] void reject(std::string_view option, std::string_view text, std::string_view rule) {
  throw std::invalid_argument(std::string(option) + " '" + std::string(text) + "' must be " +
                              std::string(rule));
}

void check_name(std::string_view option, std::string_view text, std::size_t max_length) {
  const bool valid_characters = std::all_of(text.begin(), text.end(), [](unsigned char letter) {
    return std::isalnum(letter) != 0 || letter == '.' || letter == '_' || letter == '-';
  });
  if (text.empty() || text.size() > max_length || !valid_characters || text.front() == '.') {
    reject(option, text,
           "1 to " + std::to_string(max_length) + " letters, digits, '.', '_' or '-', not starting with '.'");
  }
}

unsigned unit_shift(char unit) {
  switch (std::toupper(static_cast<unsigned char>(unit))) {
    case 'K':
      return 10;
    case 'M':
      return 20;
    case 'G':
      return 30;
    case 'T':
      return 40;
    default:
      return 0;
  }
}

}  // namespace

std::uint64_t parse_bytes(std::string_view option, std::string_view text) {
  constexpr std::string_view rule = "a number of bytes above 0, such as 1073741824, 512M or 4G";
  std::uint64_t number = 0;
  const auto* const last = text.data() + text.size();
  const auto [end, error] = std::from_chars(text.data(), last, number);
  unsigned shift = 0;
  if (end != last) {
    shift = end + 1 == last ? unit_shift(*end) : 0;
    if (shift == 0) reject(option, text, rule);
  }
  constexpr auto maximum = static_cast<std::uint64_t>(std::numeric_limits<std::int64_t>::max());
  if (error != std::errc{} || number == 0 || number > maximum >> shift) reject(option, text, rule);
  return number << shift;
}

nvme::Uuid parse_uuid(std::string_view text) {
  if (const auto uuid = nvme::parse_uuid(text)) return *uuid;
  reject("uuid", text, "a UUID of 8-4-4-4-12 hexadecimal digits");
}

nvme::Uuid derive_uuid(std::string_view nqn, std::string_view serial) {
  std::string source = "akv-softcard-1";
  source.append(1, '\0').append(nqn).append(1, '\0').append(serial);
  nvme::Uuid uuid{};
  crypto_generichash(uuid.data(), uuid.size(), reinterpret_cast<const unsigned char*>(source.data()),
                     source.size(), nullptr, 0);
  uuid[6] = static_cast<std::uint8_t>((uuid[6] & 0x0FU) | 0x80U);  // RFC 9562 version 8 (custom)
  uuid[8] = static_cast<std::uint8_t>((uuid[8] & 0x3FU) | 0x80U);
  return uuid;
}

void check_card_id(std::string_view id) {
  check_name("id", id, 32);
}

void check_serial(std::string_view serial) {
  check_name("serial", serial, 20);
}

void check_nqn(std::string_view nqn) {
  const bool printable =
      std::all_of(nqn.begin(), nqn.end(), [](unsigned char letter) { return std::isgraph(letter) != 0; });
  if (!nqn.starts_with("nqn.") || nqn.size() > nvme::kNqnMaxBytes || !printable) {
    reject("nqn", nqn,
           "'nqn.' and a name, at most 223 printable characters, such as nqn.2024-01.io.example:card0");
  }
}

std::uint16_t default_threads(const std::filesystem::path& root) {
  auto threads = kMaxDefaultThreads;
  if (cpu_set_t cpus; ::sched_getaffinity(0, sizeof cpus, &cpus) == 0)
    threads = std::min(threads, static_cast<std::uint64_t>(CPU_COUNT(&cpus)));
  threads = std::min(threads, cgroup_cpu_limit(root).value_or(threads));
  return static_cast<std::uint16_t>(threads);
}

}  // namespace akv::softcard
