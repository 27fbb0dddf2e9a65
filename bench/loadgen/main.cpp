// akv-loadgen: benchmarks the NVMe-oF initiator against a block or key-value target.
#include <CLI/CLI.hpp>
#include <cstdio>
#include <nlohmann/json.hpp>

#include "base/release.hpp"
#include "load.hpp"

namespace akv::loadgen {
namespace {

struct Arguments {
  std::string transport{"tcp"};
  std::string target;
  std::string nqn;
  std::string host_nqn{"nqn.2014-08.org.nvmexpress:uuid:616b762d-7072-6f62-6501-000000000000"};
  std::string op{"read"};
  std::uint32_t io_bytes{65536};
  std::uint32_t depth{1};
  double seconds{5};
  std::uint64_t span_bytes{64U << 20U};
  std::uint64_t offset_bytes{0};
  std::uint64_t inflight{4U << 20U};
  std::string waiting{"sleep"};
  bool digests{false};
  bool no_fill{false};
  bool once{false};
};

void add_options(CLI::App& app, Arguments& arguments) {
  app.set_version_flag("--version", akv::program_version("akv-loadgen"));
  app.add_option("--target", arguments.target, "HOST:PORT; HOST is an address literal, IPv6 in brackets")
      ->required();
  app.add_option("--transport", arguments.transport, "Transport type")
      ->check(CLI::IsMember({"tcp", "rdma"}))
      ->capture_default_str();
  app.add_option("--nqn", arguments.nqn, "The subsystem's NQN")->required();
  app.add_option("--host-nqn", arguments.host_nqn, "This host's NQN")->capture_default_str();
  app.add_option("--op", arguments.op, "read or write (KV: Retrieve or Store)")
      ->check(CLI::IsMember({"read", "write"}))
      ->capture_default_str();
  const auto size = CLI::AsSizeValue(false);
  app.add_option("--io-size", arguments.io_bytes, "Bytes per command")
      ->transform(size)
      ->capture_default_str();
  app.add_option("--qd", arguments.depth, "Queue depth")->check(CLI::Range(1, 1000))->capture_default_str();
  app.add_option("--seconds", arguments.seconds, "Duration of the run")
      ->check(CLI::Range(0.1, 3600.0))
      ->capture_default_str();
  app.add_option("--span", arguments.span_bytes, "Working set in bytes; existing data there is overwritten")
      ->transform(size)
      ->capture_default_str();
  app.add_option("--offset", arguments.offset_bytes,
                 "Start of the working set; another one selects other keys")
      ->transform(size)
      ->capture_default_str();
  app.add_option("--max-inflight", arguments.inflight, "Limit on payload bytes in flight (0: unlimited)")
      ->transform(size)
      ->capture_default_str();
  app.add_option("--waiting", arguments.waiting,
                 "Idle behavior: sleep, adaptive (poll while waits are short) or poll")
      ->check(CLI::IsMember({"sleep", "adaptive", "poll"}))
      ->capture_default_str();
  app.add_flag("--digests", arguments.digests, "Require header and data digests (TCP only)");
  app.add_flag("--once", arguments.once, "Pass over the working set once, whatever --seconds says");
  app.add_flag("--no-fill", arguments.no_fill, "Do not prefill the working set before reading");
}

PollMode parse_poll_mode(const std::string& text) {
  if (text == "poll") return PollMode::poll;
  return text == "adaptive" ? PollMode::adaptive : PollMode::sleep;
}

Address parse_address(const std::string& text, const std::string& transport) {
  const auto colon = text.rfind(':');
  if (colon == std::string::npos) throw LoadError("--target must be HOST:PORT, not \"" + text + "\"");
  std::string host = text.substr(0, colon);
  if (host.size() > 2 && host.front() == '[' && host.back() == ']') host = host.substr(1, host.size() - 2);
  return {host, text.substr(colon + 1), parse_transport(transport)};
}

LoadConfig make_load_config(const Arguments& arguments, const NamespaceInfo& info) {
  if (arguments.io_bytes == 0 || arguments.io_bytes > info.max_io_bytes) {
    throw LoadError("--io-size " + std::to_string(arguments.io_bytes) + ": this target accepts 1 to " +
                    std::to_string(info.max_io_bytes) + " bytes per command");
  }
  std::uint64_t span = arguments.span_bytes;
  if (info.kind == CommandSet::block) {
    if (arguments.io_bytes % info.block_bytes != 0) {
      throw LoadError("--io-size must be a multiple of the namespace's " + std::to_string(info.block_bytes) +
                      "-byte blocks");
    }
    if (info.capacity < arguments.io_bytes) throw LoadError("the namespace is smaller than --io-size");
    span = std::min(span, info.capacity);
  }
  return {.op = arguments.op == "read" ? Op::read : Op::write,
          .io_bytes = arguments.io_bytes,
          .depth = arguments.depth,
          .span_bytes = span,
          .offset_bytes = arguments.offset_bytes,
          .max_inflight_bytes = arguments.inflight,
          .duration = std::chrono::milliseconds(static_cast<std::int64_t>(arguments.seconds * 1000)),
          .once = arguments.once};
}

double percentile(const std::vector<std::uint32_t>& sorted, double quantile) {
  if (sorted.empty()) return 0;
  return sorted[static_cast<std::size_t>(quantile * static_cast<double>(sorted.size() - 1))];
}

nlohmann::ordered_json report(const Arguments& arguments, const NamespaceInfo& info,
                              const LoadResult& result) {
  const double seconds = std::chrono::duration<double>(result.elapsed).count();
  const double gigabytes = static_cast<double>(result.ios) * arguments.io_bytes / 1e9;
  const double cpu = std::chrono::duration<double>(result.cpu).count();
  return {{"target", arguments.target},
          {"model", info.model},
          {"kind", info.kind == CommandSet::block ? "block" : "kv"},
          {"op", arguments.op},
          {"io_bytes", arguments.io_bytes},
          {"qd", arguments.depth},
          {"waiting", arguments.waiting},
          {"seconds", seconds},
          {"ios", result.ios},
          {"errors", result.errors},
          {"gb_per_s", gigabytes / seconds},
          {"mib_per_s", gigabytes * 1e9 / seconds / 1048576},
          {"p50_us", percentile(result.latencies_us, 0.5)},
          {"p99_us", percentile(result.latencies_us, 0.99)},
          {"cpu_s_per_gb", gigabytes > 0 ? cpu / gigabytes : 0},
          {"cpu_cores", cpu / seconds}};
}

int run(const Arguments& arguments) {
  Reactor reactor;
  reactor.set_poll_mode(parse_poll_mode(arguments.waiting));
  const auto digests = arguments.digests ? transport::DigestPolicy::require : transport::DigestPolicy::off;
  Target target(reactor, {.address = parse_address(arguments.target, arguments.transport),
                          .nqn = arguments.nqn,
                          .host_nqn = arguments.host_nqn,
                          .depth = arguments.depth,
                          .digests = digests});
  const LoadConfig load = make_load_config(arguments, target.info());
  if (load.op == Op::read && !arguments.no_fill) fill(reactor, target, load);
  const LoadResult result = run_load(reactor, target, load);
  std::printf("%s\n", report(arguments, target.info(), result).dump().c_str());
  return result.errors == 0 ? 0 : 3;
}

}  // namespace
}  // namespace akv::loadgen

int main(int argc, char** argv) {
  CLI::App app("Benchmark the NVMe-oF initiator against a target and print the result as JSON.",
               "akv-loadgen");
  akv::loadgen::Arguments arguments;
  akv::loadgen::add_options(app, arguments);
  try {
    app.parse(argc, argv);
    return akv::loadgen::run(arguments);
  } catch (const CLI::ParseError& error) {
    const int code = app.exit(error);
    return code == 0 ? 0 : 2;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "akv-loadgen: %s\n", error.what());
    return 2;
  }
}
