// Splits calls into frames and decodes the replies. Each PUT or GET frame takes one of three paths:
// direct (a region), staged (the arena) or inline (the socket).
#pragma once

#include "shared.hpp"

namespace akv::client {

// A call whose values must be copied is split into about this many frames, so that copying one frame overlaps
// with the card I/O of other frames.
inline constexpr size_t pipeline_depth = 8;

// The session's limits, from the gateway's HELLO reply.
struct Limits {
  uint32_t max_batch;    // Keys per frame.
  uint32_t credits;      // Frames that may await a reply.
  uint32_t max_frame;    // Bytes in the body of a frame.
  uint32_t max_value;    // Bytes.
  uint32_t max_entries;  // Keys in all frames that await a reply.
};

// One wire request, covering `count` keys of a call from `start`.
struct Frame {
  bool is_inline() const { return !direct && !staging; }
  // Returns the number of prefix keys that the gateway keeps in memory for a PUT or ANCHOR frame, in addition
  // to the frame's own `count` keys.
  size_t prefix_keys() const {
    const bool has_prefix = call->opcode == Opcode::put || call->opcode == Opcode::anchor;
    return has_prefix ? std::min<size_t>(call->prefix_count + start, wire::kMaxPrefix) : 0;
  }

  CallPtr call;
  size_t start = 0;
  size_t count = 0;
  std::vector<wire::Buffer> buffers{};  // PUT and GET: one per key.
  bool direct = false;                  // True if the values lie in registered regions.
  std::optional<size_t> staging{};      // Offset of the frame's allocation in the arena.
  std::vector<size_t> late{};           // Indices of the values that stay in use by a card until RELEASED.
};

// Encodes and decodes the frames of one session. Used only by the driver thread.
class FrameCodec {
 public:
  FrameCodec(Shared& shared, const Limits& session_limits, Span arena_memory)
      : limits(session_limits), arena(arena_memory), shared_(shared) {}

  // Builds the call's next frame, with at most `max_keys` keys, and advances the call's cursor. Returns
  // nullopt if no frame can be sent now.
  std::optional<Frame> next_frame(const CallPtr& call, size_t max_keys) {
    if (call->moves_values()) {
      return next_transfer(call, max_keys);
    }
    if (call->matches_prefix() && !call->request_ids.empty()) {
      return std::nullopt;
    }
    if (call->matches_prefix() && call->results[0] < call->cursor) {  // The previous frame had a miss.
      call->cursor = call->count;
      return std::nullopt;
    }
    const size_t start = std::exchange(call->cursor, std::min(call->cursor + max_keys, call->count));
    return Frame{call, start, call->opcode == Opcode::stats ? 0 : call->cursor - start};
  }

  // Queues the request and copies the values of a PUT. Sending from a copy lets the call return while the
  // frame is only partly written.
  void encode(const Frame& frame, uint64_t request_id, Connection& connection) const {
    const Call& call = *frame.call;
    const size_t first = call.prefix_count + frame.start;
    const size_t anchors = call.anchor.size() / wire::kKeyBytes;
    const bool lookup = call.opcode == Opcode::exists;
    const size_t prefix_end = call.opcode == Opcode::put || lookup ? first : call.prefix_count;
    const size_t max_prefix = (lookup ? 1 : wire::kMaxPrefix) - anchors;
    const size_t prefix_count = std::min(prefix_end, max_prefix);
    size_t length = (frame.count + prefix_count + anchors) * wire::kKeyBytes;
    for (const wire::Buffer& buffer : frame.buffers) {
      length += sizeof buffer + (call.opcode == Opcode::put && frame.is_inline() ? buffer.length : 0);
    }
    const double timeout_ms =
        std::clamp(std::ceil((call.gateway_deadline - now()) * 1000), 1.0, 1.0 * UINT32_MAX);
    char* out = connection.queue_for(call.tenant,
                                     {.body_len = static_cast<uint32_t>(length),
                                      .opcode = code(call.opcode),
                                      .status = call.flags,
                                      .count = static_cast<uint32_t>(frame.count),
                                      .request_id = request_id,
                                      .timeout_ms = frame.count > 0 ? static_cast<uint32_t>(timeout_ms) : 0,
                                      .prefix_count = static_cast<uint32_t>(prefix_count + anchors)});
    for (size_t i = 0; i < frame.count; ++i) {
      out = std::ranges::copy(call.chain_range(first + i, first + i + 1), out).out;
      out = call.moves_values() ? wire::store(out, frame.buffers[i]) : out;
    }
    out = std::ranges::copy(call.chain_range(prefix_end - prefix_count, prefix_end), out).out;
    out = std::ranges::copy(call.anchor, out).out;
    for (size_t i = 0; call.opcode == Opcode::put && !frame.direct && i < frame.count; ++i) {
      const wire::Buffer& buffer = frame.buffers[i];
      call.values[frame.start + i].gather(frame.staging ? arena.at(buffer.offset)
                                                        : std::exchange(out, out + buffer.length));
    }
  }

