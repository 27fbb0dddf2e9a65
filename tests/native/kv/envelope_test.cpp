#include "kv/envelope.hpp"

#include <gtest/gtest.h>

#include <random>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"
#include "kv/fragments.hpp"
#include "vectors.hpp"

namespace akv::kv {
namespace {

using test::array_from_hex;
using test::from_hex;

Envelope sample() {
  Envelope envelope;
  for (std::size_t i = 0; i < envelope.key.size(); ++i)
    envelope.key[i] = static_cast<std::byte>(i + 1);
  envelope.namespace_id = 0x01020304;
  envelope.link = {.parent = {std::byte{7}, std::byte{8}}, .flags = kTrailingFlag};
  envelope.total_length = 1000;
  envelope.value_crc = 0xCAFEBABE;
  return envelope;
}

Expected expected_of(const Envelope& envelope) {
  return {.key = envelope.key,
          .namespace_id = envelope.namespace_id,
          .value_size = static_cast<std::uint32_t>(envelope.payload_length() + kEnvelopeBytes)};
}

TEST(KvEnvelope, MatchesVectors) {
  init_crypto();
  const auto vectors = test::read_vectors("envelope.json");
  ASSERT_FALSE(vectors["values"].empty());
  for (const auto& row : vectors["values"]) {
    const auto value = from_hex(row["value"]);
    const auto key = array_from_hex<EngineKey>(row["engine_key"]);
    const std::string name = row["namespace"];
    const KeyDeriver keys(name, array_from_hex<Secret>(row["secret"]), row["num_dbs"].get<std::uint32_t>());
    const auto total = static_cast<std::uint32_t>(value.size());
    const auto split = split_for(total, row["max_value_bytes"].get<std::uint32_t>());
    ASSERT_TRUE(split && split->count() == row["fragments"].size());
    for (std::uint16_t i = 0; i < split->count(); ++i) {
      const auto& fragment = row["fragments"][i];
      Link link;
      link.set_parent(array_from_hex<CardKey>(fragment["parent"]));
      const Envelope envelope{.key = key,
                              .namespace_id = namespace_id(name),
                              .fragment_index = i,
                              .fragment_count = split->count(),

                              .total_length = total,
                              .value_crc = crc32c(value),
                              .link = link};
      EXPECT_EQ(encode(envelope), array_from_hex<EnvelopeBytes>(fragment["envelope"]));
      const CardKey card_key =
          i == 0 ? keys.value_key(key) : keys.fragment_key(key, i, split->count(), total, envelope.value_crc);
      EXPECT_EQ(card_key, array_from_hex<CardKey>(fragment["card_key"]));
    }
  }
}

TEST(KvEnvelope, RoundTrips) {
  const Envelope envelope = sample();
  Envelope decoded;
  ASSERT_EQ(decode(encode(envelope), decoded), Mismatch::none);
  EXPECT_EQ(decoded, envelope);
  EXPECT_EQ(verify_first(decoded, expected_of(envelope)), Mismatch::none);
}

TEST(KvEnvelope, DetectsEveryBitFlip) {
  const EnvelopeBytes good = encode(sample());
  for (std::size_t bit = 0; bit < 8 * good.size(); ++bit) {
    EnvelopeBytes bad = good;
    bad[bit / 8] ^= std::byte{1} << (bit % 8);
    Envelope decoded;
    const Mismatch found = decode(bad, decoded);
    EXPECT_EQ(found, bit < 32 ? Mismatch::magic : Mismatch::envelope_crc) << "bit " << bit;
  }
}

EnvelopeBytes with_valid_crc(EnvelopeBytes bytes) {
  store_le(bytes.data() + 60, crc32c(std::span(bytes).first<60>()));
  return bytes;
}

TEST(KvEnvelope, RejectsUnknownVersion) {
  EnvelopeBytes bytes = encode(sample());
  bytes[4] ^= std::byte{0x10};
  Envelope decoded;
  EXPECT_EQ(decode(with_valid_crc(bytes), decoded), Mismatch::version);
}

TEST(KvEnvelope, ReportsTheMismatchedField) {
  const Expected expected = expected_of(sample());
  const auto verify = [&](auto change) {
    Envelope envelope = sample();
    change(envelope);
    return verify_first(envelope, expected);
  };
  EXPECT_EQ(verify([](Envelope& e) { e.namespace_id = 9; }), Mismatch::wrong_namespace);
  EXPECT_EQ(verify([](Envelope& e) { e.key[31] = {}; }), Mismatch::wrong_key);
  EXPECT_EQ(verify([](Envelope& e) { e.total_length = 999; }), Mismatch::wrong_length);
  EXPECT_EQ(verify([](Envelope& e) { e.total_length = 0; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_index = 1; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_count = 0; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_count = 2; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_count = 65535; }), Mismatch::wrong_fragment);
}

TEST(KvEnvelope, LaterFragmentsMustMatchFragmentZero) {
  Envelope first = sample();
  first.fragment_count = 3;
  first.total_length = 3 * 4096 - 5;
  Envelope second = first;
  second.fragment_index = 1;
  const Expected expected = expected_of(second);
  const auto verify = [&](auto change) {
    Envelope envelope = second;
    change(envelope);
    return verify_fragment(envelope, expected, first, 1);
  };
  EXPECT_EQ(verify([](Envelope&) {}), Mismatch::none);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_index = 2; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.fragment_count = 4; }), Mismatch::wrong_fragment);
  EXPECT_EQ(verify([](Envelope& e) { e.total_length += 1; }), Mismatch::wrong_length);
  EXPECT_EQ(verify([](Envelope& e) { e.key[0] = {}; }), Mismatch::wrong_key);
  EXPECT_EQ(verify_fragment(second, {second.key, second.namespace_id, 4096}, first, 1),
            Mismatch::wrong_length);
}

