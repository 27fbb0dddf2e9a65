#include "gateway/session/replies.hpp"

#include <algorithm>

namespace akv::gateway {
namespace {

wire::EntryStatus status_of(Op op, const Entry& entry) noexcept {
  if (entry.late && entry.region != nullptr) return wire::EntryStatus::late;
  if (entry.outcome == Outcome::ok) return wire::EntryStatus::ok;
  if (entry.outcome == Outcome::bad_buffer) return wire::EntryStatus::bad_buffer;
  if (entry.outcome == Outcome::too_small) return wire::EntryStatus::too_small;
  if (op == Op::put && entry.outcome == Outcome::too_large) return wire::EntryStatus::too_large;
  return op == Op::get ? wire::EntryStatus::miss : wire::EntryStatus::not_stored;
}

std::span<std::byte> append_frame(const wire::Header& header, std::size_t body_bytes, SendQueue& output) {
  const std::span<std::byte> frame = output.grow(wire::kHeaderBytes + body_bytes);
  wire::encode_header(header, frame.first<wire::kHeaderBytes>());
  return frame.subspan(wire::kHeaderBytes);
}

void set_bits(std::span<std::byte> bitmap, std::span<const std::size_t> indexes) noexcept {
  for (const std::size_t i : indexes)
    bitmap[i / 8] |= std::byte{1} << (i % 8);
}

void append_statuses(const Request& request, SendQueue& output) {
  const std::size_t table_bytes = sizeof(wire::EntryStatus) * request.entries.size();
  const std::size_t bitmap_bytes = request.memory_keys ? (request.entries.size() + 7) / 8 : 0;
  const auto body = append_reply(request.header, table_bytes + bitmap_bytes, output);
  std::byte* cursor = body.data();
  for (const Entry& entry : request.entries)
    cursor = wire::store(cursor, status_of(request.op, entry));
  if (request.memory_keys) set_bits(body.subspan(table_bytes), *request.memory_keys);
}

void append_get_result(const Request& request, SendQueue& output) {
  const auto inline_value = [&request](const Entry& entry) {
    const bool included = request.inline_values != nullptr && entry.outcome == Outcome::ok;
    return entry.buffer.first(included ? entry.value_length : 0);
  };
  std::size_t value_bytes = 0;
  for (const Entry& entry : request.entries)
    value_bytes += inline_value(entry).size();

  const std::size_t table_bytes = wire::kGetReplyEntryBytes * request.entries.size();
  std::byte* cursor = append_reply(request.header, table_bytes, output, value_bytes).data();
  for (const Entry& entry : request.entries) {
    const bool has_length = entry.outcome == Outcome::ok || entry.outcome == Outcome::too_small;
    cursor = wire::store(cursor, wire::GetReplyEntry{.status = status_of(Op::get, entry),
                                                     .length = has_length ? entry.value_length : 0});
  }
  if (value_bytes == 0) return;
  for (const Entry& entry : request.entries)
    output.append_shared(inline_value(entry), request.inline_values);
  output.hold(request.inline_bytes());
}

void append_exists_result(const Request& request, SendQueue& output) {
  const std::size_t count = request.entries.size();
  const std::size_t bitmap_bytes = (count + 7) / 8;
  const bool has_own_keys = request.own_card_id != 0 || request.memory_keys;
  const std::size_t own_offset = wire::kExistsReplyBytes + bitmap_bytes;
  const std::size_t memory_offset =
      own_offset + (has_own_keys ? sizeof request.own_card_id + bitmap_bytes : 0);
  const auto body =
      append_reply(request.header, memory_offset + (request.memory_keys ? bitmap_bytes : 0), output);
  std::uint16_t prefix = 0;
  for (std::size_t i = 0; i < count; ++i) {
    if (request.entries[i].outcome != Outcome::ok) continue;
    if (prefix == i) ++prefix;
    body[wire::kExistsReplyBytes + i / 8] |= std::byte{1} << (i % 8);
  }
  wire::store(body.data(), wire::ExistsReply{.prefix = prefix,
                                             .miss_reason = static_cast<std::uint16_t>(request.miss_reason),
                                             .card = request.card_id});
  if (!has_own_keys) return;
  wire::store(&body[own_offset], request.own_card_id);
  set_bits(body.subspan(own_offset + sizeof request.own_card_id), request.own_keys);
  if (request.memory_keys) set_bits(body.subspan(memory_offset), *request.memory_keys);
}

}  // namespace

std::span<std::byte> append_reply(const wire::Header& request, std::size_t body_bytes, SendQueue& output,
                                  std::size_t trailing_bytes) {
  const wire::Header header{.body_len = static_cast<std::uint32_t>(body_bytes + trailing_bytes),
                            .opcode = static_cast<std::uint16_t>(request.opcode | wire::kReply),
                            .count = request.count,
                            .request_id = request.request_id};
  return append_frame(header, body_bytes, output);
}

void append_result(const Request& request, SendQueue& output) {
  switch (request.op) {
    case Op::get:
      return append_get_result(request, output);
    case Op::exists:
      return append_exists_result(request, output);
    case Op::put:
    case Op::remove:
      return append_statuses(request, output);
  }
}

void append_refusal(std::uint64_t request_id, std::uint16_t opcode, wire::FrameStatus status,
                    std::span<const std::byte> body, SendQueue& output) {
  const wire::Header header{.body_len = static_cast<std::uint32_t>(body.size()),
                            .opcode = static_cast<std::uint16_t>(opcode | wire::kReply),
                            .status = static_cast<std::uint16_t>(status),
                            .request_id = request_id};
  std::ranges::copy(body, append_frame(header, body.size(), output).begin());
}

}  // namespace akv::gateway