  // Validates a reply and, unless the call is done, updates the call's results. Throws a protocol error if
  // the reply is malformed.
  void decode(Frame& frame, const Reply& reply) {
    Call& call = *frame.call;
    if (call.opcode == Opcode::get) {
      decode_get(frame, reply);
    } else if (call.opcode == Opcode::exists) {
      decode_exists(frame, reply);
    } else if (call.opcode == Opcode::stats) {
      if (!call.done()) {
        call.text = reply.body;
      }
    } else if (call.opcode == Opcode::clear) {
      reply.check_length(0);
      call.confirmed = true;
      if (!call.done()) {
        call.results[0] = 1;
      }
    } else {
      decode_statuses(frame, reply);
    }
  }

  // Counts the unsent keys of a lookup that stopped early as misses for the next REPORT, so that the
  // gateway's metrics cover the whole prompt.
  void count_unsent(Call& call, uint16_t reason) {
    if (call.keys_counted < call.count) {
      outcomes[{call.tenant, reason}] += call.count - std::exchange(call.keys_counted, call.count);
    }
  }

  bool has_report() const { return hits_discarded > 0 || puts_too_large > 0 || !outcomes.empty(); }

  Limits limits;
  Arena arena;
  std::map<uint16_t, Region> regions;  // Registered regions, by id.
  size_t staged_in_flight = 0;         // Staged frames that await a reply.

  // Increments for the next REPORT.
  uint64_t hits_discarded = 0;
  uint64_t puts_too_large = 0;
  uint64_t largest_refused_bytes = 0;                             // Among `puts_too_large`.
  std::map<std::pair<std::string, uint16_t>, uint64_t> outcomes;  // By tenant and ReportBody::selector.

 private:
  static constexpr size_t min_frame_bytes = 1 << 20;
  static constexpr size_t max_frame_bytes = 8 << 20;
  // A drive reads directly into a buffer that has at least this size, and this alignment.
  static constexpr size_t min_local_read_bytes = 256 << 10;
  static constexpr size_t local_read_alignment = 4096;

  static bool suits_local_read(const wire::Buffer& buffer) { return buffer.length >= min_local_read_bytes; }

  // Builds a PUT or GET frame from consecutive values that either all lie in regions or must all be copied.
  std::optional<Frame> next_transfer(const CallPtr& call, size_t max_keys) {
    while (call->cursor < call->count && !is_sendable(*call, call->cursor)) {
      reject(*call, call->cursor++);
    }
    if (call->cursor == call->count) {
      return std::nullopt;
    }
    const size_t budget =
        std::min({std::clamp(call->total_bytes / pipeline_depth, min_frame_bytes, max_frame_bytes),
                  arena.size() > 0 ? arena.size() / 2 : SIZE_MAX, size_t{limits.max_value}});
    Frame frame{call, call->cursor};
    size_t bytes = 0;
    for (size_t i = call->cursor; i < std::min(call->cursor + max_keys, call->count); ++i) {
      const wire::Buffer buffer = locate(call->values[i]);
      const bool direct = buffer.region != wire::kRegionInline;
      if (i > call->cursor &&
          (direct != frame.direct || (!direct && bytes + buffer.length > budget) || !is_sendable(*call, i))) {
        break;
      }
      frame.direct = direct;
      frame.buffers.push_back(buffer);
      bytes += buffer.length;
    }
    frame.count = frame.buffers.size();
    if (frame.direct) {
      shared_.diagnostics.count(Counter::direct_values, frame.count);
    } else if (!choose_copy_path(frame, bytes)) {
      return std::nullopt;
    }
    call->cursor += frame.count;
    return frame;
  }

  bool is_too_large(const Call& call, size_t index) const {
    return call.opcode == Opcode::put && call.values[index].size() > limits.max_value;
  }

  bool is_sendable(const Call& call, size_t index) const {
    return !is_too_large(call, index) && !shared_.quarantine.overlaps(call.values[index]);
  }

  void reject(Call& call, size_t index) {
    if (is_too_large(call, index)) {
      call.results[index] = code(EntryStatus::too_large);
      ++puts_too_large;
      largest_refused_bytes = std::max<uint64_t>(largest_refused_bytes, call.values[index].size());
      shared_.diagnostics.count_and_log_once(
          Counter::too_large_values, 1, "akv stores no value above the gateway's max_value_size: ",
          "a value has " + std::to_string(call.values[index].size()) + " bytes, and the setting is " +
              std::to_string(limits.max_value) + "; raise the setting, or store smaller values");
    } else {
      shared_.diagnostics.count_and_log_once(
          Counter::busy_values, 1,
          "Skipping a buffer that an earlier request still holds; check is_busy() before reuse");
    }
  }

