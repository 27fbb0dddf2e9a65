// Fuzzes FileStore with puts, deletes, restarts and corruption. Any value returned must be the latest
// version. Once headers are forged with valid CRCs, the store only has to avoid crashes and huge allocations.
#include <fcntl.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "base/events.hpp"
#include "input.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::fuzz {
namespace {

using softcard::FileStore;
using softcard::Value;

constexpr std::uint64_t kCapacity = 160 << 10;

// Identifies a value. Each version has distinct bytes.
struct Version {
  std::uint32_t number;
  std::uint32_t size;
};

Value value_of(const Version& version) {
  auto bytes = softcard::allocate_bytes(version.size);
  for (std::uint32_t i = 0; i < version.size; ++i)
    bytes[i] = static_cast<std::byte>((version.number * 31 + i * 7) >> (i % 3 * 8));
  return {.bytes = std::move(bytes), .size = version.size};
}

class Card {
 public:
  Card() : path_("/dev/shm/akv-fuzz-" + std::to_string(::getpid())) { ::unlink(path_.c_str()); }
  ~Card() { ::unlink(path_.c_str()); }
  Card(const Card&) = delete;
  Card& operator=(const Card&) = delete;

  void open_and_run(Input& input) {
    try {
      FileStore store(spec());
      run_operations(store, input);
    } catch (const std::runtime_error&) {
      check(forged_, "only a forged file is refused");
    }
  }
  void run_operations(FileStore& store, Input& input) {
    check_all(store);
    for (unsigned steps = input.number<std::uint8_t>(); steps > 0 && !input.empty(); --steps) {
      const auto selector = input.number<std::uint8_t>();
      const auto name = static_cast<std::uint8_t>(selector & 7U);
      if ((selector & 0x40U) != 0) {
        store_batch(store, input);
      } else if ((selector & 0x18U) == 0) {
        static_cast<void>(store.remove(key_of(name)));
        newest_.erase(name);
      } else if ((selector & 0x20U) != 0) {
        check_one(store, name);
      } else {
        const Version version{++last_, input.number<std::uint16_t>() % 9000U};
        if (store.put(key_of(name), value_of(version)) == nvme::kSuccess) newest_[name] = version;
      }
    }
    check_all(store);
  }
  // Mutates a header and recomputes its CRC, as an attacker with access to the file could.
  void forge(Input& input) {
    const UniqueFd file(::open(path_.c_str(), O_RDWR | O_CLOEXEC));
    const auto block = read<softcard::Superblock>(file.get(), 0);
    const auto segment = input.number<std::uint8_t>() % std::max(block.segments, 1U);
    const auto begin = kSuperblockBytes + segment * block.segment_bytes;
    const auto end = begin + block.segment_bytes;
    forged_ = true;
    switch (input.number<std::uint8_t>() % 5U) {
      case 0:
        return write(file.get(), 0, mutated(block, input), 0, true);
      case 1:
        return forge<softcard::SegmentHeader>(file.get(), begin, block.salt, input);
      case 2:
        return forge<softcard::SegmentTrailer>(file.get(), end - block.align, block.salt, input);
      case 3: {
        const auto at = input.number<std::uint16_t>() * softcard::kRecordAlign;
        return forge<softcard::RecordHeader>(file.get(), begin + at % kCapacity, block.salt, input);
      }
      default: {
        const auto trailer = read<softcard::SegmentTrailer>(file.get(), end - block.align);
        const auto number = input.number<std::uint8_t>() % std::max(trailer.records, 1U);
        // A forged superblock may have an alignment of 0.
        const auto table = end - softcard::footer_bytes(trailer.records, std::max(block.align, 1U));
        return forge<softcard::TableEntry>(file.get(), table + number * sizeof(softcard::TableEntry),
                                           block.salt + trailer.sequence, input);
      }
    }
  }
  void corrupt(Input& input) {
    const UniqueFd file(::open(path_.c_str(), O_RDWR | O_CLOEXEC));
    for (unsigned corruptions = input.number<std::uint8_t>() % 16; corruptions > 0; --corruptions) {
      const auto at = kSuperblockBytes + input.number<std::uint32_t>() % (kCapacity - 16'384);
      const auto bytes = input.bytes(input.number<std::uint16_t>() % 4096U);
      static_cast<void>(!::pwrite(file.get(), bytes.data(), bytes.size(), static_cast<off_t>(at)));
    }
  }

 private:
  [[nodiscard]] softcard::CardFileSpec spec() const {
    return {.paths = {path_}, .serial = "L0P0", .capacity = kCapacity, .max_value_bytes = 8192};
  }
  static nvme::KvKey key_of(std::uint8_t name) {
    return *nvme::make_kv_key(std::array{std::byte{0x40}, static_cast<std::byte>(name)});
  }
  template <nvme::WireStruct T>
  static T read(int file, std::uint64_t at) {
    std::array<std::byte, sizeof(T)> raw{};
    static_cast<void>(!::pread(file, raw.data(), raw.size(), static_cast<off_t>(at)));
    return nvme::read_wire<T>(raw);
  }
  // Overwrites a few bytes of `header` with fuzz input.
  template <nvme::WireStruct T>
  static T mutated(const T& header, Input& input) {
    std::array<std::byte, sizeof(T)> raw{};
    nvme::write_wire(std::span(raw), header);
    const auto at = input.number<std::uint8_t>() % sizeof(T);
    const auto bytes = input.bytes(input.number<std::uint8_t>() % 9U);
    std::ranges::copy(bytes.first(std::min(bytes.size(), sizeof(T) - at)), raw.begin() + at);
    return nvme::read_wire<T>(raw);
  }
  template <nvme::WireStruct T>
  static void forge(int file, std::uint64_t at, std::uint64_t salt, Input& input) {
    write(file, at, mutated(read<T>(file, at), input), salt, false);
  }
  template <nvme::WireStruct T>
  static void write(int file, std::uint64_t at, T header, std::uint64_t salt, bool plain) {
    const auto fields = nvme::wire_bytes(header).first(offsetof(T, crc));
    header.crc = plain ? crc32c(fields) : softcard::header_crc(header, salt);
    const auto raw = nvme::wire_bytes(header);
    if (at > kCapacity) return;
    static_cast<void>(!::pwrite(file, raw.data(), raw.size(), static_cast<off_t>(at)));
  }
  void check_one(FileStore& store, std::uint8_t name) {
    Value actual;
    if (store.get(key_of(name), actual) != nvme::kSuccess || forged_) return;
    const auto newest = newest_.find(name);
    check(newest != newest_.end(), "a deleted key stays deleted");
    const Value expected = value_of(newest->second);
    check(actual.size == expected.size && std::ranges::equal(actual.view(), expected.view()),
          "the value is the latest version");
  }
  void store_batch(FileStore& store, Input& input) {
    for (unsigned left = 1 + input.number<std::uint8_t>() % 9U; left > 0; --left) {
      const auto name = static_cast<std::uint8_t>(input.number<std::uint8_t>() & 7U);
      const Version version{++last_, input.number<std::uint16_t>() % 3000U};
      const auto done = [this, name, version](nvme::Status status) {
        if (status == nvme::kSuccess) newest_[name] = version;
      };
      store.start({.key = key_of(name), .value = value_of(version), .done = done});
    }
    store.drain();
  }
  void check_all(FileStore& store) {
    for (std::uint8_t name = 0; name < 8; ++name)
      check_one(store, name);
  }

  std::string path_;
  std::map<std::uint8_t, Version> newest_;
  std::uint32_t last_{0};
  bool forged_{false};
};

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  [[maybe_unused]] static const auto previous_sink =
      akv::set_event_sink(std::make_shared<akv::EventQueue>(1));
  akv::fuzz::Input input(data, size);
  akv::fuzz::Card card;
  const auto flags = input.number<std::uint8_t>();
  for (unsigned restarts = 1 + flags % 4U; restarts > 0; --restarts) {
    card.open_and_run(input);
    const unsigned forgeries = (flags & 4U) != 0 ? input.number<std::uint8_t>() % 8U : 0U;
    for (unsigned i = 0; i < forgeries; ++i)
      card.forge(input);
    card.corrupt(input);
  }
  card.open_and_run(input);
  return 0;
}
