// Card registration and listing in the state directory.
#include "softcard/cli/state_dir.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

CardRecord card(const std::string& id, const std::string& serial, std::vector<Address> addresses = {}) {
  return {.id = id, .serial = serial, .nqn = "nqn.a", .uuid = "u", .addresses = std::move(addresses)};
}

TEST(StateDir, ReservesIdAndSerialAtStartup) {
  const Directory directory;
  const auto path = directory.file("cards");
  const CardRegistration first(path, card("xdp0", "L0P0"));
  ASSERT_EQ(list_cards(path).cards.size(), 1U);
  EXPECT_FALSE(list_cards(path).cards[0].is_serving()) << "it has no address yet";
  EXPECT_THROW(CardRegistration(path, card("xdp0", "L0P1")), std::runtime_error);
  EXPECT_THROW(CardRegistration(path, card("xdp1", "L0P0")), std::runtime_error);
  const CardRegistration other(path, card("xdp1", "L0P1"));
  first.publish(card("xdp0", "L0P0", {Address("127.0.0.1", "4420")}));
  EXPECT_TRUE(list_cards(path).cards[0].is_serving());
}

TEST(StateDir, ReportsUnreadableRecordsSeparately) {
  const Directory directory;
  const auto path = directory.file("cards");
  const CardRegistration first(path, card("xdp0", "L0P0"));
  first.publish(card("xdp0", "L0P0", {Address("127.0.0.1", "4420")}));
  const auto good = read_at(path / "L0P0.card.json", 0, fs::file_size(path / "L0P0.card.json"));
  auto bad_port = good;
  bad_port.replace(good.find("4420"), 4, "no");
  const std::vector<std::string> bad{"", "{", "[]", bad_port, good};  // the last has the wrong serial
  for (std::size_t i = 0; i < bad.size(); ++i)
    std::ofstream(path / ("BAD" + std::to_string(i) + ".card.json")) << bad[i];
  const CardRegistration second(path, card("xdp1", "L0P1"));
  const auto list = list_cards(path);
  EXPECT_EQ(list.cards.size(), 2U);
  ASSERT_EQ(list.unreadable.size(), bad.size());
  for (const auto& unreadable : list.unreadable) {
    EXPECT_FALSE(unreadable.running);
    EXPECT_NE(unreadable.message.find("BAD"), std::string::npos) << unreadable.message;
    EXPECT_NE(unreadable.message.find("remove it"), std::string::npos) << unreadable.message;
  }
  const CardRegistration own(path, card("xdp2", "BAD0"));
  EXPECT_EQ(list_cards(path).unreadable.size(), bad.size() - 1) << "the card rewrites its own record";
}

}  // namespace
}  // namespace akv::softcard::test
