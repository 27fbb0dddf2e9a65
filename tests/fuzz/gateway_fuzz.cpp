// Fuzzes a gateway session while its cards complete, fail and corrupt commands in any order. Replies must be
// well formed, hits must have the right bytes, and nothing may leak once the client disconnects.
//
// Input: one byte of Option bits, then steps that each start with an Action byte.
#include <sys/mman.h>
#include <unistd.h>

#include <array>
#include <map>
#include <set>

#include "base/events.hpp"
#include "gateway/harness.hpp"
#include "input.hpp"

namespace akv::fuzz {
namespace {

using namespace gateway::test;

// tools/make_fuzz_corpus.py mirrors these two enums.
enum class Option : std::uint8_t {
  secrets = 1,
  tcp = 2,
  fragments = 4,
  hold = 8,
  shallow_queues = 16,
  hello = 32,
  regions = 64,
  four_cards = 128
};
enum class Action : std::uint8_t {
  raw_bytes,
  request,
  register_region,
  resize_file,
  change_plan,
  complete,
  fail,
  time_out,
  release,
  corrupt,
  toggle_ready,
  toggle_hold,
  count
};

constexpr unsigned kKeys = 16;
// Generated inline requests use keys of their own, whose values are known.
constexpr unsigned kFirstInlineKey = 100;

class Scenario {
 public:
  explicit Scenario(std::uint8_t options)
      : options_(options), harness_(limits(), secrets(), 512U << 10U), client_(harness_, !has(Option::tcp)) {
    for (ScriptedQueue& queue : harness_.cards.queues) {
      queue.max_value = has(Option::fragments) ? 4096 + 64 : 64U << 20U;
      queue.hold = has(Option::hold);
      queue.depth = has(Option::shallow_queues) ? 2 : 1024;
    }
    if (has(Option::four_cards)) harness_.route(kAllCards);
    const std::uint32_t features = has(Option::regions) ? wire::kFeatureRegions : 0;
    if (has(Option::hello)) send(frame(Opcode::hello, hello_body(128U << 10U, "default", features), 0, 1));
  }

  void step(Input& input) {
    const auto action =
        static_cast<Action>(input.number<std::uint8_t>() % static_cast<unsigned>(Action::count));
    switch (action) {
      case Action::raw_bytes:
        values_known_ = false;
        return send(input.bytes(input.number<std::uint16_t>()));
      case Action::request:
        return send_request(input);
      case Action::register_region:
        return register_region(input);
      case Action::resize_file:
        return check(::ftruncate(file_.get(), input.number<std::uint8_t>() % 4 * 4096) == 0,
                     "ftruncate succeeds");
      case Action::change_plan:
        return harness_.route({kAllCards.begin() + input.number<std::uint8_t>() % 5, kAllCards.end()});
      default:
        drive_card(action, input);
        return poll();
    }
  }

  void finish() {
    client_.disconnect();
    check(harness_.drain(), "the session, its requests and their memory are freed");
  }

 private:
  [[nodiscard]] bool has(Option option) const { return (options_ & static_cast<unsigned>(option)) != 0; }
  static gateway::Limits limits() {
    gateway::Limits limits = test_limits();
    limits.max_value = 32U << 10U;
    limits.inline_bytes = 512U << 10U;
    limits.credits = 8;
    limits.tick = 1ms;
    // Without delay, the lookup timeout expires after a fixed number of reactor iterations.
    limits.lookup_timeout = 0ms;
    return limits;
  }
  [[nodiscard]] gateway::Secrets secrets() const {
    if (!has(Option::secrets)) return {};
    return {{"default", kv::Secret{}}};
  }

  // High opcode bytes select a tenant. One of the names is invalid.
  void send_request(Input& input) {
    constexpr std::array kTenants{"acme", "globex", "in:valid"};
    const auto selector = input.number<std::uint8_t>();
    const Bytes request = make_request(static_cast<Opcode>(selector % 12U), input);
    send(selector < 128 ? request : for_tenant(request, kTenants.at(selector / 12U % kTenants.size())));
  }

  // Reads u8 request id, u8 first key, u8 count, u8 variant and u16 length. A PUT's prefix is all
  // lower keys.
  Bytes make_request(Opcode opcode, Input& input) {
    const auto id = input.number<std::uint8_t>();
    const unsigned first = input.number<std::uint8_t>() % kKeys;
    const unsigned count = 1U + input.number<std::uint8_t>() % 8U;
    const unsigned variant = input.number<std::uint8_t>();
    const std::uint32_t length = 1U + input.number<std::uint16_t>();
    const bool is_inline = variant >= 128;
    const unsigned base = is_inline ? kFirstInlineKey : 0;
    const Keys keys = key_range(base + first, count);
    const Keys prefix = key_range(base, opcode == Opcode::put ? first : 0);
    Entries entries;
    switch (opcode) {
      case Opcode::put:
      case Opcode::get:
        if (is_inline && opcode == Opcode::put) return inline_put(keys, length, id, prefix);
        if (is_inline) {
          first_keys_[id].insert(keys.front());
          return inline_get(keys, length, id);
        }
        for (const unsigned key : keys)
          entries.add(key_of(key), (variant / 4 + entries.count) * 4096U, length,
                      static_cast<std::uint16_t>(variant % 4));
        for (const unsigned key : prefix)
          append(entries.body, key_of(key));
        return with_prefix_count(frame(opcode, entries.body, count, id), prefix.size());
      case Opcode::exists:
      case Opcode::remove:
        return keys_frame(opcode, keys, id, static_cast<std::uint16_t>(variant % 2));
      default:
        return frame(opcode, Bytes(opcode == Opcode::report ? sizeof(wire::ReportBody) : 0), 0, id);
    }
  }

