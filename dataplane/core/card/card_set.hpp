// The gateway's set of cards, keyed by serial number. Cards are added and removed independently at run time.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_metrics.hpp"
#include "card/io.hpp"
#include "card/namespace_notices.hpp"
#include "nvme/local_io.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

// An NVMe-oF transport ID. `traddr` is an IP literal without brackets and `trsvcid` is a decimal port.
struct CardPath {
  std::string transport{"tcp"};
  std::string traddr;
  std::string trsvcid;
  bool insecure_skip_verify{false};  // the card need not prove its identity

  // Throws std::invalid_argument.
  [[nodiscard]] Address address() const { return {traddr, trsvcid, parse_transport(transport)}; }
  bool operator==(const CardPath&) const = default;
};

// A card's entry in the slot plan. The serial number is its identity.
struct CardSpec {
  std::string serial;
  std::string nqn;
  std::string uuid;  // namespace UUID; empty selects the first usable KV namespace
  std::vector<CardPath> paths;
  bool healthy{true};  // in the cluster's view

  bool operator==(const CardSpec&) const = default;
};

enum class CardState : std::uint8_t {
  connecting,       // a connection attempt is in progress
  live,             // identified, at least one I/O queue is connected
  circuit_open,     // connected, but out of service until an I/O probe passes
  backoff,          // waiting to reconnect; see last_error
  wrong_serial,     // the path leads to a different subsystem (retried with backoff)
  no_kv_namespace,  // no KV namespace with the expected UUID (retried with backoff)
  too_few_queues,   // no I/O queue could be connected (retried with backoff)
  stopped,          // removed from the set, or the set was stopped
};

// Returns the state's name with hyphens, such as "wrong-serial".
[[nodiscard]] std::string_view to_string(CardState state) noexcept;

// Cause of a card's degradation or outage. The names are stable because operators alert on them.
// `make docs` copies the comment above each fault to docs/reference/alarms.md.
enum class CardFault : std::uint8_t {
  none,

  // Faults of a connected card. All except `saturated` and `slow` can open its circuit breaker.

  // The card works, but transfers have queued for ten seconds. Check its link and drives, or add cards.
  saturated,
  // Commands are overdue, or one took more than half of its timeout. Check the card's drives and network.
  slow,
  // Commands fail with an unexpected NVMe status. Check the card's log and drives.
  command_errors,
  // Values fail verification, or are lost. Check the card's drives.
  corrupt_values,
  // A value or a PDU has an invalid length. Update the card's firmware.
  wrong_length,
  // Data was damaged in transit. A damaged header also ends the connection. Check the network.
  wrong_digest,

  // Faults that disconnect a card or prevent it from connecting.

  // The card has no valid address with a supported transport. See `clustercli cards`.
  no_path,
  // The card's address is no longer listed.
  path_removed,
  // The connection failed, or one path is silent while another answers. Check the address and the network.
  unreachable,
  // The card is connected, but commands or keep-alives time out. Check its drives, or restart the card.
  hung,
  // The connection was reset. Check whether the card has crashed.
  reset,
  // The card closed the connection. Check whether the card has restarted.
  closed,
  // Connect or an admin command failed. Check the NQN and the card's allowed hosts.
  refused,
  // Connect failed with Controller Busy. Raise the card's `--max-connections`, or lower `thread_pool_size`.
  connection_limit,
  // The secret is missing or wrong, or the target cannot prove that it is the card. See
  // docs/cluster/security.md#authenticate-hosts-to-cards.
  auth_failed,
  // The card has no TLS, or the traffic was altered. With `kv-spdk`, the secret may also be wrong. See
  // docs/cluster/security.md#allow-plain-tcp.
  tls_failed,
  // The card sent C2HTermReq. Read the logged reason, and check `nvme_tcp_digests`.
  terminated,
  // The card completed an unknown command. Update the card's firmware.
  wrong_id,
  // The card violated NVMe-oF in another way. Update the card's firmware.
  protocol_error,
  // CSTS.CFS is set, or CSTS.RDY is clear. Reset the card.
  controller_fatal,
  // The card's NVMe namespaces have changed, so the gateway reconnects.
  namespaces_changed,
  // Another card responds at this address. Correct the addresses, or `AWC_XDP_SERIALS`.
  wrong_serial,
  // The software card is more than one release away from the gateway. Upgrade the older program.
  incompatible_version,
  // The card keeps blocks for longer than the gateway's `max_age`. Start it with that `--max-age`, or less.
  no_max_age,
  // The card has no key-value namespace. Check the card with `akv-nvme identify`.
  no_kv_namespace,
  // The card granted no I/O queue. Disconnect other hosts, or raise the card's `--max-queues`.
  too_few_queues,
  // A system call failed on the gateway's host. Raise the dataplane's limits.
  local_error,
};

