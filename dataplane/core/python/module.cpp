// Python bindings (dataplane._native), documented in dataplane/_native.pyi. Blocking calls release the GIL.
#include <nanobind/nanobind.h>
#include <nanobind/stl/filesystem.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <chrono>
#include <memory>
#include <stdexcept>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "base/events.hpp"
#include "gateway/dataplane.hpp"
#include "nvme/dhchap_crypto.hpp"

namespace nb = nanobind;
using nb::literals::operator""_a;

namespace akv::python {
namespace {

using gateway::CardView;
using gateway::Dataplane;
using gateway::DataplaneConfig;
using gateway::Plan;

constexpr std::size_t kEventCapacity = 4096;

gateway::Secrets to_secrets(const nb::dict& names) {
  gateway::Secrets secrets;
  for (const auto& [name, value] : names) {
    const auto bytes = nb::cast<nb::bytes>(value);
    kv::Secret secret;
    if (bytes.size() != secret.size()) throw std::invalid_argument("a namespace secret must have 32 bytes");
    std::copy_n(static_cast<const std::byte*>(bytes.data()), secret.size(), secret.begin());
    secrets.emplace(nb::cast<std::string>(name), secret);
  }
  return secrets;
}

card::DigestPolicy to_digest_policy(const std::string& name) {
  if (name == "none") return card::DigestPolicy::off;
  if (name == "prefer") return card::DigestPolicy::prefer;
  if (name == "require") return card::DigestPolicy::require;
  throw std::invalid_argument("digests " + name + " is not none, prefer or require");
}

void make_dataplane(Dataplane* self, const std::string& backend, const std::string& bind_address,
                 std::uint16_t port, const std::string& client_socket, mode_t client_socket_mode,
                 std::optional<gid_t> client_socket_group, std::uint64_t shared_memory_size,
                 std::uint64_t hugepages_size,
                 std::uint32_t max_value_size, std::uint32_t client_regions,
                 std::uint64_t client_regions_size, const std::vector<int>& cores, std::size_t workers,
                 std::uint32_t io_timeout_ms, std::uint32_t io_timeout_strikes, const std::string& digests,
                 const std::optional<std::string>& dhchap_secret,
                 const std::optional<std::string>& dhchap_ctrl_secret, const nb::dict& secrets,
                 const std::string& host_nqn, const std::string& host_uuid, bool busy_poll, bool start_clean,
                 std::uint32_t lookup_timeout_ms) {
  DataplaneConfig config;
  config.backend = backend;
  config.bind_address = bind_address;
  config.port = port;
  config.client_socket = client_socket;
  config.client_socket_mode = client_socket_mode;
  config.client_socket_group = client_socket_group;
  config.shared_memory_size = shared_memory_size;
  config.limits.hugepage_bytes = hugepages_size;
  config.limits.max_value = max_value_size;
  config.limits.inline_bytes = std::max(config.limits.inline_bytes, std::uint64_t{4} * max_value_size);
  config.limits.max_regions = client_regions;
  config.limits.region_bytes = client_regions_size;
  config.workers = workers;
  config.cores = cores;
  config.limits.io_timeout = std::chrono::milliseconds(io_timeout_ms);
  config.io_timeout_strikes = io_timeout_strikes;
  config.digests = to_digest_policy(digests);
  config.dhchap_secret = dhchap_secret.value_or("");
  config.dhchap_ctrl_secret = dhchap_ctrl_secret.value_or("");
  config.secrets = to_secrets(secrets);
  config.host_nqn = host_nqn;
  config.host_uuid = host_uuid;
  config.busy_poll = busy_poll;
  config.start_clean = start_clean;
  config.limits.lookup_timeout = std::chrono::milliseconds(lookup_timeout_ms);
  new (self) Dataplane(std::move(config));
}

bool apply_plan(Dataplane& dataplane, std::string cluster_uuid, std::uint64_t sequence, std::uint32_t num_dbs,
                std::string fingerprint, std::vector<gateway::SlotAssignment> slots) {
  Plan plan{.cluster_uuid = std::move(cluster_uuid),
            .sequence = sequence,
            .num_dbs = num_dbs,
            .fingerprint = std::move(fingerprint),
            .slots = std::move(slots)};
  const nb::gil_scoped_release unlocked;
  return dataplane.apply_plan(std::move(plan));
}

std::vector<CardView> status(const Dataplane& dataplane) {
  const nb::gil_scoped_release unlocked;
  return dataplane.status();
}

nb::dict counters(const Dataplane& dataplane) {
  nb::dict all;
  for (const auto& [name, value] : dataplane.counters())
    all[name.c_str()] = value;
  return all;
}

// Names are bytes because clients may send any.
nb::dict namespace_metrics(const Dataplane& dataplane) {
  nb::dict all;
  for (const auto& [name, values] : dataplane.namespace_metrics())
    all[nb::bytes(name.data(), name.size())] = values;
  return all;
}

void set_secrets(Dataplane& dataplane, const nb::dict& names) {
  gateway::Secrets secrets = to_secrets(names);
  const nb::gil_scoped_release unlocked;
  dataplane.set_secrets(std::move(secrets));
}

double heartbeat(Dataplane& dataplane) {
  return std::chrono::duration<double>(dataplane.heartbeat()).count();
}

bool stop(Dataplane& dataplane, std::uint32_t timeout_ms) {
  const nb::gil_scoped_release unlocked;
  return dataplane.stop(std::chrono::milliseconds(timeout_ms));
}

nb::object to_object(const FieldValue& value) {
  return std::visit([](const auto& content) -> nb::object { return nb::cast(content); }, value);
}

nb::list take_events(EventQueue& queue) {
  nb::list events;
  for (const Event& event : queue.take()) {
    nb::dict fields;
    for (const Field& field : event.fields)
      fields[field.key.c_str()] = to_object(field.value);
    events.append(nb::make_tuple(std::string(to_string(event.level)), event.name, fields));
  }
  return events;
}

std::shared_ptr<EventQueue>& installed_queue() {
  static std::shared_ptr<EventQueue> queue;
  return queue;
}

int capture_events() {
  auto& queue = installed_queue();
  if (queue == nullptr) {
    queue = std::make_shared<EventQueue>(kEventCapacity);
    set_event_sink(queue);
  }
  return queue->fd();
}

template <typename Member>
auto card_field(Member card::CardSnapshot::* member) {
  return [member](const CardView& view) { return view.card.*member; };
}

void bind_plan(nb::module_& module) {
  nb::class_<card::CardPath>(module, "CardPath")
      .def(nb::init<std::string, std::string, std::string>(), "transport"_a, "traddr"_a, "trsvcid"_a);
  nb::class_<card::CardSpec>(module, "CardSpec")
      .def(nb::init<std::string, std::string, std::string, std::vector<card::CardPath>>(), "serial"_a,
           "nqn"_a, "uuid"_a, "paths"_a);
  nb::class_<gateway::SlotAssignment>(module, "SlotAssignment")
      .def(nb::init<gateway::Slot, bool, card::CardSpec, bool>(), "slot"_a, "routable"_a, "card"_a,
           "draining"_a);
}

void bind_namespaces(nb::module_& module) {
  using gateway::NamespaceStatus;
  using gateway::NamespaceTable;
  nb::class_<gateway::NamespacePolicy>(module, "NamespacePolicy")
      .def(nb::init<bool, std::uint64_t>(), "encrypt"_a, "max_write_rate"_a);
  nb::class_<NamespaceStatus>(module, "NamespaceStatus")
      .def_ro("name", &NamespaceStatus::name)
      .def_ro("generation", &NamespaceStatus::generation)
      .def_ro("sessions", &NamespaceStatus::sessions);
  nb::class_<NamespaceTable>(module, "NamespaceTable")
      .def(nb::init<>())
      .def("configure", &NamespaceTable::configure, "policies"_a, "file"_a)
      .def("merge", &NamespaceTable::merge, "generations"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("status", &NamespaceTable::status)
      .def_prop_ro("clear_fd", &NamespaceTable::clear_fd);
}

void bind_card(nb::module_& module) {
  nb::class_<CardView>(module, "CardView")
      .def_prop_ro("serial", card_field(&card::CardSnapshot::serial))
      .def_prop_ro("slot", [](const CardView& view) { return view.slot; })
      .def_prop_ro("state", [](const CardView& view) { return std::string(to_string(view.card.state)); })
      .def_prop_ro("fault", [](const CardView& view) { return std::string(to_string(view.card.fault)); })
      .def_prop_ro("active", [](const CardView& view) { return view.active; })
      .def_prop_ro("last_error", card_field(&card::CardSnapshot::last_error))
      .def_prop_ro("path", card_field(&card::CardSnapshot::path))
      .def_prop_ro("reconnects", card_field(&card::CardSnapshot::reconnects))
      .def_prop_ro("timeouts", card_field(&card::CardSnapshot::timeouts))
      .def_prop_ro("gets", card_field(&card::CardSnapshot::retrieves))
      .def_prop_ro("hits", card_field(&card::CardSnapshot::hits))
      .def_prop_ro("puts", card_field(&card::CardSnapshot::stores))
      .def_prop_ro("bytes_read", card_field(&card::CardSnapshot::bytes_in))
      .def_prop_ro("bytes_written", card_field(&card::CardSnapshot::bytes_out))
      .def_prop_ro("errors", card_field(&card::CardSnapshot::errors))
      .def_prop_ro("strikes", card_field(&card::CardSnapshot::strikes))
      .def_prop_ro("capacity_bytes", card_field(&card::CardSnapshot::capacity_bytes))
      .def_prop_ro("used_bytes", card_field(&card::CardSnapshot::used_bytes))
      .def_prop_ro("bounce_copies", card_field(&card::CardSnapshot::bounce_copies))
      .def_ro("needs_erase", &CardView::needs_erase)
      .def_prop_ro("inflight", card_field(&card::CardSnapshot::inflight));
}

void bind_metrics(nb::module_& module) {
  nb::class_<gateway::LatencySnapshot>(module, "LatencySnapshot")
      .def_ro("operation", &gateway::LatencySnapshot::operation)
      .def_ro("counts", &gateway::LatencySnapshot::counts)
      .def_ro("sum_seconds", &gateway::LatencySnapshot::sum_seconds);
  module.attr("LATENCY_BOUNDS") =
      std::vector<double>(gateway::kLatencyBounds.begin(), gateway::kLatencyBounds.end());
  module.attr("COUNTER_NAMES") =
      std::vector<std::string>(gateway::kCounterNames.begin(), gateway::kCounterNames.end());
}

void bind_dataplane(nb::module_& module) {
  nb::class_<Dataplane>(module, "Dataplane")
      .def("__init__", &make_dataplane, nb::kw_only(), "backend"_a, "bind_address"_a, "port"_a,
           "client_socket"_a, "client_socket_mode"_a, "client_socket_group"_a.none(), "shared_memory_size"_a,
           "hugepages_size"_a, "max_value_size"_a,
           "client_regions"_a, "client_regions_size"_a, "cores"_a, "workers"_a, "io_timeout_ms"_a,
           "io_timeout_strikes"_a, "digests"_a, "dhchap_secret"_a.none(), "dhchap_ctrl_secret"_a.none(),
           "secrets"_a, "host_nqn"_a, "host_uuid"_a, "busy_poll"_a, "start_clean"_a, "lookup_timeout_ms"_a)
      .def("start", &Dataplane::start, nb::call_guard<nb::gil_scoped_release>())
      .def("apply_plan", &apply_plan, nb::kw_only(), "cluster_uuid"_a, "sequence"_a, "num_dbs"_a,
           "fingerprint"_a, "slots"_a)
      .def("status", &status)
      .def_prop_ro("namespaces", &Dataplane::namespaces)
      .def("counters", &counters)
      .def("latency", &Dataplane::latency)
      .def("namespace_metrics", &namespace_metrics)
      .def("set_secrets", &set_secrets, "secrets"_a)
      .def("erase_some", &Dataplane::erase_some, "serial"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("heartbeat", &heartbeat)
      .def("stop", &stop, "timeout_ms"_a);
}

}  // namespace

NB_MODULE(_native, module) {
  [[maybe_unused]] const nb::exception<gateway::ListenError> listen_error(module, "ListenError",
                                                                          PyExc_OSError);
  module.attr("BACKENDS") = gateway::backends();
  bind_plan(module);
  bind_namespaces(module);
  bind_card(module);
  bind_metrics(module);
  bind_dataplane(module);
  module.def("read_dhchap_secret",
             [](const std::string& path) { return nvme::dhchap::Secret::load(path).text(); });
  module.def("capture_events", &capture_events);
  module.def("take_events", [] { return take_events(*installed_queue()); });
}

}  // namespace akv::python