TEST(KvFragments, SplitsMatchVectors) {
  const auto vectors = test::read_vectors("envelope.json");
  ASSERT_FALSE(vectors["splits"].empty());
  for (const auto& row : vectors["splits"]) {
    const auto split =
        split_for(row["total"].get<std::uint32_t>(), row["max_value_bytes"].get<std::uint32_t>());
    ASSERT_TRUE(split && split->count() == row["fragments"].size());
    for (std::uint16_t i = 0; i < split->count(); ++i) {
      EXPECT_EQ(split->offset(i), row["fragments"][i][0].get<std::size_t>());
      EXPECT_EQ(split->offset(i) + split->length(i), row["fragments"][i][1].get<std::size_t>());
    }
  }
}

TEST(KvFragments, RandomSplitsCoverTheValueExactly) {
  std::mt19937 random(7);
  for (int round = 0; round < 5000; ++round) {
    const auto total = std::uniform_int_distribution<std::uint32_t>(1, 64U << 20U)(random);
    const auto card_limit = std::uniform_int_distribution<std::uint32_t>(4096 + 64, 8U << 20U)(random);
    const auto split = split_for(total, card_limit);
    if (!split) {
      EXPECT_GT(total / ((card_limit - 64) / 4096 * 4096) + 1, kMaxFragments);
      continue;
    }
    std::size_t end = 0;
    for (std::uint16_t i = 0; i < split->count(); ++i) {
      ASSERT_EQ(split->offset(i), end);
      ASSERT_GT(split->length(i), 0U);
      ASSERT_LE(split->length(i) + kEnvelopeBytes, card_limit);
      end += split->length(i);
    }
    ASSERT_EQ(end, total);
    ASSERT_TRUE(split->valid());
  }
}

TEST(KvFragments, NoSplitIfTheCardLimitIsTooSmall) {
  for (const std::uint32_t card_limit : {0U, 63U, 64U})
    EXPECT_FALSE(split_for(1, card_limit).has_value());
  EXPECT_FALSE(split_for(5000, 4000).has_value());
  EXPECT_FALSE(split_for(4096U * (kMaxFragments + 1U), 4096 + 64).has_value());
}

}  // namespace
}  // namespace akv::kv