// Returns the fault's name with hyphens, such as "command-errors", or "" for none.
[[nodiscard]] std::string_view to_string(CardFault fault) noexcept;

// The protection of a path's traffic against being read or altered on the network.
enum class Protection : std::uint8_t {
  unknown,  // the path is not live
  tls,
  same_host,  // the traffic does not leave the network namespace
  none,
};

// Returns the name with hyphens, such as "same-host", or "" for unknown.
[[nodiscard]] std::string_view to_string(Protection protection) noexcept;

// Point-in-time status of one address of a card. Counters are cumulative since the path was listed.
struct PathSnapshot {
  std::string address;  // such as "tcp://127.0.0.11:4420"
  CardState state{CardState::connecting};
  CardFault fault{CardFault::none};  // cause of the outage
  std::string last_error;            // most recent connection failure; kept after a reconnect
  bool in_use{false};                // live, and no other live path is preferred
  Protection protection{Protection::unknown};
  std::optional<nvme::LocalReads> local_reads{};  // `on` only if every connected queue reports `on`
  std::uint64_t attempts{0};
  std::uint64_t reconnects{0};
  std::uint64_t bytes_in{0};
  std::uint64_t bytes_out{0};
};

// Point-in-time status of a card. Counters are cumulative since the card was added.
struct CardSnapshot : CardMetrics {
  std::string serial;
  CardState state{CardState::connecting};
  // For a live card, the latest fault of the past ten seconds. Otherwise, the cause of the outage.
  CardFault fault{CardFault::none};
  std::string last_error;     // most recent connection failure; kept after a reconnect
  std::string path;           // addresses in use, separated by spaces, or else the address that failed
  std::uint64_t attempts{0};  // connection attempts
  std::uint32_t queues{0};    // workers with a connected I/O queue
  std::uint32_t max_value_bytes{0};
  nvme::LocalReads local_reads{nvme::LocalReads::pending};
  std::vector<PathSnapshot> paths;
};

struct Slowness {
  bool any{false};                             // lookups, reads or writes are slow
  bool lookups{false};                         // lookups are slow
  std::chrono::nanoseconds lookup_latency{0};  // of the last answered lookup, if lookups are slow
  // True if the card recently answered a lookup in time, or if lookups are delayed only by its link.
  bool progressing{false};
  bool congested{false};  // a busy link is causing long delays for lookups
};

// The properties of a card that placement depends on.
struct CardCondition {
  std::uint64_t capacity_bytes{0};  // of the KV namespace; 0 if unknown
  Slowness slow{};
  std::uint64_t serving_workers{0};  // bit i is set if worker i has a connected queue
  bool is_software{false};           // the card is an akv-softcard
};

// Threading: one control thread calls apply() and stop(), each worker calls queue(), serving_worker() and
// condition() on its own thread, and status() is thread-safe. The reactors must run until stop() returns true
// or the set is destroyed.
class CardSet {
 public:
  virtual ~CardSet() = default;

  // Reconciles the set with `cards` without waiting for connections.
  //
  // A card keeps a connection to each listed path, and is re-created if its NQN or UUID changes. A card with
  // no usable path stays in the set and reports the problem in last_error. A card whose `healthy` flag
  // becomes true skips the backoff before its next reconnect and I/O probe.
  //
  // Serials must be distinct, and serials and NQNs must be well formed. The ApplyPlan handler checks both
  // conditions before a plan reaches native code. Throws std::runtime_error if a worker is stalled.
  virtual void apply(const std::vector<CardSpec>& cards) = 0;

  // Returns the worker's queue for a card, or null for an unknown card. The pointer is valid only during the
  // current reactor callback.
  [[nodiscard]] virtual IoQueue* queue(std::size_t worker, std::string_view serial) noexcept = 0;

  // Returns `worker` if it has a connected queue for the card, or else another worker that has one: a card
  // may allocate fewer queues than there are workers. Returns nullopt if the card is unknown or not live.
  [[nodiscard]] virtual std::optional<std::size_t> serving_worker(std::size_t worker,
                                                                  std::string_view serial) noexcept = 0;

