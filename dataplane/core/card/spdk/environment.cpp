#include "card/spdk/environment.hpp"

#include <sched.h>
#include <spdk/env.h>
#include <spdk/keyring_module.h>
#include <spdk/log.h>
#include <spdk/nvme.h>
#include <spdk/sock.h>

#include <array>
#include <cerrno>
#include <cstdarg>
#include <cstdint>
#include <cstdio>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <stdexcept>
#include <system_error>

#include "card/spdk/rdma_memory.hpp"

namespace akv::card::spdk {
namespace {

using transport::DisconnectReason;

// SPDK's heap contains queue descriptors but no KV data. The heap cannot grow, so it is sized for 64 cards.
// RDMA pins the whole heap, while with TCP only the pages in use take memory. Keep these sizes in step with
// dataplane/resources.py.
constexpr std::size_t kHeapBaseMiB = 64;
constexpr std::size_t kHeapMiBPerWorker = 128;

thread_local std::string logged_message;
thread_local std::optional<DisconnectReason> logged_cause;

std::optional<DisconnectReason> cause_of(std::string_view file, std::string_view message) {
  if (file.ends_with("nvme_auth.c")) return DisconnectReason::auth_failed;
  if (message.find("sock connection error") != std::string_view::npos) return DisconnectReason::unreachable;
  // SPDK does not read a C2HTermReq that answers the ICReq. The usual reason for one is that TLS is required.
  if (message.ends_with("connection is not negotiated")) return DisconnectReason::tls_required;
  // EFAULT: a client truncated its memory during a transfer, which must not count against the card.
  if (message.ends_with("Bad address")) return DisconnectReason::local;
  if (message.ends_with("Connect command completed with error: sct 1, sc 129"))
    return DisconnectReason::connection_limit;
  if (message.find("Connect command completed with error") != std::string_view::npos)
    return DisconnectReason::refused;
  return std::nullopt;
}

void on_log(int level, const char* file, int /*line*/, const char* /*function*/, const char* format,
            va_list arguments) {
  if (level > SPDK_LOG_ERROR || logged_cause) return;
  std::array<char, 1024> text{};
  std::vsnprintf(text.data(), text.size(), format, arguments);
  std::string_view message(text.data());
  if (message.ends_with('\n')) message.remove_suffix(1);
  // Strip SPDK's "[...]" prefix. It contains addresses that change with each attempt, which would defeat the
  // log's deduplication.
  if (const auto end = message.find("] "); message.starts_with('[') && end != std::string_view::npos)
    message.remove_prefix(end + 2);
  logged_cause = cause_of(file != nullptr ? file : "", message);
  if (logged_cause || logged_message.empty()) logged_message = message;
}

void check(int result, const char* step) {
  if (result == 0) return;
  throw std::runtime_error(std::string("cannot ") + step + ": " + std::generic_category().message(-result) +
                           " (" + logged_message + ")");
}

// Returns an SPDK keyring module that keeps secrets in memory, so that they need not be written to files.
spdk_keyring_module& memory_keyring() {
  static spdk_keyring_module keyring = [] {
    static constexpr auto secret_of = [](spdk_key* key) {
      return static_cast<std::string*>(spdk_key_get_ctx(key));
    };
    spdk_keyring_module module{};
    module.name = "akv";
    module.get_ctx_size = [] { return sizeof(std::string); };
    module.add_key = [](spdk_key* key, void* secret) {
      std::construct_at(secret_of(key), *static_cast<const std::string*>(secret));
      return 0;
    };
    module.remove_key = [](spdk_key* key) { std::destroy_at(secret_of(key)); };
    module.get_key = [](spdk_key* key, void* buffer, int bytes) {
      if (secret_of(key)->size() > static_cast<std::size_t>(bytes)) return -ENOBUFS;
      return static_cast<int>(secret_of(key)->copy(static_cast<char*>(buffer), std::string::npos));
    };
    return module;
  }();
  return keyring;
}

void start_environment(std::size_t workers) {
  // Map DPDK's lcore 0 to the current CPU. A core mask would use the CPU number as the lcore number, which
  // can exceed RTE_MAX_LCORE.
  const std::string lcores = "0@" + std::to_string(::sched_getcpu());
  std::string arguments = "--log-level=lib.eal:error";
  spdk_env_opts options{};
  options.opts_size = sizeof options;
  spdk_env_opts_init(&options);
  options.name = "akv-dataplane";
  options.core_mask = nullptr;
  options.lcore_map = lcores.c_str();
  options.no_pci = true;
  options.no_huge = true;
  options.mem_size = static_cast<int>(kHeapBaseMiB + kHeapMiBPerWorker * workers);
  options.env_context = arguments.data();
  check(spdk_env_init(&options), "initialize SPDK");
}

void configure_sockets(const char* module) {
  spdk_sock_impl_opts socket{};
  std::size_t size = sizeof socket;
  check(spdk_sock_impl_get_opts(module, &socket, &size), "find SPDK's socket module");
  // Request large socket buffers, because SPDK always sets fixed sizes, which turns off the kernel's
  // autotuning. net.core.[rw]mem_max cap the sizes.
  socket.recv_buf_size = socket.send_buf_size = 16U << 20U;
  socket.enable_recv_pipe = false;  // the pipe would copy the payload that follows a PDU header
  check(spdk_sock_impl_set_opts(module, &socket, size), "set SPDK's socket options");
}

void configure_transports(std::chrono::milliseconds connect_timeout) {
  spdk_nvme_transport_opts transport{};
  spdk_nvme_transport_get_opts(&transport, sizeof transport);
  transport.tcp_connect_timeout_ms = static_cast<std::uint32_t>(connect_timeout.count());
  check(spdk_nvme_transport_set_opts(&transport, sizeof transport), "set SPDK's transport options");

  configure_sockets("posix");
  configure_sockets("ssl");
  install_rdma_hooks();
}

}  // namespace

void initialize(std::size_t workers, std::chrono::milliseconds connect_timeout) {
  static std::once_flag once;
  std::call_once(once, [&] {
    spdk_log_open(on_log);
    // Use a temporary thread, because DPDK pins the thread that initializes it.
    std::async(std::launch::async, start_environment, workers).get();
    spdk_keyring_register_module(&memory_keyring());
    check(spdk_keyring_init(), "initialize SPDK's keyring");
    configure_transports(connect_timeout);
  });
}

spdk_key* add_key(const std::string& secret) {
  if (secret.empty()) return nullptr;
  static std::mutex mutex;
  static std::map<std::string, spdk_key*> keys;
  const std::scoped_lock lock(mutex);
  if (const auto known = keys.find(secret); known != keys.end()) return known->second;
  const std::string name = "akv-" + std::to_string(keys.size());
  std::string context = secret;
  const spdk_key_opts options{
      .size = sizeof options, .name = name.c_str(), .module = &memory_keyring(), .ctx = &context};
  check(spdk_keyring_add_key(&options), "add a secret to SPDK's keyring");
  return keys[secret] = spdk_keyring_get_key(name.c_str());
}

transport::TransportError logged_error(DisconnectReason fallback) {
  return {.reason = "SPDK: " + (logged_message.empty() ? "the connection failed" : logged_message),
          .cause = logged_cause.value_or(fallback)};
}

void forget_errors() noexcept {
  logged_message.clear();
  logged_cause.reset();
}

}  // namespace akv::card::spdk
