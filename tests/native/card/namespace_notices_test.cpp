#include "card/namespace_notices.hpp"

#include <gtest/gtest.h>

#include <algorithm>

namespace akv::card {
namespace {

class Notices : public testing::Test {
 protected:
  // Publishes a namespace with a long name and 1,024 tenants.
  std::size_t publish(std::uint8_t tag) {
    std::map<std::string, PublishedNamespace> all;
    all[space] = {{.id = 1, .live_tag = tag, .name_check = 1}, true};
    for (std::uint32_t id = 2; id < 1026; ++id) {
      all[space + '\x1f' + std::to_string(id)] = {
          {.id = id, .live_tag = tag, .parent_id = 1, .name_check = 1}, true};
    }
    return notices.update(all).size();
  }
  std::vector<nvme::NamespaceNotice> drain(NamespaceNotices::Cursor& cursor) const {
    std::vector<nvme::NamespaceNotice> sent;
    while (const auto notice = notices.next(cursor))
      sent.push_back(*notice);
    return sent;
  }

  const std::string space = std::string(20, 'a') + std::string(8, 'b');
  NamespaceNotices notices;
};

TEST_F(Notices, EvictionGetsOneNoticeForEachTenantBeforeAnyName) {
  EXPECT_EQ(publish(5), 1025U);
  NamespaceNotices::Cursor cursor{};
  const auto sent = drain(cursor);
  EXPECT_EQ(std::ranges::find_if(sent, &nvme::NamespaceNotice::has_name) - sent.begin(), 1025);
  EXPECT_FALSE(sent[0].state().is_tenant());
  EXPECT_EQ(sent[1].state().parent_id, 1U);
  std::map<std::uint32_t, std::string> names;
  for (const auto& notice : std::span(sent).subspan(1025)) {
    // A card of an earlier release takes the tag from every notice.
    ASSERT_EQ(notice.live_tag, 5);
    ASSERT_EQ(notice.name_offset, names[notice.id].size());
    names[notice.id].append(notice.name_part.begin(), std::ranges::find(notice.name_part, '\0'));
  }
  EXPECT_EQ(names[1], space);
  EXPECT_EQ(names[1025], space + '\x1f' + "1025");
}

TEST_F(Notices, ClearRepeatsNoNameAndANewConnectionGetsOnlyTheLatest) {
  publish(5);
  NamespaceNotices::Cursor cursor{};
  const std::size_t all = drain(cursor).size();
  EXPECT_EQ(publish(5), 0U);
  EXPECT_EQ(publish(6), 1025U);
  EXPECT_EQ(drain(cursor).size(), 1025U);
  cursor = {};
  const auto sent = drain(cursor);
  EXPECT_EQ(sent.size(), all);
  EXPECT_TRUE(std::ranges::all_of(sent, [](const auto& notice) { return notice.live_tag == 6; }));
  notices.update({});
  cursor = {};
  EXPECT_TRUE(drain(cursor).empty());
}

}  // namespace
}  // namespace akv::card
