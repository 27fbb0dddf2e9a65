#include "kv/keys.hpp"

#include <gtest/gtest.h>

#include <vector>

#include "vectors.hpp"

namespace akv::kv {
namespace {

using test::array_from_hex;

class KvKeys : public testing::Test {
 protected:
  void SetUp() override { init_crypto(); }
  const nlohmann::json vectors = test::read_vectors("routing.json");
};

TEST_F(KvKeys, FingerprintsMatchVectors) {
  ASSERT_FALSE(vectors["plans"].empty());
  for (const auto& row : vectors["plans"]) {
    std::vector<std::string> serials;
    for (const auto& slot : row["slots"])
      serials.push_back(slot["serial"]);
    std::vector<PlannedCard> cards;
    for (std::size_t i = 0; i < serials.size(); ++i)
      cards.push_back({row["slots"][i]["slot"].get<std::uint8_t>(), serials[i]});
    EXPECT_EQ(plan_fingerprint(row["num_dbs"].get<std::uint32_t>(), cards),
              row["fingerprint"].get<std::string>());
  }
}

TEST_F(KvKeys, CardKeysMatchVectors) {
  ASSERT_FALSE(vectors["card_keys"].empty());
  for (const auto& row : vectors["card_keys"]) {
    const auto key = array_from_hex<EngineKey>(row["engine_key"]);
    const auto num_dbs = row["num_dbs"].get<std::uint32_t>();
    const KeyDeriver keys(row["namespace"].get<std::string>(), array_from_hex<Secret>(row["secret"]),
                          num_dbs);
    EXPECT_EQ(db_index(key, num_dbs), row["db"].get<std::uint32_t>());
    EXPECT_EQ(keys.value_key(key), array_from_hex<CardKey>(row["card_key"]));
  }
}

TEST_F(KvKeys, EveryInputChangesTheCardKey) {
  const EngineKey key{};
  const Secret secret{std::byte{1}};
  const CardKey baseline = KeyDeriver("a", {}, 128).value_key(key);
  const KeyDeriver keys("a", {}, 128);
  std::vector<CardKey> variants{
      KeyDeriver("b", {}, 128).value_key(key), KeyDeriver("a", secret, 128).value_key(key),
      KeyDeriver("a", {}, 64).value_key(key),  keys.value_key({std::byte{1}}),
      keys.fragment_key(key, 1, 3, 100, 7),    keys.fragment_key(key, 2, 3, 100, 7),
      keys.fragment_key(key, 1, 4, 100, 7),    keys.fragment_key(key, 1, 3, 101, 7),
      keys.fragment_key(key, 1, 3, 100, 8)};
  variants.push_back(baseline);
  std::ranges::sort(variants);
  EXPECT_EQ(std::ranges::adjacent_find(variants), variants.end());
}

TEST_F(KvKeys, EachClearAdvancesTheTag) {
  std::string generation;
  for (unsigned clears = 0; clears < 130; ++clears) {
    EXPECT_EQ(generation_tag(generation, {}, false), clears % 128);
    generation = next_generation("", random_nonce("", generation));
  }
}

TEST_F(KvKeys, AddingASecretOrEncryptionAlwaysChangesTheTag) {
  for (unsigned number = 1; number < 1000; ++number) {
    const Secret secret{static_cast<std::byte>(number), static_cast<std::byte>(number >> 8U)};
    EXPECT_NE(generation_tag("", secret, false), 0);
    EXPECT_NE(generation_tag("", secret, false), generation_tag("", secret, true));
  }
}

TEST_F(KvKeys, RejectsZeroNumDbs) {
  EXPECT_THROW(KeyDeriver("a", {}, 0), std::invalid_argument);
}

}  // namespace
}  // namespace akv::kv
