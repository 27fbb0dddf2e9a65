// Keys, values and files for tests of the stores.
#pragma once

#include <gtest/gtest.h>
#include <stdlib.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <random>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include "base/bytes.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::softcard::test {

namespace fs = std::filesystem;

inline constexpr std::uint64_t kKiB = 1024;

inline nvme::KvKey key_of(const std::string& text) {
  return *nvme::make_kv_key(as_byte_span(text));
}

inline Value value_of(std::size_t size, unsigned seed) {
  auto bytes = allocate_bytes(size);
  std::mt19937 rng(seed);
  for (auto& byte : std::span(bytes.get(), size))
    byte = static_cast<std::byte>(rng());
  return {.bytes = std::move(bytes), .size = static_cast<std::uint32_t>(size)};
}

inline void expect_value(Store& store, const std::string& key, std::size_t size, unsigned seed) {
  Value actual;
  ASSERT_EQ(store.get(key_of(key), actual), nvme::kSuccess) << key;
  const auto expected = value_of(size, seed);
  ASSERT_EQ(actual.size, size);
  ASSERT_TRUE(size == 0 || std::memcmp(actual.bytes.get(), expected.bytes.get(), size) == 0) << key;
}

struct PutRequest {
  nvme::KvKey key;
  Value value;
  std::uint8_t options{0};
  nvme::Status status{nvme::kInternalError};  // output
};

// Starts all puts before it waits for any, so that adjacent records share one write.
inline void put_together(FileStore& store, std::span<PutRequest> puts) {
  for (PutRequest& put : puts) {
    const auto done = [&put](nvme::Status status) { put.status = status; };
    store.start({.key = put.key, .value = put.value, .options = put.options, .done = done});
  }
  store.drain();
}

inline IoTracker& tracker_of(const FileStore& store) {
  return store.file().drive_set().drives[0]->tracker();
}

class Directory {
 public:
  Directory() {
    std::string name = (fs::temp_directory_path() / "softcard-XXXXXX").string();
    if (::mkdtemp(name.data()) == nullptr) throw std::runtime_error("mkdtemp");
    path_ = name;
  }
  ~Directory() { fs::remove_all(path_); }
  Directory(const Directory&) = delete;
  Directory& operator=(const Directory&) = delete;
  [[nodiscard]] fs::path file(const char* name = "card") const { return path_ / name; }

 private:
  fs::path path_;
};

inline CardFileSpec spec(const fs::path& path, std::uint64_t capacity = 1024 * kKiB) {
  return {.paths = {path}, .serial = "L0P0", .capacity = capacity, .max_value_bytes = 16 * kKiB};
}

// The drives are named drive0, drive1 and so on.
inline std::vector<fs::path> drive_paths(const Directory& directory, std::size_t drives) {
  std::vector<fs::path> paths;
  while (paths.size() < drives)
    paths.push_back(directory.file(("drive" + std::to_string(paths.size())).c_str()));
  return paths;
}

// Overwrites part of a file.
inline void write_at(const fs::path& path, std::uint64_t offset, std::string_view bytes) {
  std::fstream file(path, std::ios::in | std::ios::out | std::ios::binary);
  file.seekp(static_cast<std::streamoff>(offset));
  file << bytes;
}

inline std::string read_at(const fs::path& path, std::uint64_t offset, std::size_t size) {
  std::ifstream file(path, std::ios::binary);
  file.seekg(static_cast<std::streamoff>(offset));
  std::string bytes(size, '\0');
  file.read(bytes.data(), static_cast<std::streamsize>(size));
  return bytes;
}

template <nvme::WireStruct T>
T read_struct(const fs::path& path, std::uint64_t offset) {
  const std::string raw = read_at(path, offset, sizeof(T));
  return nvme::read_wire<T>(std::as_bytes(std::span(raw)));
}

inline std::string contents_of(const fs::path& path) {
  return read_at(path, 0, fs::file_size(path));
}

// The parameter selects O_DIRECT.
class FileModes : public ::testing::TestWithParam<bool> {
 protected:
  [[nodiscard]] CardFileSpec file_spec(std::uint64_t capacity = 2048 * kKiB) const {
    auto file_spec = spec(directory_.file(), capacity);
    file_spec.direct = GetParam();
    file_spec.faults = &faults_;
    return file_spec;
  }
  void inject(std::string_view text) { faults_.add(parse_fault(text)); }

  // TMPDIR must support O_DIRECT, which tmpfs does not on older kernels.
  Directory directory_;
  mutable FaultInjector faults_;
};

}  // namespace akv::softcard::test
