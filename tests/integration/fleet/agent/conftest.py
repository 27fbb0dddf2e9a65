from tests.support.agent_fixtures import agent_folder, quick_polls, shard_root

__all__ = ["agent_folder", "quick_polls", "shard_root"]
