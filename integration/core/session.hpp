// An established connection: flow control, deadlines, region registration and buffer ownership.
#pragma once

#include <numeric>
#include <tuple>

#include "frames.hpp"
#include "release_watch.hpp"

namespace akv::client {

// The result of a handshake. The caller owns the socket and the arena, and must keep both valid until the
// session is closed.
struct Grant {
  int socket;
  int pidfd;           // Readable once the gateway has exited. May be -1. Owned by the session.
  int release_socket;  // See ReleaseWatch. May be -1. Owned by the session.
  int fence;           // See ReleaseWatch. May be -1. Owned by the session.
  bool allows_regions;
  Span arena;  // Empty if none was granted.
  Limits limits;
  uint16_t version = wire::kVersion;
};

// Only the driver thread uses a session. `receive` throws Error for a malformed reply, and every method that
// uses the socket throws std::system_error if the connection fails. The transport then closes the session.
class Session {
 public:
  // The session keeps a reference to `regions`, and also registers regions that are appended later.
  Session(Shared& shared, const Grant& grant, const std::vector<Region>& regions)
      : shared_(shared),
        grant_(grant),
        release_watch_(grant.release_socket, grant.pidfd, grant.fence),
        regions_(regions),
        connection_(std::in_place, grant.socket, grant.limits.max_frame),
        codec_(shared, grant.limits, grant.arena) {}
  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;

  int socket() const { return grant_.socket; }
  const ReleaseWatch& release_watch() const { return release_watch_; }
  bool knows_tenants() const { return grant_.version >= wire::kTenantVersion; }
  bool has_unsent() const { return connection_->has_unsent(); }
  size_t pending() const { return calls_.size(); }          // Calls that are not done.
  Seconds next_deadline() const { return next_deadline_; }  // No call expires earlier.
  bool holds_caller_memory() const { return direct_frames_ > 0; }
  // True if closing the session loses no reply and no report, and leaves no buffer in use.
  bool is_drained() const { return in_flight_.empty() && !codec_.has_report() && direct_frames_ == 0; }

  // True if there is nothing to send or receive, and no timeout to monitor.
  bool is_idle() const {
    return is_drained() && calls_.empty() && awaiting_release_.empty() && !registering_ && !has_unsent() &&
           shared_.overdue_since == never;
  }

  // Queues a call for `send`.
  void start(const CallPtr& call) {
    call->sequence = next_id_++;
    matches_prefixes_ = matches_prefixes_ || call->matches_prefix();
    calls_[call->sequence] = call;
    next_deadline_ = std::min(next_deadline_, call->deadline);
    if (call->opcode != Opcode::clear) {
      unsent(*call)[call->sequence] = call;
      return;
    }
    // Abort the transfers that have unsent keys, because blocks computed before the clear must not be stored
    // after it.
    for (const auto& [sequence, transfer] : Calls(unsent_transfers_)) {
      if (call->tenant.empty() || transfer->tenant == call->tenant) {
        finish(transfer);
      }
    }
    send_frame({call});  // A CLEAR bypasses flow control, so that it precedes every later request.
  }

  // Completes a call with the results received so far, and cancels its outstanding frames.
  void finish(const CallPtr& call, const Error* error = nullptr) {
    for (const uint64_t request_id : call->request_ids) {
      const Frame& frame = in_flight_.at(request_id);
      std::vector<size_t> all(frame.count);
      std::iota(all.begin(), all.end(), frame.start);
      quarantine(frame, all);
      connection_->queue({.opcode = code(Opcode::cancel), .request_id = request_id});
    }
    if (is_prompt_lookup(*call)) {
      codec_.count_unsent(*call, code(MissReason::lookup_timeout));
    }
    calls_.erase(call->sequence);
    unsent(*call).erase(call->sequence);
    if (now() >= call->gateway_deadline) {
      shared_.diagnostics.count(Counter::deadlines);
    }
    shared_.finish(call, error);
  }

  // Fails the pending calls. With `keep_sent`, calls that await a reply continue until their deadline.
  void fail(const Error& error, bool keep_sent) {
    for (const auto& [sequence, call] : Calls(calls_)) {
      if (!keep_sent || call->request_ids.empty()) {
        shared_.diagnostics.count(Counter::unavailable);
        finish(call, &error);
      }
    }
  }