  // Returns all zeros for an unknown card.
  [[nodiscard]] virtual CardCondition condition(std::size_t worker, std::string_view serial) noexcept = 0;

  // Sends the new NvmeCardConfig::notices to the connected software cards. Does not block.
  virtual void send_notices() {}

  // Returns one snapshot per card, sorted by serial.
  [[nodiscard]] virtual std::vector<CardSnapshot> status() const = 0;

  // Removes all cards. Returns true if, within `deadline`, all sockets were closed and every IoRequest
  // received released() or detached(). Throws std::runtime_error if a worker is stalled.
  [[nodiscard]] virtual bool stop(std::chrono::milliseconds deadline) = 0;
};

using transport::DigestPolicy;

// Returns the factory for the queue pairs of one subsystem. If the admin queue has an AttachedController, the
// I/O queues come from its make_io_queue instead.
using Driver = std::function<transport::QueuePairFactory(const std::string& subsystem_nqn)>;

// A secret that any thread may replace. Copies share one value.
class SharedSecret {
 public:
  [[nodiscard]] std::string get() const {
    const std::scoped_lock lock(state_->mutex);
    return state_->text;
  }
  void set(std::string text) {
    const std::scoped_lock lock(state_->mutex);
    state_->text = std::move(text);
  }

 private:
  struct State {
    std::mutex mutex;
    std::string text;
  };
  std::shared_ptr<State> state_ = std::make_shared<State>();
};

struct NvmeCardConfig {
  Driver driver;                                    // empty selects the built-in initiator
  std::string host_nqn;                             // at most 223 bytes
  std::string host_uuid;                            // host identifier, canonical UUID text
  std::chrono::milliseconds connect_timeout{3000};  // covers connecting through I/O queue creation
  std::chrono::milliseconds io_timeout{5000};       // per command
  std::uint32_t io_timeout_strikes{3};
  std::chrono::milliseconds keep_alive{5000};    // to answer a Keep Alive; one is sent every half of this
  std::chrono::milliseconds backoff_first{100};  // between connection attempts
  std::chrono::milliseconds backoff_cap{2000};
  // Initial delay between the opening of a circuit breaker and its first I/O probe.
  std::chrono::milliseconds probe_backoff_first{500};
  std::chrono::milliseconds probe_backoff_cap{30'000};
  // A lookup is overdue after this long and a transfer after twice as long, plus the time that the bytes in
  // flight take at min_transfer_rate. An overdue command does not fail, but counts towards classifying the
  // card as slow.
  std::chrono::milliseconds slow_threshold{100};
  std::uint64_t min_transfer_rate{64U << 20U};  // bytes/s
  // A path fails if it is silent for this long while another path of the card answers.
  std::chrono::milliseconds path_timeout{500};
  std::uint32_t queue_depth{512};               // commands per worker and path, 1..1023
  std::uint64_t max_inflight_bytes{4U << 20U};  // per worker and path; further commands are queued
  DigestPolicy header_digest{DigestPolicy::off};
  DigestPolicy data_digest{DigestPolicy::off};
  // DH-HMAC-CHAP secrets in DHHC-1 format; empty for none. See transport::Authentication.
  SharedSecret dhchap_secret;
  std::string dhchap_ctrl_secret;
  bool allow_plain_tcp{false};
  // Unless this is 0, only cards that enforce this limit or a shorter one are connected.
  std::chrono::seconds max_age{0};
  std::shared_ptr<const NamespaceNotices> notices{std::make_shared<NamespaceNotices>()};
  int fence{-1};  // write end of the fence pipe (see DriveReader); -1 disables local reads and writes
};

// Returns the keep-alive timeout (KATO) after which a card drops this host. A pause of the gateway or the
// card delays the Keep Alives, and must not end the connection while its commands are within io_timeout.
[[nodiscard]] inline std::uint32_t kato_ms(const NvmeCardConfig& config) noexcept {
  const std::chrono::milliseconds kato = config.keep_alive + config.io_timeout;
  return static_cast<std::uint32_t>(std::min<std::int64_t>(kato.count(), UINT32_MAX));
}

// Creates an NVMe-oF backend. `workers[i]` is worker i's reactor, for 1 to 64 workers. Throws
// std::invalid_argument on an invalid configuration.
[[nodiscard]] std::unique_ptr<CardSet> make_nvme_card_set(std::vector<Reactor*> workers,
                                                          NvmeCardConfig config);

}  // namespace akv::card
