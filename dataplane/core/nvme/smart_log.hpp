// The SMART / Health Information log page (NVMe Base 2.0, 5.16.1.3).
#pragma once

#include <cstddef>
#include <cstdint>

namespace akv::nvme {

struct SmartLog {
  static constexpr std::uint8_t kPage = 2;
  static constexpr std::uint64_t kDataUnitBytes = 512'000;

  std::uint8_t unused0[3]{};
  std::uint8_t available_spare{0};  // percent
  std::uint8_t available_spare_threshold{0};
  std::uint8_t unused5[43]{};
  // Low 64 bits of a 128-bit counter, in units of kDataUnitBytes and rounded up. 0 if not reported.
  std::uint64_t data_units_written{0};
  std::uint8_t unused56[456]{};
};
static_assert(sizeof(SmartLog) == 512 && offsetof(SmartLog, data_units_written) == 48);

}  // namespace akv::nvme
