// The protocol side of a session: the handshake, and each request from admission to reply.
#include <algorithm>
#include <cstring>
#include <utility>

#include "base/bytes.hpp"
#include "base/events.hpp"
#include "gateway/session/replies.hpp"
#include "gateway/session/session.hpp"

namespace akv::gateway {
namespace {

using wire::FrameStatus;

constexpr std::string_view kTooManyTenants =
    "too many tenants are in use: a gateway serves 1024 per namespace, and 16384 in all without secrets; "
    "move some to another namespace or gateway, or wait until one has been idle for 10 minutes";
constexpr std::string_view kTooManyTenantClears =
    "the tenant was not cleared, because too many tenants have a pending clear; clear its namespace instead";

// Descriptors that must stay open until the reply to HELLO is sent.
struct WelcomeFiles {
  UniqueFd arena;
  UniqueFd release_socket;
};

// Creates an arena's memfd, and returns it with its reservation from `hugepages`. Without enough hugepages,
// the memfd has ordinary pages and the reservation is empty. Throws RegionError.
std::pair<UniqueFd, arena::Reservation> make_arena_file(std::uint64_t bytes, arena::Budget& hugepages) {
  if (hugepages.limit() != 0) {
    const std::uint64_t pages = (bytes + kHugePageBytes - 1) / kHugePageBytes;
    std::string reason = "too little of hugepages_size is left; raise it";
    try {
      if (auto share = hugepages.reserve(pages * kHugePageBytes))
        return {arena::make_hugepage_memfd(pages * kHugePageBytes), std::move(share)};
    } catch (const arena::RegionError& error) {
      reason = error.text;
    }
    log_event(Level::warning, "arena_without_hugepages", {{"bytes", bytes}, {"reason", reason}});
  }
  return {arena::make_sealed_memfd(bytes), arena::Reservation()};
}

}  // namespace

void Session::abandon_requests() noexcept {
  if (const auto lease = std::exchange(lease_, nullptr)) lease->revoke();
  regions_ = {};
  for (Request* const request : std::exchange(unreleased_, {}))
    request->sink = nullptr;
  for (Request* const request : std::exchange(outstanding_, {})) {
    request->sink = nullptr;
    request->fanout->abort(Outcome::cancelled);
  }
}

// Aborts all requests. Unlike with abandon_requests(), each request gets a reply, so that the client can
// reuse its buffers.
void Session::cancel_requests() {
  for (const Request* const request : outstanding_)
    request->fanout->abort(Outcome::cancelled);
}

void Session::handle(Frame frame) {
  if (state_ == State::hello) return handle_hello(frame);
  const bool has_reply = !frame.header.is(wire::Opcode::cancel) && !frame.header.is(wire::Opcode::report) &&
                         !frame.header.is(wire::Opcode::announce);
  if (shutting_down_ && has_reply)
    return refuse(frame.header, FrameStatus::shutting_down, "the gateway is shutting down");
  if (frame.dropped) return refuse(frame.header, FrameStatus::busy, "no memory for a frame of this size");
  try {
    const std::string tenant = take_tenant(frame, namespace_name_, version_);
    dispatch(frame, tenant);
  } catch (const wire::BadBody& error) {
    context_.counters.add(Counter::bad_requests);
    send_error(frame.header.request_id, FrameStatus::bad_request, error.text);
  }
}

void Session::dispatch(const Frame& frame, const std::string& tenant) {
  switch (static_cast<wire::Opcode>(frame.header.opcode)) {
    case wire::Opcode::hello:
      throw wire::BadBody{"duplicate HELLO"};
    case wire::Opcode::cancel:
      return handle_cancel(frame);
    case wire::Opcode::report:
      return handle_report(frame, tenant);
    case wire::Opcode::announce:
      return handle_announce(frame);
    case wire::Opcode::put:
      return handle_transfer(frame, Op::put, tenant);
    case wire::Opcode::get:
      return handle_transfer(frame, Op::get, tenant);
    case wire::Opcode::exists:
      return handle_keys(frame, Op::exists, tenant);
    case wire::Opcode::remove:
      return handle_keys(frame, Op::remove, tenant);
    case wire::Opcode::anchor:
      return handle_keys(frame, Op::put, tenant);
    case wire::Opcode::clear:
      return handle_clear(frame, tenant);
    case wire::Opcode::stats:
      return handle_stats(frame, tenant);
    case wire::Opcode::register_region:
      if (regions_granted_) return handle_register(frame);
      break;
    case wire::Opcode::released:
      break;
  }
  context_.counters.add(Counter::bad_requests);
  send_error(frame.header.request_id, FrameStatus::unsupported,
             "unsupported opcode " + std::to_string(frame.header.opcode));
}

void Session::handle_hello(const Frame& frame) {
  const std::uint64_t request_id = frame.header.request_id;
  if (!frame.header.is(wire::Opcode::hello))
    return fail_stream("the first request must be HELLO", request_id);
  wire::Hello hello;
  try {
    hello = wire::decode_hello(frame.body);
  } catch (const wire::BadBody& error) {
    return fail_stream(error.text, request_id);
  }
  const HelloOutcome outcome = handshake_.receive(hello);
  switch (outcome.status) {
    case FrameStatus::ok:
      return open(frame, hello, outcome);
    case FrameStatus::auth_required:
      append_refusal(request_id, frame.header.opcode, outcome.status, outcome.server_nonce, output_);
      return flush_.request();
    case FrameStatus::auth_failed:
      context_.counters.add(Counter::auth_failures);
      refuse(frame.header, outcome.status, outcome.text);
      return begin_closing();
    default:
      context_.shared.incompatible_clients.record(
          {hello.namespace_name, outcome.text, context_.reactor.now()});
      return fail_stream(outcome.text, request_id, outcome.status);
  }
}

void Session::open(const Frame& frame, const wire::Hello& hello, const HelloOutcome& outcome) {
  namespace_name_ = hello.namespace_name;
  choose_budgets();
  auto slot = budgets_.session_slots->reserve(1);
  if (!slot) {
    context_.counters.add(Counter::sessions_refused);
    refuse(frame.header, FrameStatus::busy, "too many sessions; close some of this namespace's clients");
    return begin_closing();
  }
  socket_.admit(std::move(slot));
  namespace_counters_ = context_.shared.namespace_metrics.counters(namespace_name_, has_secret());
  secret_ = outcome.secret;
  namespace_ = context_.shared.namespaces.open(namespace_name_);
  version_ = hello.common_version();
  wire::Welcome welcome{.version = version_,
                        .max_regions = limits().max_regions,
                        .credits = limits().credits,
                        .max_frame = limits().max_frame(),
                        .max_value = limits().max_value,
                        .max_entries = limits().max_session_entries,
                        .session_id = id_,
                        .server_mac = outcome.server_mac};
  grant_features(hello, welcome);
  grant_memory_tier(hello, welcome);
  if (limits().has_max_age()) welcome.features |= hello.features & wire::kFeatureMaxAge;
  wire::encode_welcome(welcome, reply(frame.header, wire::kWelcomeBytes).first<wire::kWelcomeBytes>());
  reader_.set_max_body(limits().max_frame());
  state_ = State::open;
}

// Grants the requested shared-memory features, which need a Unix socket, and records them in `welcome`.
// Their descriptors are attached to the next reply, which must be the reply to HELLO.
void Session::grant_features(const wire::Hello& hello, wire::Welcome& welcome) {
  const auto requested = [&](std::uint32_t feature) {
    return socket_.local() && (hello.features & feature) != 0;
  };
  regions_granted_ = requested(wire::kFeatureRegions);
  if (regions_granted_) welcome.features |= wire::kFeatureRegions;

  const bool fenced = requested(wire::kFeatureFence);
  if (socket_.local()) lease_ = std::make_shared<arena::Lease>(socket_.fd(), fenced);

  std::vector<int> descriptors;
  const auto files = std::make_shared<WelcomeFiles>();
  if (requested(wire::kFeatureArena)) files->arena = grant_arena(hello.arena_bytes, welcome);
  if (files->arena) descriptors.push_back(files->arena.get());
  // With a memory tier, only the fence shows the end of the RDMA queues (gateway/memory_keeper.hpp).
  const bool can_see_release = fenced || !context_.shared.limits.has_memory_tier;
  if (requested(wire::kFeaturePidfd) && context_.shared.pidfd && can_see_release) {
    welcome.features |= wire::kFeaturePidfd;
    descriptors.push_back(context_.shared.pidfd.get());
  }
  if (requested(wire::kFeatureReleaseSocket)) files->release_socket = lease_->open_release_socket();
  if (files->release_socket) {
    welcome.features |= wire::kFeatureReleaseSocket;
    descriptors.push_back(files->release_socket.get());
  }
  if (fenced) {
    welcome.features |= wire::kFeatureFence;
    descriptors.push_back(context_.shared.fence.read_end());
  }
  if (!descriptors.empty()) output_.attach_descriptors(std::move(descriptors), files);
}

// The tier does not learn when another gateway replaces or deletes a value. If cards are shared, only a
// client whose values never change may therefore use the tier.
void Session::grant_memory_tier(const wire::Hello& hello, wire::Welcome& welcome) {
  memory::Tier* const tier = context_.shared.memory_tier.get();
  const bool knows_tier = welcome.version >= wire::kMemoryTierVersion;
  has_immutable_values_ = knows_tier && (hello.features & wire::kFeatureImmutableValues) != 0;
  uses_memory_ = tier != nullptr && (has_immutable_values_ || !limits().shares_cards);
  if (!uses_memory_) return;
  reports_memory_keys_ = knows_tier;
  reports_accepted_keys_ = welcome.version >= wire::kBacklogVersion;
  if (has_immutable_values_) welcome.features |= wire::kFeatureImmutableValues;
  tier->expect_values();
}

// Allocates an arena of up to `requested` bytes and records its size in `welcome`. Returns its memfd, if any.
UniqueFd Session::grant_arena(std::uint64_t requested, wire::Welcome& welcome) {
  arena::Budget& budget = *budgets_.arena;
  auto reservation = budget.reserve_up_to(std::min(requested, budget.limit()) + arena::kGranuleBytes - 1,
                                          arena::kGranuleBytes);
  const std::uint64_t granted = reservation.bytes();
  if (granted < requested) {
    context_.counters.add(Counter::no_memory);
    log_event(Level::warning, "arena_reduced",
              {{"requested", requested},
               {"granted", granted},
               {"fix", "raise shared_memory_size and the memory limit"}});
  }
  if (granted == 0) return {};
  try {
    auto [file, hugepages] = make_arena_file(granted, *budgets_.hugepages);
    regions_.add(std::make_shared<arena::Region>(lease_, wire::kRegionArena, file.get(), 0,
                                                 std::move(reservation), budgets_.mappings->reserve(1),
                                                 std::move(hugepages)));
    welcome.features |= wire::kFeatureArena;
    welcome.arena_bytes = granted;
    return std::move(file);
  } catch (const arena::RegionError& error) {
    context_.counters.add(Counter::no_memory);
    log_event(Level::warning, "arena_refused", {{"reason", error.text}});
    return {};
  }
}

void Session::handle_transfer(const Frame& frame, Op op, const std::string& tenant) {
  TransferBody body = decode_transfers(frame, limits(), regions_granted_);
  auto request = admit(frame, op, tenant);
  if (request == nullptr) return;
  request->prefix = std::move(body.prefix);
  std::span<std::byte> values;
  if (body.is_inline) {
    values = inline_values(*request, body, frame);
    if (values.empty()) return refuse(frame.header, FrameStatus::busy, "no memory for inline values");
  }
  // Cancel the entries if the client exited while the request was queued, because its memory may have been
  // reused.
  const bool client_gone = !body.is_inline && lease_ != nullptr && !lease_->confirm();
  for (std::size_t i = 0; i < body.entries.size(); ++i) {
    const wire::Buffer& location = body.entries[i].buffer;
    Entry& entry = request->entries[i];
    std::memcpy(entry.key.data(), body.entries[i].key.data(), entry.key.size());
    if (body.is_inline) {
      entry.buffer = values.first(location.length);
      values = values.subspan(location.length);
    } else if (client_gone) {
      entry.outcome = Outcome::cancelled;
    } else {
      regions_.bind(*request, entry, location);
    }
  }
  if (op == Op::put) refuse_large_values(*request);
  if (request->is_memory_only() && reports_accepted_keys_) request->memory_keys.emplace();
  const bool is_refill = request->is_memory_only() && (frame.header.status & wire::kAnchored) == 0;
  if (op == Op::put && !is_refill) limit_write_rate(*request);
  // A GET buffer can be far larger than any value, so the deadline assumes at most max_value bytes per entry.
  start(std::move(request),
        std::min(body.total_bytes, body.entries.size() * std::uint64_t{limits().max_value}));
}

// A software card refuses such a value too, but only after it has cost write budget and room in the tier.
void Session::refuse_large_values(Request& request) const {
  const auto limit = std::min<std::uint64_t>(limits().max_value, context_.router.max_value_bytes());
  for (Entry& entry : request.entries) {
    if (entry.buffer.size() > limit) entry.outcome = Outcome::too_large;
  }
}

// Drops the blocks that exceed the namespace's write rate. Delaying them would keep the engine's memory in
// use. The dropped blocks are at the end of the request, so the stored blocks are still a usable prefix.
void Session::limit_write_rate(Request& request) {
  const TimePoint now = context_.reactor.now();
  for (Entry& entry : request.entries) {
    if (!entry.resolved() && !namespace_->admit_write(static_cast<std::uint32_t>(entry.buffer.size()), now))
      entry.outcome = Outcome::rate_limited;
  }
}

// Returns the buffer of an inline request, filled with the values for a PUT. Empty if out of memory.
std::span<std::byte> Session::inline_values(Request& request, const TransferBody& body, const Frame& frame) {
  if (request.op == Op::put && frame.owner != nullptr) {
    request.inline_values = frame.owner;
    return frame.owner->bytes().subspan(body.values_offset);
  }
  request.inline_values = HeapBuffer::make(*budgets_.inline_memory, body.total_bytes);
  if (request.inline_values == nullptr) return {};
  std::ranges::copy(frame.body.subspan(body.values_offset), request.inline_values->bytes().begin());
  return request.inline_values->bytes();
}

void Session::handle_keys(const Frame& frame, Op op, const std::string& tenant) {
  const auto keys = decode_keys(frame);
  auto request = admit(frame, op, tenant);
  if (request == nullptr) return;
  for (std::size_t i = 0; i < frame.header.count; ++i)
    request->entries[i].key = keys[i];
  request->prefix.assign(keys.begin() + frame.header.count, keys.end());
  request->prompt_lookup = is_prompt_lookup(frame.header);
  if (reports_memory_keys_ && op == Op::exists && frame.header.status != wire::kAnchored)
    request->memory_keys.emplace();
  if (op == Op::exists && frame.header.status == wire::kPrefixOnly) matches_prefixes_ = true;
  start(std::move(request), 0);
}

// Returns true if a request counts towards the hit ratio of prompts. A client that sends prefix lookups uses
// plain lookups only for sliding windows and recurrent states. Most such keys are never stored, so these
// lookups do not count. An anchored lookup only prepares a store, and does not count either.
bool Session::is_prompt_lookup(const wire::Header& header) const noexcept {
  if (!header.is(wire::Opcode::exists)) return false;
  const int kind = header.status & ~wire::kTenant;
  return kind == wire::kPrefixOnly || (kind == 0 && !matches_prefixes_);
}

void Session::handle_cancel(const Frame& frame) {
  if (!frame.body.empty()) throw wire::BadBody{"CANCEL takes no body"};
  if (const Request* const request = find_outstanding(frame.header.request_id))
    request->fanout->abort(Outcome::cancelled);
}

void Session::handle_report(const Frame& frame, const std::string& tenant) {
  const wire::ReportBody report = decode_report(frame);
  // Cap the reported amounts at the limits for requests, so that a client cannot overflow a counter.
  const std::uint64_t most = limits().max_session_entries;
  context_.counters.add(Counter::hits_discarded, std::min(report.hits_discarded, most));
  context_.counters.add(Counter::puts, std::min(report.puts_too_large, most));
  context_.counters.add(Counter::puts_too_large, std::min(report.puts_too_large, most));
  if (report.puts_too_large > 0) {
    const std::uint32_t bytes = report.selector == wire::kLargestValueSelector ? report.amount : 0;
    context_.shared.oversized_values.record(
        {namespace_name_, bytes, limits().max_value, context_.reactor.now()});
  }
  const std::uint32_t amount = std::min(report.amount, limits().max_keys);
  // The figures of a tenant for which there is no room still count for its namespace.
  const auto found = tenant.empty() ? nullptr : use_tenant(tenant);
  NamespaceCounters& counters = found != nullptr ? *found->counters : *namespace_counters_;
  if (report.selector < wire::kMissReasonNames.size())
    return counters.count_misses(static_cast<wire::MissReason>(report.selector), amount);
  if (!NamespaceCounters::is_engine_counter(report.selector)) return;
  auto counter = static_cast<wire::EngineCounter>(report.selector);
  // A client can tell only whether a card is one of the gateway's own, and not whose the other cards are.
  if (counter == wire::EngineCounter::tokens_peers && !limits().has_peers)
    counter = wire::EngineCounter::tokens_drives;
  counters.count_for_engine(counter, amount);
}

void Session::handle_announce(const Frame& frame) {
  if (frame.body.size() > wire::kMaxAnnouncementBytes)
    throw wire::BadBody{"ANNOUNCE takes at most " + std::to_string(wire::kMaxAnnouncementBytes) + " bytes"};
  namespace_->announce(id_, std::string(reinterpret_cast<const char*>(frame.body.data()), frame.body.size()));
}

void Session::handle_clear(const Frame& frame, const std::string& tenant) {
  if (!frame.body.empty()) throw wire::BadBody{"CLEAR takes no body"};
  const auto number = context_.shared.namespaces.clear(tenant.empty() ? namespace_name_ : tenant);
  if (!number) return refuse_clear(frame, tenant);
  context_.counters.add(Counter::namespace_clears);
  if (unsaved_clears_.size() >= limits().credits)
    return refuse(frame.header, FrameStatus::busy, "too many clears are waiting to be saved");
  unsaved_clears_.emplace_back(*number, frame.header);
  confirm_saved_clears();
}

// Requests that are queued after a failed CLEAR must not read the old blocks. For a tenant, only its own
// requests are refused, until another clear reaches it, because the session also serves other tenants.
void Session::refuse_clear(const Frame& frame, const std::string& tenant) {
  if (tenant.empty())
    return fail_stream("too many namespaces have a pending clear; use a new namespace instead");
  uncleared_tenants_[tenant] = context_.shared.namespaces.key_generation(tenant);
  if (uncleared_tenants_.size() > TenantTable::kMaxPerNamespace) return fail_stream(kTooManyTenantClears);
  refuse(frame.header, FrameStatus::tenant_refused, kTooManyTenantClears);
}

// Replies to the CLEAR requests that have been saved, and polls until all are. A confirmed clear must survive
// a crash, and another thread saves it because a worker never waits for a disk.
void Session::confirm_saved_clears() {
  context_.reactor.cancel(std::exchange(clear_timer_, 0));
  if (state_ != State::open) return;
  while (!unsaved_clears_.empty() && unsaved_clears_.front().first <= context_.shared.namespaces.saved()) {
    reply(unsaved_clears_.front().second, 0);
    unsaved_clears_.pop_front();
  }
  if (unsaved_clears_.empty()) return;
  clear_timer_ =
      context_.reactor.call_after(std::chrono::milliseconds(2), [this] { confirm_saved_clears(); });
}

void Session::handle_stats(const Frame& frame, const std::string& tenant) {
  if (!frame.body.empty()) throw wire::BadBody{"STATS takes no body"};
  const std::string text = frame.header.status == wire::kHistory
                               ? context_.shared.namespaces.history(namespace_name_)
                               : stats_json(context_.shared, tenant.empty() ? namespace_name_ : tenant,
                                            *namespace_counters_, context_.router.smallest_card_bytes());
  std::ranges::copy(as_byte_span(text), reply(frame.header, text.size()).begin());
}

void Session::handle_register(const Frame& frame) {
  if (socket_.descriptor() < 0) throw wire::BadBody{"REGISTER without a descriptor"};
  try {
    if (add_region(frame)) return socket_.close_mapped_descriptor();
  } catch (const wire::BadBody&) {
    reject_descriptor();
    throw;
  }
  reject_descriptor();
}

// Closes the file descriptor of a failed REGISTER in the background. The close may block forever, so the
// descriptor counts against the namespace's session limit until it is closed. At that limit, the session
// closes instead.
void Session::reject_descriptor() {
  if (auto slot = budgets_.session_slots->reserve(1)) return socket_.discard_descriptor(std::move(slot));
  begin_closing();
}

// Maps the region of a REGISTER and replies. Returns false if a limit was reached. Throws BadBody.
bool Session::add_region(const Frame& frame) {
  const wire::RegisterBody body = decode_register(frame);
  const auto out_of_resources = [&](std::string_view message) {
    context_.counters.add(Counter::regions_refused);
    refuse(frame.header, FrameStatus::no_memory, message);
    return false;
  };
  const auto number = regions_.next_number(limits().max_regions);
  if (!number) return out_of_resources("too many regions in this session; register fewer, larger ones");
  auto reservation = budgets_.regions->reserve(body.length);
  if (!reservation) return out_of_resources("too much registered memory over all clients");
  const auto table_bytes = arena::page_table_bytes(body.length);
  auto page_tables = budgets_.page_tables->reserve(table_bytes);
  if (!page_tables) page_tables = budgets_.arena->reserve(table_bytes);
  if (!page_tables) {
    return out_of_resources("the region's page tables need " + std::to_string(table_bytes) +
                            " bytes; raise the dataplane's memory limit");
  }
  try {
    regions_.add(std::make_shared<arena::Region>(lease_, *number, socket_.descriptor(), body.offset,
                                                 std::move(reservation), budgets_.mappings->reserve(1),
                                                 std::move(page_tables)));
  } catch (const arena::RegionError& error) {
    if (error.out_of_resources) return out_of_resources(error.text);
    context_.counters.add(Counter::regions_refused);
    throw wire::BadBody{error.text};
  }
  context_.counters.add(Counter::regions_registered);
  wire::store(reply(frame.header, sizeof(wire::RegisterReply)).data(),
              wire::RegisterReply{.region = *number});
  return true;
}

Request* Session::find_outstanding(std::uint64_t request_id) const noexcept {
  for (Request* const request : outstanding_) {
    if (request->header.request_id == request_id) return request;
  }
  return nullptr;
}

// Creates the request. Refuses it and returns null if too many requests or keys are outstanding, or if its
// tenant cannot be served.
std::unique_ptr<Request> Session::admit(const Frame& frame, Op op, const std::string& tenant) {
  if (find_outstanding(frame.header.request_id) != nullptr) {
    throw wire::BadBody{"request id " + std::to_string(frame.header.request_id) + " is already in use"};
  }
  auto space = tenant.empty() ? keyspace() : admit_tenant(frame, tenant);
  if (space == nullptr) return nullptr;
  auto keys = budgets_.request_keys->reserve(std::uint64_t{frame.header.count} + frame.header.prefix_count);
  if (!keys || outstanding_.size() >= limits().credits ||
      outstanding_entries_ + frame.header.count > limits().max_session_entries) {
    refuse(frame.header, FrameStatus::busy, "too many outstanding requests", space->counters.get());
    return nullptr;
  }
  auto request = std::make_unique<Request>();
  request->header = frame.header;
  request->op = op;
  request->uses_memory = uses_memory_;
  request->has_immutable_values = has_immutable_values_;
  request->received = context_.reactor.now();
  request->session_id = id_;
  request->keyspace = std::move(space);
  request->entries.resize(frame.header.count);
  request->key_budget = std::move(keys);
  request->sink = this;
  return request;
}

const std::shared_ptr<const Keyspace>& Session::keyspace() {
  const std::uint64_t changes = namespace_->generation_changes();
  const bool reusable = keyspace_ != nullptr && keyspace_spec_.num_dbs == context_.host.num_dbs();
  if (reusable && generation_changes_ == changes) return keyspace_;
  generation_changes_ = changes;
  if (KeyspaceSpec spec = keyspace_spec(namespace_name_); !reusable || spec != keyspace_spec_) {
    keyspace_ = make_keyspace(spec, context_.shared, namespace_, namespace_counters_);
    keyspace_spec_ = std::move(spec);
  }
  return keyspace_;
}

// Returns the tenant's Keyspace, or refuses the request and returns null.
std::shared_ptr<const Keyspace> Session::admit_tenant(const Frame& frame, const std::string& tenant) {
  const KeyspaceSpec spec = keyspace_spec(tenant);
  const auto uncleared = uncleared_tenants_.find(tenant);
  if (uncleared != uncleared_tenants_.end() && uncleared->second == spec.generation) {
    refuse(frame.header, FrameStatus::tenant_refused, kTooManyTenantClears);
    return nullptr;
  }
  if (const auto found = use_tenant(tenant)) return found->keyspace(spec, context_.shared, namespace_);
  refuse(frame.header, FrameStatus::tenant_refused, kTooManyTenants);
  return nullptr;
}

std::shared_ptr<Tenant> Session::use_tenant(const std::string& tenant) {
  return context_.shared.tenants.use(tenant, {.counters = namespace_counters_, .has_secret = has_secret()},
                                     context_.reactor.now());
}

KeyspaceSpec Session::keyspace_spec(const std::string& name) const {
  return {.name = name,
          .generation = context_.shared.namespaces.key_generation(name),
          .secret = secret_,
          .has_secret = has_secret(),
          .num_dbs = context_.host.num_dbs(),
          .heap = budgets_.inline_memory};
}

void Session::start(std::unique_ptr<Request> request, std::uint64_t bytes) {
  const std::chrono::milliseconds requested(request->header.timeout_ms);
  request->timeout = requested.count() != 0 ? requested : default_timeout(limits(), bytes);
  outstanding_.push_back(request.get());
  outstanding_entries_ += request->entries.size();
  outstanding_inline_bytes_ += request->inline_bytes();
  context_.router.execute(std::move(request));
}

void Session::request_finished(Request& request) {
  std::erase(outstanding_, &request);
  unreleased_.push_back(&request);
  outstanding_entries_ -= request.entries.size();
  outstanding_inline_bytes_ -= request.inline_bytes();
  if (const arena::Region* const region = request.broken_region()) {
    // Close the session, because truncation invalidates every buffer in the region. The ERROR has no request
    // id. With an id, the client would treat the ERROR as the request's reply, and reuse buffers that a card
    // may still access.
    context_.counters.add(Counter::regions_broken);
    return fail_stream("the file of region " + std::to_string(region->number()) + " was truncated");
  }
  const auto duration = Clock::now() - request.received;
  if (request.counted() || (request.is_memory_only() && !request.stores_markers()))
    context_.shared.latency.observe(request.op, duration);
  if (request.counted()) {
    request.keyspace->counters->count(request, duration);
    if (request.op == Op::get) context_.shared.delivered_bytes.count(request, request.fanout->cards());
  }
  if (request.op == Op::put) {
    for (const Entry& entry : request.entries) {
      if (entry.outcome != Outcome::too_large) continue;
      const std::uint32_t setting = entry.buffer.size() > limits().max_value ? limits().max_value : 0;
      context_.shared.oversized_values.record(
          {namespace_name_, entry.buffer.size(), setting, context_.reactor.now()});
    }
  }
  regions_.quarantine(request);
  append_result(request, output_);
  flush_.request();
}

void Session::request_released(Request& request) {
  std::erase(unreleased_, &request);
  if (regions_.release(request)) {
    reply({.opcode = static_cast<std::uint16_t>(wire::Opcode::released),
           .request_id = request.header.request_id},
          0);
  }
}

std::span<std::byte> Session::reply(const wire::Header& request, std::size_t body_bytes) {
  flush_.request();
  return append_reply(request, body_bytes, output_);
}

// The keys of a refused lookup count as misses in `counters`, which defaults to those of the namespace.
void Session::refuse(const wire::Header& request, FrameStatus status, std::string_view message,
                     NamespaceCounters* counters) {
  if (status == FrameStatus::busy) context_.counters.add(Counter::busy);
  if (status == FrameStatus::tenant_refused) context_.counters.add(Counter::tenant_requests_refused);
  if (counters == nullptr) counters = namespace_counters_.get();
  if (established() && is_prompt_lookup(request)) {
    const auto reason = status == FrameStatus::busy ? wire::MissReason::lookup_declined
                                                    : wire::MissReason::lookup_unavailable;
    counters->count_misses(reason, std::min(request.count, wire::kMaxBatch));
  }
  append_refusal(request.request_id, request.opcode, status, as_byte_span(message), output_);
  flush_.request();
}

void Session::send_error(std::uint64_t request_id, FrameStatus status, std::string_view message) {
  refuse({.opcode = wire::kErrorOpcode, .request_id = request_id}, status, message);
}

}  // namespace akv::gateway