  // Returns the value's location in a registered region, or an inline Buffer if the value is not contiguous
  // within one region.
  wire::Buffer locate(const Value& value) const {
    const auto length = static_cast<uint32_t>(std::min<size_t>(value.size(), limits.max_value));
    const uintptr_t address = address_of(value.parts().front());
    for (const auto& [id, region] : regions) {
      if (value.parts().size() == 1 && region.address <= address &&
          address + length <= region.address + region.size) {
        return {address - region.address + region.padding, length, id, 0};
      }
    }
    return {0, length, wire::kRegionInline, 0};
  }

  // Allocates the frame's buffers in the arena if possible. Otherwise the values go through the socket.
  // Returns false if the frame should instead wait until a reply frees arena space.
  bool choose_copy_path(Frame& frame, size_t bytes) {
    Diagnostics& diagnostics = shared_.diagnostics;
    // Leave free bytes (headroom) before each value if they fit. The gateway writes the envelope into these
    // bytes, so that RDMA can transfer envelope and value as one buffer.
    const bool has_headroom = bytes + frame.count * wire::kHeadroomBytes <= arena.size();
    const size_t headroom = has_headroom ? wire::kHeadroomBytes : 0;
    const bool may_read_locally =
        frame.call->opcode == Opcode::get && std::ranges::any_of(frame.buffers, suits_local_read);
    if ((may_read_locally && stage(frame, headroom, /*align=*/true)) ||
        stage(frame, headroom, /*align=*/false)) {
      diagnostics.count_and_log_once(Counter::staged_values, frame.count,
                                     "Copying values that are not contiguous in a region", {},
                                     LogLevel::info);
    } else if (arena.size() == 0) {
      diagnostics.count_and_log_once(Counter::inline_values, frame.count,
                                     "Sending values through the socket: the session has no shared memory");
    } else if (bytes > arena.size()) {
      diagnostics.count_and_log_once(Counter::inline_values, frame.count,
                                     "Sending a value through the socket; raise arena_bytes to at least ",
                                     std::to_string(bytes));
    } else if (staged_in_flight > 0) {
      return false;
    } else {
      diagnostics.count_and_log_once(Counter::inline_values, frame.count,
                                     "Sending values through the socket: the arena is in use by a slow card");
    }
    return true;
  }

  // Allocates the frame's buffers in the arena, each preceded by `headroom` bytes. With `align`, large
  // buffers are aligned for local reads. Returns false, and changes nothing, if the arena has too little free
  // space.
  bool stage(Frame& frame, size_t headroom, bool align) {
    const uint16_t flags = headroom > 0 ? wire::kEntryHeadroom : 0;
    std::vector<wire::Buffer> placed;
    size_t end = 0;
    for (const wire::Buffer& buffer : frame.buffers) {
      const size_t offset =
          round_up(end + headroom, align && suits_local_read(buffer) ? local_read_alignment : 1);
      placed.push_back({offset, buffer.length, wire::kRegionArena, flags});
      end = offset + buffer.length;
    }
    frame.staging = arena.allocate(end, align ? local_read_alignment : Arena::cache_line);
    if (!frame.staging) {
      return false;
    }
    for (wire::Buffer& buffer : placed) {
      buffer.offset += *frame.staging;
    }
    frame.buffers = std::move(placed);
    return true;
  }

  static void mark_late(Frame& frame, size_t index) {
    if (frame.is_inline()) {
      protocol_error("an inline entry was reported as LATE");
    }
    frame.late.push_back(frame.start + index);
  }

  // Decodes the reply to PUT, DELETE or ANCHOR.
  void decode_statuses(Frame& frame, const Reply& reply) {
    Call& call = *frame.call;
    const size_t table_bytes = frame.count * sizeof(EntryStatus);
    const bool has_memory_keys = (call.flags & wire::kMemoryOnly) != 0 && reply.body.size() > table_bytes;
    reply.check_length(table_bytes + (has_memory_keys ? (frame.count + 7) / 8 : 0));
    std::vector<uint64_t> results(frame.count, code(EntryStatus::not_stored));
    for (size_t i = 0; i < frame.count; ++i) {
      const auto status = reply.at<EntryStatus>(i);
      if (status == EntryStatus::ok) {
        results[i] = code(status);
      } else if (call.opcode == Opcode::put && status == EntryStatus::too_large) {
        results[i] = code(status);
        shared_.diagnostics.count_and_log_once(
            Counter::too_large_values, 1,
            "akv stores no value above half of a card, or of its namespace's share: ",
            "a value has " + std::to_string(frame.buffers[i].length) + " bytes; raise --capacity");
      } else if (call.opcode == Opcode::put && status == EntryStatus::late) {
        mark_late(frame, i);
      } else if (call.opcode == Opcode::put && status != EntryStatus::not_stored &&
                 status != EntryStatus::bad_buffer) {
        protocol_error("invalid PUT status " + std::to_string(code(status)));
      }
    }
    if (call.done()) {
      return;
    }
    std::ranges::copy(results, call.results.data() + frame.start);
    if (has_memory_keys) {
      decode_bitmap(frame, reply.body.substr(table_bytes), call.memory_keys);
    }
  }

