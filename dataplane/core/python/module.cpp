// Python bindings (dataplane._native), documented in dataplane/_native.pyi. Blocking calls release the GIL.
#include <nanobind/nanobind.h>
#include <nanobind/stl/array.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/set.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <chrono>
#include <memory>
#include <random>
#include <stdexcept>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "base/events.hpp"
#include "gateway/dataplane.hpp"
#include "nvme/dhchap_crypto.hpp"
#include "verbs/libraries.hpp"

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

// Reads the values of a Python dict by key. Throws if a key is missing or its value has the wrong type.
class Settings {
 public:
  explicit Settings(nb::dict values) : values_(std::move(values)) {}

  template <typename T>
  [[nodiscard]] T get(const char* key) const {
    if (!values_.contains(key)) throw nb::key_error(key);
    T value{};
    if (!nb::try_cast(values_[key], value))
      throw std::invalid_argument(std::string(key) + " has the wrong type or is out of range");
    return value;
  }
  template <typename T>
  void read(const char* key, T& field) const {
    field = get<T>(key);
  }
  void read(const char* key, std::chrono::milliseconds& field) const {
    field = std::chrono::milliseconds(get<std::uint32_t>(key));
  }

 private:
  nb::dict values_;
};

// A new setting needs a field in GatewayConfig, one in DataplaneConfig or Limits, and a line here.
DataplaneConfig to_config(const Settings& settings) {
  DataplaneConfig config;
  // Keys of gateway.yaml.
  settings.read("storage_backend", config.backend);
  settings.read("bind_address", config.bind_address);
  settings.read("port", config.port);
  settings.read("client_socket", config.client_socket);
  settings.read("hugepages_size", config.limits.hugepage_bytes);
  settings.read("max_value_size", config.limits.max_value);
  settings.read("thread_pool_size", config.workers);
  settings.read("busy_poll", config.busy_poll);
  settings.read("allow_plain_tcp", config.allow_plain_tcp);
  settings.read("shared_storage", config.limits.shares_cards);
  settings.read("io_timeout_ms", config.limits.io_timeout);
  settings.read("io_timeout_strikes", config.io_timeout_strikes);
  settings.read("lookup_timeout_ms", config.limits.lookup_timeout);
  config.limits.max_age = std::chrono::seconds(settings.get<std::uint32_t>("max_age"));
  if (settings.get<std::string>("placement") == "local") {
    settings.read("own_cards", config.own_cards);
    settings.read("dynamic_devices", config.limits.has_peers);
  }
  config.start_clean = settings.get<int>("start_clean") != 0;
  config.digests = to_digest_policy(settings.get<std::string>("nvme_tcp_digests"));
  // Values that dataplane/process.py derives from gateway.yaml and from the host.
  settings.read("client_socket_mode", config.client_socket_mode);
  settings.read("client_socket_gid", config.client_socket_group);
  settings.read("shared_memory_size", config.shared_memory_size);
  settings.read("inline_memory_size", config.limits.inline_bytes);
  settings.read("page_table_memory_size", config.limits.page_table_bytes);
  settings.read("heap_memory_size", config.process_memory.heap_bytes);
  settings.read("socket_memory_size", config.process_memory.socket_bytes);
  settings.read("memory_tier", config.limits.has_memory_tier);
  config.limits.gateway_seed = std::random_device{}();
  settings.read("worker_cores", config.cores);
  config.dhchap_secret.set(settings.get<std::string>("dhchap_secret"));
  settings.read("dhchap_ctrl_secret", config.dhchap_ctrl_secret);
  settings.read("host_nqn", config.host_nqn);
  settings.read("host_uuid", config.host_uuid);
  config.secrets = to_secrets(settings.get<nb::dict>("secrets"));
  return config;
}