  void discard_hits(uint64_t hits) { codec_.hits_discarded += hits; }
  // A gateway without tenants counts their figures for the namespace.
  void count_outcome(const std::string& tenant, uint16_t selector, uint64_t amount) {
    codec_.outcomes[{knows_tenants() ? tenant : "", selector}] += amount;
  }

  void announce(const std::string& text) {
    const wire::Header header{.body_len = static_cast<uint32_t>(text.size()),
                              .opcode = code(Opcode::announce)};
    std::ranges::copy(text, connection_->queue(header));
  }

  // Finishes the calls whose deadline has passed.
  void expire(Seconds time) {
    next_deadline_ = never;
    for (const auto& [sequence, call] : Calls(calls_)) {
      if (call->deadline > time) {
        next_deadline_ = std::min(next_deadline_, call->deadline);
      } else if (!call->request_ids.empty() || registering_ || shared_.overdue_since <= time ||
                 all_cancelled()) {
        const Error error{ErrorKind::deadline, "gateway did not reply before the timeout"};
        shared_.overdue_since = std::min(shared_.overdue_since.load(), time);
        shared_.diagnostics.record_error(error);
        finish(call, &error);
      } else {
        finish(call);
      }
    }
  }

  // Sends at most one frame for each pending Call. Returns true if another `send` may send more.
  bool send() {
    queue_report();
    queue_registration();
    connection_->flush();
    if (registering_ || shared_.overdue_since < never) {
      return false;
    }
    const size_t credits = grant_.limits.credits;
    const size_t entries = grant_.limits.max_entries;
    const bool more_lookups = send_from(unsent_lookups_, credits, entries);
    // Transfers may use only three quarters of the limits, so that lookups can be sent while transfers wait
    // for a slow card.
    const bool more_transfers = send_from(unsent_transfers_, credits - credits / 4, entries - entries / 4);
    return more_lookups || more_transfers || codec_.has_report();
  }

  // Reads the socket once, and finishes the calls whose last reply has arrived.
  void receive() {
    shared_.overdue_since = never;
    connection_->receive([this](const Reply& reply) { handle(reply); });
  }

  // Fails all calls. Memory that the gateway may still access stays quarantined until `try_release`.
  void close(const Error& error) {
    fail(error, false);
    connection_.reset();
  }

  // If the gateway no longer uses the session's memory, releases all of that memory and returns true. Call
  // this only after `close`.
  bool try_release() {
    if (!release_watch_.check()) {
      return false;
    }
    for (Frames* frames : {&in_flight_, &awaiting_release_}) {
      for (const auto& [request_id, frame] : *frames) {
        release(frame);
      }
      frames->clear();
    }
    return true;
  }

 private:
  // Limit on the prefix keys in frames that await a reply. These keys count against a budget that all of the
  // gateway's sessions share.
  static constexpr size_t max_prefix_keys_in_flight = 1 << 18;

  using Calls = std::map<uint64_t, CallPtr>;  // By sequence, so in order of arrival.
  using Frames = std::map<uint64_t, Frame>;   // By request id. A frame's address identifies it in quarantine.

  Calls& unsent(const Call& call) { return call.is_lookup() ? unsent_lookups_ : unsent_transfers_; }

  // Returns true if the lookup counts towards the hit ratio. The gateway applies the same rule.
  bool is_prompt_lookup(const Call& call) const {
    return call.matches_prefix() || (call.opcode == Opcode::exists && call.flags == 0 && !matches_prefixes_);
  }

  // True if frames are outstanding and all were cancelled, in which case the gateway should reply promptly.
  bool all_cancelled() const {
    return !in_flight_.empty() &&
           std::ranges::all_of(in_flight_, [](const auto& item) { return item.second.call->done(); });
  }

