#include "base/release.hpp"

namespace akv {

std::string_view own_release() {
  const std::string_view stamp = kBuildStamp;
  return stamp.substr(0, stamp.find(' '));
}

std::string_view own_commit() {
  return std::string_view(kBuildStamp).substr(own_release().size() + 1);
}

std::string program_version(std::string_view program) {
  return std::string(program) + " " + std::string(own_release()) + " (commit " + std::string(own_commit()) +
         ")";
}

}  // namespace akv