void make_dataplane(Dataplane* self, const nb::dict& settings) {
  new (self) Dataplane(to_config(Settings(settings)));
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

// Namespace names are returned as bytes, because they are untrusted input from clients.
nb::dict namespace_metrics(const Dataplane& dataplane) {
  nb::dict all;
  for (const auto& [name, values] : dataplane.namespace_metrics())
    all[nb::bytes(name.data(), name.size())] = nb::make_tuple(values.counters, values.lookup_latency);
  return all;
}

nb::dict announcements(const gateway::NamespaceStatus& status) {
  nb::dict all;
  for (const auto& [text, sessions] : status.announcements)
    all[nb::bytes(text.data(), text.size())] = sessions;
  return all;
}

nb::list take_departed(gateway::NamespaceTable& table) {
  nb::list all;
  for (const auto& [name, text] : table.take_departed())
    all.append(nb::make_tuple(name, nb::bytes(text.data(), text.size())));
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

std::optional<double> memory_tier_oldest_age(const Dataplane& dataplane) {
  const auto age = dataplane.memory_tier_oldest_age();
  return age ? std::optional(age->count()) : std::nullopt;
}

bool close_sessions(Dataplane& dataplane, std::uint32_t timeout_ms) {
  const nb::gil_scoped_release unlocked;
  return dataplane.close_sessions(std::chrono::milliseconds(timeout_ms));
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

nb::dict card_metrics(const CardView& view) {
  nb::dict all;
  for (const card::CardMetricInfo& metric : card::kCardMetrics) {
    if (is_known(view.card, metric)) all[nb::cast(metric.name)] = view.card.*metric.value;
  }
  return all;
}

void bind_plan(nb::module_& module) {
  nb::class_<card::CardPath>(module, "CardPath")
      .def(nb::init<std::string, std::string, std::string, bool>(), "transport"_a, "traddr"_a, "trsvcid"_a,
           "insecure_skip_verify"_a = false);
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
      .def(nb::init<bool, std::uint64_t, std::uint64_t>(), "encrypt"_a, "max_write_rate"_a,
           "max_write_burst"_a);
  nb::class_<NamespaceStatus>(module, "NamespaceStatus")
      .def_ro("name", &NamespaceStatus::name)
      .def_ro("generation", &NamespaceStatus::generation)
      .def_ro("sessions", &NamespaceStatus::sessions)
      .def_prop_ro("announcements", &announcements);
  nb::class_<NamespaceTable>(module, "NamespaceTable")
      .def(nb::init<>())
      .def("configure", &NamespaceTable::configure, "policies"_a)
      .def("generation", &NamespaceTable::generation, "name"_a)
      .def("clear", &NamespaceTable::clear, "name"_a)
      .def("pending_clears", &NamespaceTable::pending_clears)
      .def("add_pending_clears", &NamespaceTable::add_pending_clears, "nonces"_a)
      .def("replace_pending_clears", &NamespaceTable::replace_pending_clears, "expected"_a, "nonces"_a)
      .def("set_adopted_clears", &NamespaceTable::set_adopted_clears, "namespaces"_a, "tenants"_a = 0)
      .def("set_saved", &NamespaceTable::set_saved, "number"_a)
      .def("set_shared", &NamespaceTable::set_shared, "default_generation"_a, "generations"_a, "included"_a)
      .def("set_histories", &NamespaceTable::set_histories, "histories"_a)
      .def("take_departed", &take_departed)
      .def("status", &NamespaceTable::status)
      .def("take_opened", &NamespaceTable::take_opened)
      .def_prop_ro("change_fd", &NamespaceTable::change_fd)
      .def_prop_ro("clear_fd", &NamespaceTable::clear_fd);
}

void bind_card(nb::module_& module) {
  using card::PathSnapshot;
  nb::class_<PathSnapshot>(module, "PathView")
      .def_ro("address", &PathSnapshot::address)
      .def_prop_ro("state", [](const PathSnapshot& path) { return std::string(to_string(path.state)); })
      .def_prop_ro("fault", [](const PathSnapshot& path) { return std::string(to_string(path.fault)); })
      .def_ro("last_error", &PathSnapshot::last_error)
      .def_ro("in_use", &PathSnapshot::in_use)
      .def_prop_ro("protection",
                   [](const PathSnapshot& path) { return std::string(to_string(path.protection)); })
      .def_ro("reconnects", &PathSnapshot::reconnects)
      .def_ro("read_bytes", &PathSnapshot::bytes_in)
      .def_ro("written_bytes", &PathSnapshot::bytes_out);
  nb::class_<CardView>(module, "CardView")
      .def_prop_ro("serial", [](const CardView& view) { return view.card.serial; })
      .def_prop_ro("slot", [](const CardView& view) { return view.slot; })
      .def_prop_ro("state", [](const CardView& view) { return std::string(to_string(view.card.state)); })
      .def_prop_ro("fault", [](const CardView& view) { return std::string(to_string(view.card.fault)); })
      .def_prop_ro("active", [](const CardView& view) { return view.active; })
      .def_prop_ro("last_error", [](const CardView& view) { return view.card.last_error; })
      .def_prop_ro("local_reads",
                   [](const CardView& view) { return std::string(to_string(view.card.local_reads)); })
      .def_prop_ro("path", [](const CardView& view) { return view.card.path; })
      .def_prop_ro(
          "paths", [](const CardView& view) { return view.card.paths; }, nb::rv_policy::move)
      .def_ro("needs_erase", &CardView::needs_erase)
      .def_prop_ro("lookup_latency", [](const CardView& view) { return view.card.lookup_latency; })
      .def_prop_ro("metrics", &card_metrics);
  nb::dict help;
  for (const card::CardMetricInfo& metric : card::kCardMetrics)
    help[nb::cast(metric.name)] = metric.help;
  module.attr("CARD_METRIC_HELP") = help;
}

void bind_metrics(nb::module_& module) {
  nb::class_<gateway::LatencySnapshot>(module, "LatencySnapshot")
      .def_ro("operation", &gateway::LatencySnapshot::operation)
      .def_ro("counts", &gateway::LatencySnapshot::counts)
      .def_ro("sum_seconds", &gateway::LatencySnapshot::sum_seconds);
  module.attr("LATENCY_BOUNDS") = std::vector<double>(kLatencyBounds.begin(), kLatencyBounds.end());
  module.attr("COUNTER_NAMES") =
      std::vector<std::string>(gateway::kCounterNames.begin(), gateway::kCounterNames.end());
}

void bind_dataplane(nb::module_& module) {
  nb::class_<gateway::IncompatibleClient>(module, "IncompatibleClient")
      .def_ro("namespace", &gateway::IncompatibleClient::namespace_name)
      .def_ro("reason", &gateway::IncompatibleClient::reason);
  nb::class_<gateway::OversizedValue>(module, "OversizedValue")
      .def_ro("namespace", &gateway::OversizedValue::namespace_name)
      .def_ro("value_bytes", &gateway::OversizedValue::bytes)
      .def_ro("max_value_size", &gateway::OversizedValue::max_value_size);
  nb::class_<Dataplane>(module, "Dataplane")
      .def("__init__", &make_dataplane, "settings"_a)
      .def("start", &Dataplane::start, nb::call_guard<nb::gil_scoped_release>())
      .def("apply_plan", &apply_plan, nb::kw_only(), "cluster_uuid"_a, "sequence"_a, "num_dbs"_a,
           "fingerprint"_a, "slots"_a)
      .def("status", &status)
      .def_prop_ro("namespaces", &Dataplane::namespaces)
      .def("counters", &counters)
      .def("latency", &Dataplane::latency)
      .def("namespace_metrics", &namespace_metrics)
      .def("delivered_bytes", &Dataplane::delivered_bytes)
      .def("incompatible_clients", &Dataplane::incompatible_clients)
      .def("oversized_value", &Dataplane::oversized_value)
      .def("set_secrets", &set_secrets, "secrets"_a)
      .def("names_with_secrets", &Dataplane::names_with_secrets)
      .def("publish_namespaces", &Dataplane::publish_namespaces, "named"_a, "unnamed"_a,
           nb::call_guard<nb::gil_scoped_release>())
      .def("set_dhchap_secret", &Dataplane::set_dhchap_secret, "secret"_a)
      .def("set_memory_tier_size", &Dataplane::set_memory_tier_size, "size"_a, "max_reserve"_a)
      .def_prop_ro("max_age", [](const Dataplane& dataplane) { return dataplane.max_age().count(); })
      .def("memory_tier_oldest_age", &memory_tier_oldest_age)
      .def("start_memory_keeper", &Dataplane::start_memory_keeper)
      .def("erase_some", &Dataplane::erase_some, "serial"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("heartbeat", &heartbeat)
      .def("close_sessions", &close_sessions, "timeout_ms"_a)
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
  module.def("load_rdma_libraries", &verbs::load_libraries);
  module.def("capture_events", &capture_events);
  module.def("take_events", [] { return take_events(*installed_queue()); });
}

}  // namespace akv::python