  void queue_report() {
    while (codec_.has_report()) {
      wire::ReportBody body{.hits_discarded = std::exchange(codec_.hits_discarded, 0),
                            .puts_too_large = std::exchange(codec_.puts_too_large, 0)};
      std::string tenant;
      if (body.puts_too_large > 0) {
        const uint64_t largest = std::exchange(codec_.largest_refused_bytes, 0);
        body.selector = wire::kLargestValueSelector;
        body.amount = static_cast<uint32_t>(std::min<uint64_t>(largest, UINT32_MAX));
      } else if (const auto first = codec_.outcomes.begin(); first != codec_.outcomes.end()) {
        std::tie(tenant, body.selector) = first->first;
        body.amount = static_cast<uint32_t>(std::min<uint64_t>(first->second, UINT32_MAX));
        codec_.outcomes.erase(first);
      }
      const wire::Header header{.body_len = sizeof body, .opcode = code(Opcode::report)};
      wire::store(connection_->queue_for(tenant, header), body);
      shared_.diagnostics.count(Counter::hits_discarded, body.hits_discarded);
    }
  }

  bool send_from(Calls& unsent, size_t credits, size_t entries) {
    bool progress = false;
    for (auto next = unsent.begin(); next != unsent.end();) {
      if (has_unsent() || in_flight_.size() >= credits || entries_in_flight_ >= entries) {
        break;
      }
      const CallPtr call = (next++)->second;
      const size_t max_keys = std::min<size_t>(grant_.limits.max_batch, entries - entries_in_flight_);
      const bool prefix_fits = call->prefix_count <= 1 || prefix_keys_in_flight_ < max_prefix_keys_in_flight;
      if (now() >= call->gateway_deadline) {
        call->cursor = call->count;
      } else if (call->request_ids.size() < pipeline_depth && prefix_fits) {
        if (auto frame = codec_.next_frame(call, max_keys)) {
          send_frame(std::move(*frame));
          progress = true;
        }
      }
      if (call->cursor == call->count) {
        unsent.erase(call->sequence);
        if (call->request_ids.empty()) {
          finish(call);
        }
      }
    }
    return progress && !unsent.empty();
  }

  void send_frame(Frame unsent_frame) {
    const uint64_t request_id = next_id_++;
    const Frame& frame = in_flight_[request_id] = std::move(unsent_frame);
    frame.call->request_ids.push_back(request_id);
    frame.call->direct_frames += frame.direct;
    frame.call->keys_counted += frame.count;
    direct_frames_ += frame.direct;
    codec_.staged_in_flight += frame.staging.has_value();
    entries_in_flight_ += frame.count;
    prefix_keys_in_flight_ += frame.prefix_keys();
    codec_.encode(frame, request_id, *connection_);
    connection_->flush();
  }

  void handle(const Reply& reply) {
    if (in_flight_.contains(reply.request_id)) {
      complete_frame(reply);
    } else if (reply.answers(Opcode::released) && awaiting_release_.contains(reply.request_id)) {
      release(awaiting_release_.extract(reply.request_id).mapped());
    } else if (registering_ == reply.request_id) {
      complete_registration(reply);
    } else if (reply.is_unsupported()) {
      throw reply.unsupported_error();
    } else if (reply.opcode == wire::kErrorOpcode) {
      throw Error{ErrorKind::unavailable, "session closed by the gateway: " + reply.message()};
    } else {
      protocol_error("reply has unknown request id " + std::to_string(reply.request_id));
    }
  }

  void complete_frame(const Reply& reply) {
    // Validate the reply before removing the frame from `in_flight_`. After a malformed reply, the frame's
    // buffers must count as in use by the gateway.
    Frame& frame = in_flight_.at(reply.request_id);
    const CallPtr call = frame.call;
    if (const auto refusal = reply.refusal(call->opcode)) {
      shared_.diagnostics.record_error(*refusal);
      // An earlier BUSY must not hide that a tenant goes without a cache.
      const bool is_for_tenant = reply.status == code(wire::FrameStatus::tenant_refused);
      const char* message = is_for_tenant ? "Not caching the blocks of a tenant: " : "Request failed: ";
      shared_.diagnostics.count_and_log_once(Counter::refused, 1, message, refusal->message);
      if (!call->done()) {
        call->error = refusal;
      }
      if (call->matches_prefix()) {
        const bool busy = reply.status == code(wire::FrameStatus::busy);
        codec_.count_unsent(*call, code(busy ? MissReason::lookup_declined : MissReason::lookup_unavailable));
      }
    } else if (reply.count != frame.count) {
      protocol_error("reply has " + std::to_string(reply.count) + " entries instead of " +
                     std::to_string(frame.count));
    } else {
      codec_.decode(frame, reply);
    }
    auto node = in_flight_.extract(reply.request_id);
    codec_.staged_in_flight -= frame.staging.has_value();
    entries_in_flight_ -= frame.count;
    prefix_keys_in_flight_ -= frame.prefix_keys();
    std::erase(call->request_ids, reply.request_id);
    if (frame.late.empty()) {
      release(frame);
    } else {
      awaiting_release_.insert(std::move(node));
      quarantine(frame, frame.late);
    }
    if (call->cursor == call->count && call->request_ids.empty() && !call->done()) {
      finish(call);
    }
  }

