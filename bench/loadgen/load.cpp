#include "load.hpp"

#include <sys/mman.h>
#include <sys/resource.h>

#include <algorithm>
#include <memory>
#include <optional>
#include <utility>

#include "nvme/kv.hpp"
#include "nvme/status.hpp"

namespace akv::loadgen {
namespace {

constexpr std::size_t kMaxLatencySamples = 1'000'000;
constexpr auto kTimeout = std::chrono::seconds(10);
constexpr auto kKeepAlive = std::chrono::seconds(10);
constexpr std::uint8_t kBlockWrite = 0x01;
constexpr std::uint8_t kBlockRead = 0x02;

std::chrono::nanoseconds cpu_time() {
  rusage usage{};
  ::getrusage(RUSAGE_SELF, &usage);
  const auto of = [](const timeval& time) {
    return std::chrono::seconds(time.tv_sec) + std::chrono::microseconds(time.tv_usec);
  };
  return of(usage.ru_utime) + of(usage.ru_stime);
}

// One prefaulted buffer per outstanding command, registered in `domain` if there is one.
class Buffers {
 public:
  Buffers(std::size_t count, std::size_t buffer_bytes, DmaDomain* domain) : buffer_bytes_(buffer_bytes) {
    const std::size_t bytes = count * buffer_bytes;
    void* const start =
        ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    if (start == MAP_FAILED)
      throw LoadError("cannot allocate " + std::to_string(bytes) + " bytes of buffers");
    memory_.reset(static_cast<std::byte*>(start), [bytes](std::byte* mapped) { ::munmap(mapped, bytes); });
    for (std::size_t i = 0; i < bytes; i += 64)
      memory_.get()[i] = static_cast<std::byte>(i >> 6U);
    if (domain != nullptr) registration_.emplace(std::span(memory_.get(), bytes), memory_, *domain);
  }

  [[nodiscard]] iovec of(std::size_t index) const noexcept {
    return {memory_.get() + index * buffer_bytes_, buffer_bytes_};
  }

 private:
  std::size_t buffer_bytes_;
  std::shared_ptr<std::byte> memory_;
  std::optional<DmaMemory> registration_;
};

class Load final : private transport::QueuePairListener {
 public:
  Load(Reactor& reactor, Target& target, const LoadConfig& config)
      : reactor_(reactor),
        config_(config),
        info_(target.info()),
        location_count_(std::max<std::uint64_t>(1, config.span_bytes / config.io_bytes)),
        buffers_(config.depth, config.io_bytes, target.queue().dma_domain()),
        submit_times_(config.depth),
        queue_(target.queue().attach(*this)) {
    for (std::uint32_t tag = config.depth; tag > 0; --tag)
      free_tags_.push_back(tag - 1);
  }

  // Submits up to `count` commands before `until`, then waits for the outstanding ones.
  void run(Target& target, TimePoint until, std::uint64_t count) {
    remaining_ = count;
    until_ = until;
    last_completion_ = keep_alive_ = monotonic_now();
    submit_more();
    queue_.flush();
    while (outstanding_ > 0 && !closed_) {
      reactor_.run_once(std::chrono::milliseconds(100));
      const TimePoint now = monotonic_now();
      if (now - last_completion_ > kTimeout) throw LoadError("no command completed for 10 s");
      if (now - keep_alive_ > kKeepAlive) {
        keep_alive_ = now;
        target.keep_alive();
      }
    }
    if (closed_) throw LoadError(*closed_);
  }
  [[nodiscard]] LoadResult take_result() {
    std::ranges::sort(result_.latencies_us);
    return std::move(result_);
  }

 private:
  void on_open() noexcept override {}
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override {
    last_completion_ = monotonic_now();
    --outstanding_;
    reactor_.add_inflight(-1);
    ++result_.ios;
    const bool full_length =
        config_.op == Op::write || response.received.value_or(config_.io_bytes) == config_.io_bytes;
    if (response.cqe.status() != nvme::kSuccess || !full_length) ++result_.errors;
    if (result_.latencies_us.size() < kMaxLatencySamples) {
      const auto latency =
          std::chrono::duration_cast<std::chrono::microseconds>(last_completion_ - submit_times_[tag]);
      result_.latencies_us.push_back(static_cast<std::uint32_t>(latency.count()));
    }
    free_tags_.push_back(tag);
    // The queue pair flushes after this callback, batching new commands with pending H2CData.
    submit_more();
  }
  void on_closed(transport::DisconnectReason /*cause*/, const std::string& reason) noexcept override {
    closed_ = reason;
  }

