#include "gateway/protocol/requests.hpp"

#include <algorithm>
#include <string>

#include "kv/tenant_names.hpp"

namespace akv::gateway {
namespace {

void check_count(const Frame& frame) {
  const std::uint32_t count = frame.header.count;
  if (count == 0 || count > wire::kMaxBatch) {
    throw wire::BadBody{"count must be 1 to " + std::to_string(wire::kMaxBatch) + ", got " +
                        std::to_string(count)};
  }
}

void check_body_size(const Frame& frame, std::uint64_t expected) {
  if (frame.body.size() != expected) {
    throw wire::BadBody{"body has " + std::to_string(frame.body.size()) + " bytes, expected " +
                        std::to_string(expected)};
  }
}

// Checks the header fields that only some opcodes use.
void check_header(const wire::Header& header) {
  const bool put = header.is(wire::Opcode::put);
  const bool anchor = header.is(wire::Opcode::anchor);
  int flags = 0;
  if (put || anchor) flags |= wire::kAnchored | wire::kMemoryOnly;
  if (put) flags |= wire::kTrailing;
  if (header.is(wire::Opcode::get)) flags |= wire::kNoCopy;
  const bool valid =
      header.is(wire::Opcode::exists) ? header.status <= wire::kAnchored : (header.status & ~flags) == 0;
  if (!valid) throw wire::BadBody{"invalid request status " + std::to_string(header.status)};
  const std::uint32_t min_prefix = (header.status & wire::kAnchored) != 0 ? 1 : 0;
  const std::uint32_t max_prefix = put || anchor ? wire::kMaxPrefix : header.is(wire::Opcode::exists) ? 1 : 0;
  if (header.prefix_count < min_prefix || header.prefix_count > max_prefix) {
    throw wire::BadBody{"prefix_count must be " + std::to_string(min_prefix) + " to " +
                        std::to_string(max_prefix)};
  }
}

void check_buffer(const wire::Buffer& buffer, std::size_t index, bool is_inline, bool regions_granted) {
  const auto invalid = [index](const char* problem) {
    return wire::BadBody{"entry " + std::to_string(index) + ": " + problem};
  };
  if (!regions_granted && buffer.region != wire::kRegionArena && buffer.region != wire::kRegionInline) {
    throw invalid("HELLO granted no regions");
  }
  if ((buffer.region == wire::kRegionInline) != is_inline)
    throw invalid("inline and shared entries in one frame");
  if (buffer.flags > wire::kEntryHeadroom) throw invalid("unknown flags");
  if (buffer.flags == wire::kEntryHeadroom && (is_inline || buffer.offset < wire::kHeadroomBytes))
    throw invalid("the buffer has no headroom");
  if (buffer.length == 0) throw invalid("length is 0");
}

std::vector<kv::EngineKey> read_keys(std::span<const std::byte> bytes) {
  std::vector<kv::EngineKey> keys(bytes.size() / wire::kKeyBytes);
  std::ranges::copy(bytes, std::as_writable_bytes(std::span(keys)).begin());
  return keys;
}

// integration/akv_client/tenant_names.py has the same rule.
bool is_tenant_name(std::string_view name) noexcept {
  constexpr std::string_view kAllowed = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.@-";
  return !name.empty() && name.size() <= wire::kMaxTenantBytes &&
         name.find_first_not_of(kAllowed) == std::string_view::npos;
}

}  // namespace

std::string take_tenant(Frame& frame, std::string_view namespace_name, std::uint16_t version) {
  wire::Header& header = frame.header;
  if ((header.status & wire::kTenant) == 0 || header.is(wire::Opcode::register_region) ||
      header.is(wire::Opcode::cancel) || header.is(wire::Opcode::announce))
    return {};
  if (version < wire::kTenantVersion)
    throw wire::BadBody{"tenants need wire version " + std::to_string(wire::kTenantVersion)};
  const std::size_t length = frame.body.empty() ? 0 : std::to_integer<std::size_t>(frame.body.back());
  if (length >= frame.body.size()) throw wire::BadBody{"the body is too short for the tenant's name"};
  const std::size_t start = frame.body.size() - 1 - length;
  const std::string_view tenant(reinterpret_cast<const char*>(&frame.body[start]), length);
  // The message omits the name, which may be a secret salt that was passed by mistake.
  if (!is_tenant_name(tenant))
    throw wire::BadBody{"a tenant's name must have 1 to 64 ASCII letters, digits or the characters _ . @ -"};
  std::string name = kv::full_name(namespace_name, tenant);
  if (name.size() > wire::kMaxNamespaceBytes)
    throw wire::BadBody{"the names of a tenant and of its namespace must have at most 127 bytes together"};
  frame.body = frame.body.first(start);
  header.status = static_cast<std::uint16_t>(header.status & ~wire::kTenant);
  return name;
}

TransferBody decode_transfers(const Frame& frame, const Limits& limits, bool regions_granted) {
  check_count(frame);
  check_header(frame.header);
  const std::size_t table_bytes = wire::kTransferEntryBytes * frame.header.count;
  const std::size_t prefix_bytes = wire::kKeyBytes * frame.header.prefix_count;
  TransferBody body;
  body.values_offset = table_bytes + prefix_bytes;
  if (frame.body.size() < body.values_offset) check_body_size(frame, body.values_offset);

  body.entries.reserve(frame.header.count);
  for (std::size_t offset = 0; offset < table_bytes; offset += wire::kTransferEntryBytes) {
    const auto entry = wire::load<wire::TransferEntry>(frame.body.data() + offset);
    if (body.entries.empty()) body.is_inline = entry.buffer.region == wire::kRegionInline;
    check_buffer(entry.buffer, body.entries.size(), body.is_inline, regions_granted);
    body.total_bytes += entry.buffer.length;
    body.entries.push_back(entry);
  }
  body.prefix = read_keys(frame.body.subspan(table_bytes, prefix_bytes));

  const bool is_put = frame.header.is(wire::Opcode::put);
  check_body_size(frame, body.values_offset + (is_put && body.is_inline ? body.total_bytes : 0));
  const std::uint64_t reply_bytes = frame.header.count * wire::kGetReplyEntryBytes + body.total_bytes;
  if (!is_put && body.is_inline && reply_bytes > limits.max_frame()) {
    throw wire::BadBody{"the reply could have " + std::to_string(reply_bytes) + " bytes, above max_frame " +
                        std::to_string(limits.max_frame())};
  }
  return body;
}

std::vector<kv::EngineKey> decode_keys(const Frame& frame) {
  check_count(frame);
  check_header(frame.header);
  check_body_size(frame, (frame.header.count + frame.header.prefix_count) * wire::kKeyBytes);
  return read_keys(frame.body);
}

wire::RegisterBody decode_register(const Frame& frame) {
  if (frame.header.count != 1) throw wire::BadBody{"REGISTER count must be 1"};
  check_header(frame.header);
  check_body_size(frame, sizeof(wire::RegisterBody));
  const auto body = wire::load<wire::RegisterBody>(frame.body.data());
  if (body.length == 0) throw wire::BadBody{"region length is 0"};
  return body;
}

wire::ReportBody decode_report(const Frame& frame) {
  check_header(frame.header);
  check_body_size(frame, sizeof(wire::ReportBody));
  return wire::load<wire::ReportBody>(frame.body.data());
}

}  // namespace akv::gateway