  void quarantine(const Frame& frame, const std::vector<size_t>& indices) {
    if (frame.direct) {
      std::vector<Span> spans;
      spans.reserve(indices.size());
      for (const size_t index : indices) {
        spans.push_back(frame.call->values[index].parts().front());
      }
      shared_.quarantine.hold(&frame, std::move(spans));
    }
  }

  // Releases the memory of a frame that the gateway can no longer access.
  void release(const Frame& frame) {
    if (frame.staging) {
      codec_.arena.free(*frame.staging);
    } else if (frame.direct) {
      --direct_frames_;
      shared_.quarantine.release(&frame);
      if (--frame.call->direct_frames == 0 && frame.call->done()) {
        shared_.publish(frame.call);
      }
    }
  }

  // Registers one region at a time, because the gateway limits the number of descriptors that it buffers.
  void queue_registration() {
    while (!registering_ && regions_tried_ < regions_.size()) {
      const Region& region = regions_[regions_tried_++];
      if (!grant_.allows_regions) {
        refuse_region("regions need the Unix socket");
      } else if (grant_.pidfd < 0) {
        // Without a pidfd, buffers that are in flight when the gateway crashes could never be reused.
        refuse_region("the gateway has no pidfd, which needs Linux 5.3");
      } else if (grant_.release_socket < 0) {
        refuse_region("the gateway sent no release socket; upgrade it or raise its RLIMIT_NOFILE");
      } else {
        registering_ = next_id_++;
        const wire::RegisterBody body{.offset = region.file_offset, .length = region.padding + region.size};
        const wire::Header header{.body_len = sizeof body,
                                  .opcode = code(Opcode::register_region),
                                  .count = 1,
                                  .request_id = *registering_};
        wire::store(connection_->queue(header, region.fd), body);
      }
    }
  }

  void complete_registration(const Reply& reply) {
    if (const auto refusal = reply.refusal(Opcode::register_region)) {
      shared_.diagnostics.record_error(*refusal);
      refuse_region(refusal->message);
    } else {
      reply.check_length(sizeof(wire::RegisterReply));
      const uint16_t id = reply.at<wire::RegisterReply>(0).region;
      if (id == wire::kRegionArena || id == wire::kRegionInline ||
          !codec_.regions.emplace(id, regions_[regions_tried_ - 1]).second) {
        protocol_error("REGISTER returned region id " + std::to_string(id) + ", which is reserved or in use");
      }
    }
    registering_.reset();
  }

  void refuse_region(const std::string& reason) {
    shared_.diagnostics.count_and_log_once(Counter::regions_refused, 1,
                                           "Region not registered, so its values will be copied: ", reason);
  }

  Shared& shared_;
  Grant grant_;
  ReleaseWatch release_watch_;
  const std::vector<Region>& regions_;
  std::optional<Connection> connection_;  // Empty after `close`.
  FrameCodec codec_;
  Calls calls_;              // All calls that are not done.
  Calls unsent_lookups_;     // EXISTS and STATS calls that have keys left to send.
  Calls unsent_transfers_;   // All other calls that have keys left to send.
  Frames in_flight_;         // Frames that await a reply.
  Frames awaiting_release_;  // Frames that were answered with LATE entries and await RELEASED.
  Seconds next_deadline_ = never;
  bool matches_prefixes_ = false;  // A prefix match was started in this session.
  uint64_t next_id_ = 1;           // For both request ids and the sequence of calls.
  size_t entries_in_flight_ = 0;
  size_t prefix_keys_in_flight_ = 0;
  size_t direct_frames_ = 0;             // Frames through which the gateway may access the caller's memory.
  size_t regions_tried_ = 0;             // Leading elements of `regions_` that were sent or refused.
  std::optional<uint64_t> registering_;  // The request id of the outstanding REGISTER.
};

}  // namespace akv::client