  void decode_exists(const Frame& frame, const Reply& reply) {
    Call& call = *frame.call;
    const size_t bitmap_bytes = (frame.count + 7) / 8;
    const size_t own_offset = wire::kExistsReplyBytes + bitmap_bytes;
    const bool has_own_keys = reply.body.size() > own_offset;
    const size_t memory_offset = own_offset + (has_own_keys ? sizeof call.own_card + bitmap_bytes : 0);
    const bool has_memory_keys = reply.body.size() > memory_offset;
    reply.check_length(memory_offset + (has_memory_keys ? bitmap_bytes : 0));
    const auto [prefix, miss_reason, card] = reply.at<wire::ExistsReply>(0);
    const auto bits_from = [&](size_t i) {
      return reply.at<uint8_t>(wire::kExistsReplyBytes + i / 8) >> i % 8;
    };
    if (prefix > frame.count || bits_from(frame.count - 1) > 1) {
      protocol_error("EXISTS reply covers more than the " + std::to_string(frame.count) + " keys requested");
    }
    if (call.done()) {
      return;
    }
    if (const auto own_card = has_own_keys ? wire::load<uint32_t>(&reply.body[own_offset]) : 0) {
      call.own_card = own_card;
      decode_bitmap(frame, reply.body.substr(own_offset + sizeof own_card), call.own_keys);
    }
    if (has_memory_keys) {
      decode_bitmap(frame, reply.body.substr(memory_offset), call.memory_keys);
    }
    if (card != 0 && card != call.own_card && frame.start >= call.card_frame_start) {
      call.card = card;
      call.card_frame_start = frame.start;
    }
    if (call.matches_prefix()) {
      call.results[0] += prefix;
      if (prefix < frame.count) {
        count_unsent(call, miss_reason);
      }
      return;
    }
    for (size_t i = 0; i < frame.count; ++i) {
      call.results[frame.start + i] = bits_from(i) % 2 != 0;
    }
  }

  // Sets the frame's part of `flags`, which has one byte per key of the call.
  static void decode_bitmap(const Frame& frame, std::string_view bitmap, std::string& flags) {
    flags.resize(frame.call->count);
    for (size_t i = 0; i < frame.count; ++i) {
      const auto bits = static_cast<uint8_t>(bitmap[i / 8]);
      flags[frame.start + i] = static_cast<char>((bits >> i % 8) % 2);
    }
  }

  void decode_get(Frame& frame, const Reply& reply) {
    Call& call = *frame.call;
    const size_t table_bytes = frame.count * wire::kGetReplyEntryBytes;
    if (reply.body.size() < table_bytes) {
      reply.check_length(table_bytes);
    }
    size_t hits = 0;
    size_t hit_bytes = 0;
    for (size_t i = 0; i < frame.count; ++i) {
      const auto [status, length] = reply.at<wire::GetReplyEntry>(i);
      if (status == EntryStatus::ok && length > 0 && length <= frame.buffers[i].length) {
        ++hits;
        hit_bytes += length;
      } else if (status == EntryStatus::late) {
        mark_late(frame, i);
      } else if (status != EntryStatus::miss && status != EntryStatus::too_large &&
                 status != EntryStatus::bad_buffer && (status != EntryStatus::too_small || length == 0)) {
        protocol_error("invalid GET status " + std::to_string(code(status)) + " with length " +
                       std::to_string(length));
      }
    }
    reply.check_length(table_bytes + (frame.is_inline() ? hit_bytes : 0));
    if (call.done()) {
      hits_discarded += hits;
      return;
    }
    const char* inline_value = reply.body.data() + table_bytes;
    for (size_t i = 0; i < frame.count; ++i) {
      const auto [status, length] = reply.at<wire::GetReplyEntry>(i);
      if (status == EntryStatus::ok && !frame.direct) {
        call.values[frame.start + i].scatter(frame.staging
                                                 ? arena.at(frame.buffers[i].offset)
                                                 : std::exchange(inline_value, inline_value + length),
                                             length);
      }
      if (status == EntryStatus::ok || status == EntryStatus::too_small) {
        call.results[frame.start + i] = uint64_t{length} << 32 | code(status);
      }
    }
  }

  Shared& shared_;
};

}  // namespace akv::client