  void submit_more() noexcept {
    while (!free_tags_.empty() && remaining_ > 0 && below_inflight_limit()) {
      const TimePoint now = monotonic_now();
      if (now >= until_) {
        remaining_ = 0;
        break;
      }
      const std::uint32_t tag = free_tags_.back();
      free_tags_.pop_back();
      submit_times_[tag] = now;
      submit(tag);
      ++outstanding_;
      reactor_.add_inflight(1);
      --remaining_;
    }
  }
  [[nodiscard]] bool below_inflight_limit() const noexcept {
    const std::uint64_t bytes = (outstanding_ + std::uint64_t{1}) * config_.io_bytes;
    return config_.max_inflight_bytes == 0 || outstanding_ == 0 || bytes <= config_.max_inflight_bytes;
  }
  void submit(std::uint32_t tag) {
    const std::uint64_t location = config_.offset_bytes / config_.io_bytes + next_++ % location_count_;
    const iovec vector = buffers_.of(tag);
    const bool write = config_.op == Op::write;
    transport::Command command{
        .sqe = info_.kind == CommandSet::block ? block_command(location) : kv_command(location),
        .direction =
            write ? transport::Direction::host_to_controller : transport::Direction::controller_to_host,
        .data = std::span(&vector, 1)};
    if (!queue_.submit(command, tag)) closed_ = "submission failed";
  }
  [[nodiscard]] nvme::Sqe block_command(std::uint64_t location) const noexcept {
    const std::uint64_t block = location * (config_.io_bytes / info_.block_bytes);
    nvme::Sqe sqe;
    sqe.opcode = config_.op == Op::write ? kBlockWrite : kBlockRead;
    sqe.nsid = info_.nsid;
    sqe.cdw10 = static_cast<std::uint32_t>(block);
    sqe.cdw11 = static_cast<std::uint32_t>(block >> 32U);
    sqe.cdw12 = config_.io_bytes / info_.block_bytes - 1;  // 0's based
    return sqe;
  }
  [[nodiscard]] nvme::Sqe kv_command(std::uint64_t location) const {
    // Hash the location, so that the keys are scattered like a gateway's keys.
    std::uint64_t hash = location * 0x9E3779B97F4A7C15U;
    hash ^= hash >> 32U;
    const auto key = nvme::make_kv_key(std::as_bytes(std::span(&hash, 1)));
    return nvme::make_kv(
        {.opcode = config_.op == Op::write ? nvme::KvOpcode::store : nvme::KvOpcode::retrieve,
         .size = config_.io_bytes,
         .key = *key},
        info_.nsid, {});
  }

  Reactor& reactor_;
  const LoadConfig config_;
  const NamespaceInfo info_;
  const std::uint64_t location_count_;
  Buffers buffers_;
  std::vector<TimePoint> submit_times_;
  std::vector<std::uint32_t> free_tags_;
  std::uint64_t next_{0};
  std::uint64_t remaining_{0};
  std::uint64_t outstanding_{0};
  TimePoint until_{};
  TimePoint last_completion_{};
  TimePoint keep_alive_{};
  std::optional<std::string> closed_;
  LoadResult result_;
  transport::QueuePair& queue_;
};

}  // namespace

LoadResult run_load(Reactor& reactor, Target& target, const LoadConfig& config) {
  Load load(reactor, target, config);
  const auto cpu = cpu_time();
  const TimePoint start = monotonic_now();
  load.run(target, config.once ? TimePoint::max() : start + config.duration,
           config.once ? config.span_bytes / config.io_bytes : UINT64_MAX);
  LoadResult result = load.take_result();
  result.elapsed = monotonic_now() - start;
  result.cpu = cpu_time() - cpu;
  return result;
}

void fill(Reactor& reactor, Target& target, const LoadConfig& config) {
  LoadConfig writes = config;
  writes.op = Op::write;
  writes.depth = std::min<std::uint32_t>(config.depth, 4);
  Load load(reactor, target, writes);
  load.run(target, TimePoint::max(), std::max<std::uint64_t>(1, config.span_bytes / config.io_bytes));
  if (load.take_result().errors > 0)
    throw LoadError("cannot prefill the working set: the target rejected writes");
}

}  // namespace akv::loadgen