  // Reads u8 page offset and u16 length. High offsets attach the descriptor to the wrong opcode.
  void register_region(Input& input) {
    const auto page = input.number<std::uint8_t>();
    Bytes body;
    append(body, std::uint64_t{page % 4U * 4096U});
    append(body, std::uint64_t{input.number<std::uint16_t>()});
    const Bytes request = frame(page >= 240 ? Opcode::stats : Opcode::register_region, body, 1, page);
    if (send_descriptors(client_.fd(), {file_.get()}, request)) send(std::span(request).subspan(1));
  }

  // Reads one byte that selects the card and its command or value.
  void drive_card(Action action, Input& input) {
    const auto selector = input.number<std::uint8_t>();
    ScriptedQueue& queue = harness_.queue(selector % ScriptedCards::kCount);
    const std::size_t index = selector / ScriptedCards::kCount;
    if (action == Action::toggle_ready) queue.is_ready = !queue.is_ready;
    if (action == Action::toggle_hold) queue.hold = !queue.hold;
    if (action == Action::release && !queue.late.empty()) queue.release_late();
    if (action == Action::corrupt && !queue.values.empty())
      corrupt(std::next(queue.values.begin(), static_cast<long>(index % queue.values.size()))->second, input);
    if (queue.held.empty()) return;
    if (action == Action::complete) queue.complete(index % queue.held.size());
    if (action == Action::fail) queue.fail(index % queue.held.size(), static_cast<card::IoStatus>(index % 8));
    if (action == Action::time_out) queue.time_out(index % queue.held.size());
  }

  static void corrupt(Bytes& value, Input& input) {
    const std::size_t position = input.number<std::uint16_t>();
    if (position < value.size()) {
      value[position] ^= std::byte{1};
    } else {
      value.resize(value.size() / 2);
    }
  }

  void send(std::span<const std::byte> bytes) {
    while (!bytes.empty()) {
      const ssize_t sent = ::send(client_.fd(), bytes.data(), bytes.size(), MSG_NOSIGNAL);
      if (sent > 0) bytes = bytes.subspan(static_cast<std::size_t>(sent));
      if (sent < 0 && errno != EAGAIN) return;
      poll();
    }
  }

  void poll() {
    harness_.run_loop(1);
    for (client_.receive(); !client_.received.empty(); client_.receive()) {
      const auto reply = client_.reply();
      check(reply.has_value(), "the gateway sends whole frames");
      check_reply(*reply);
    }
  }

  void check_reply(const Reply& reply) {
    const wire::Header& header = reply.header;
    check((header.opcode & wire::kReply) != 0, "the reply bit is set");
    check(reply.status() <= FrameStatus::tenant_refused, "the frame status is defined");
    if (reply.status() != FrameStatus::ok) return check(header.count == 0, "a refusal has no entries");
    if (reply.is(Opcode::released)) {
      check(header.body_len == 0 && header.count == 0, "RELEASED is empty");
      return check(!late_requests_.extract(header.request_id).empty(), "RELEASED follows a LATE entry");
    }
    if (reply.is(Opcode::get)) {
      check(header.body_len >= header.count * wire::kGetReplyEntryBytes, "GET has all its entries");
      if (values_known_ && !reply.values().empty()) check_values(reply);
    } else if (reply.is(Opcode::put) || reply.is(Opcode::remove)) {
      check(header.body_len == header.count * 4, "PUT and DELETE have all their entries");
    } else {
      return;
    }
    bool late = false;
    for (std::size_t i = 0; i < header.count; ++i)
      late = late || reply.entry(i) == EntryStatus::late;
    if (late) late_requests_.insert(header.request_id);
  }

  // Request ids repeat, so the reply may belong to any inline GET that used its id.
  void check_values(const Reply& reply) {
    const auto matches = [&reply](unsigned first_key) {
      Bytes expected;
      for (unsigned i = 0; i < reply.header.count; ++i) {
        const auto length = reply.number<std::uint32_t>(i * wire::kGetReplyEntryBytes + 4);
        if (reply.entry(i) == EntryStatus::ok) append(expected, payload_of(length, first_key + i));
      }
      return expected == reply.values();
    };
    check(std::ranges::any_of(first_keys_[reply.header.request_id], matches), "hits have the stored bytes");
  }

  std::uint8_t options_;
  Harness harness_;
  TestClient client_;
  UniqueFd file_{::memfd_create("fuzz", MFD_CLOEXEC)};
  bool values_known_{true};                                 // raw frames can store anything under any key
  std::map<std::uint64_t, std::set<unsigned>> first_keys_;  // of inline GETs, by request id
  std::multiset<std::uint64_t> late_requests_;
};

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  [[maybe_unused]] static const auto previous_sink =
      akv::set_event_sink(std::make_shared<akv::EventQueue>(1));
  akv::fuzz::Input input(data, size);
  akv::fuzz::Scenario scenario(input.number<std::uint8_t>());
  while (!input.empty())
    scenario.step(input);
  scenario.finish();
  return 0;
}
