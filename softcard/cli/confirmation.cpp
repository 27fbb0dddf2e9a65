#include "softcard/cli/confirmation.hpp"

#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdio>
#include <cstdlib>
#include <optional>
#include <set>

#include "softcard/store/recovery.hpp"

namespace akv::softcard {
namespace {

// Returns nullopt if the values cannot be counted.
std::optional<ValueCount> count_lost_values(const CardFileSpec& spec, const Loss& loss) {
  if (!loss.is_readable) return std::nullopt;
  try {
    std::vector<std::unique_ptr<Drive>> drives;
    for (const auto& path : loss.drives) {
      const auto supplied = spec.supplied.find(path);
      const int descriptor = supplied == spec.supplied.end() ? -1 : supplied->second.descriptor;
      const Drive::OpenOptions options{.read_only = true, .descriptor = descriptor};
      drives.push_back(std::make_unique<Drive>(path, options));
    }
    return count_values(CardFile(read_only_set(std::move(drives))));
  } catch (const std::runtime_error&) {
    return std::nullopt;
  }
}

std::string describe_loss(const Loss& loss, const std::optional<ValueCount>& count) {
  std::string text = count ? std::to_string(count->values) + " blocks (" + std::to_string(count->bytes)
                           : "all blocks (up to " + std::to_string(loss.label.total_capacity());
  text += " bytes) on";
  for (const auto& path : loss.drives)
    text += " " + path.string();
  return text + ", because " + loss.reason;
}

std::string token_of(const CardFileSpec& spec, std::span<const Loss> losses) {
  std::set<std::string> parts;
  for (const Loss& loss : losses)
    parts.insert(std::to_string(loss.label.salt) + loss.reason);
  for (const auto& path : spec.paths) {
    std::error_code ignored;
    parts.insert(std::filesystem::weakly_canonical(path, ignored).string());
  }
  std::string change = spec.serial + (spec.direct ? " direct" : "");
  for (const std::uint64_t number : {spec.capacity, std::uint64_t{spec.max_value_bytes}, spec.epoch})
    change += " " + std::to_string(number);
  for (const auto& part : parts)
    change += "\n" + part;
  std::array<char, 9> token{};
  std::snprintf(token.data(), token.size(), "%08x", crc32c(std::as_bytes(std::span(change))));
  return token.data();
}

bool writes_to_container_log() {
  struct stat own{};
  struct stat first{};
  return ::fstat(STDOUT_FILENO, &own) == 0 && ::stat("/proc/1/fd/1", &first) == 0 && S_ISFIFO(own.st_mode) &&
         own.st_dev == first.st_dev && own.st_ino == first.st_ino;
}

}  // namespace

void require_confirmation(const CardFileSpec& spec, std::span<const Loss> losses,
                          std::span<const std::string> tokens) {
  const auto token = token_of(spec, losses);
  if (std::ranges::count(tokens, token) > 0) return;
  std::string lost;
  for (const Loss& loss : losses) {
    const auto count = count_lost_values(spec, loss);
    if (!count || count->values > 0) lost += (lost.empty() ? "" : ", and ") + describe_loss(loss, count);
  }
  if (lost.empty()) return;
  const auto fix = spec.supplied.empty()
                       ? "to confirm this change, add --discard-blocks " + token
                       : "restart `akv serve`, which then prints the --discard-blocks option";
  throw UnconfirmedLoss("this start would discard " + lost + "; the drives are untouched; " + fix, token,
                        {losses.begin(), losses.end()});
}

ServeOptions previous_layout(ServeOptions options, const Loss& loss) {
  if (!loss.is_readable) return options;
  CardConfig& card = options.card;
  card.files = loss.drives;
  card.capacity = loss.label.capacity;
  card.max_value_bytes = loss.label.max_value_bytes;
  card.direct = card.direct && loss.label.align == kDirectAlign;
  if (loss.label.max_age_s == 0) card.max_age = {};
  if (card.max_value_bytes <= kMaxRdmaTransferBytes) return options;
  std::vector<Address> over_tcp;
  for (const Address& address : options.listen) {
    const Address tcp(address.host(), address.port());
    if (std::ranges::count(over_tcp, tcp.text(), &Address::text) == 0) over_tcp.push_back(tcp);
  }
  options.listen = over_tcp;
  return options;
}

bool is_unattended() {
  if (::getpid() == 1) return true;
  if (::isatty(STDIN_FILENO) != 0) return false;
  const auto is_set = [](const char* name) { return ::secure_getenv(name) != nullptr; };
  return is_set("NOTIFY_SOCKET") || is_set("INVOCATION_ID") || is_set("KUBERNETES_SERVICE_HOST") ||
         writes_to_container_log();
}

}  // namespace akv::softcard
