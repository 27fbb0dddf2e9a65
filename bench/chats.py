"""Generates short growing chats, which the Mooncake traces lack."""

from __future__ import annotations

import random
from dataclasses import dataclass
from hashlib import sha256

BLOCK_TOKENS = 64


@dataclass
class Chats:
    """The keys of all prompts in arrival order, and of each chat's last prompt."""

    turns: list[list[bytes]]
    last_turns: list[list[bytes]]


def generate_chats(count: int = 1000, system_tokens: int = 0) -> Chats:
    """Interleave chats of 2-8 turns that start with 100-300 tokens and grow by 100-400 per turn."""
    rng = random.Random(15)
    chats = []
    for chat in range(count):
        tokens, turns = system_tokens + rng.randint(100, 300), []
        for _ in range(rng.randint(2, 8)):
            names = (
                f"system/{block}" if block < system_tokens // BLOCK_TOKENS else f"{chat}/{block}"
                for block in range(tokens // BLOCK_TOKENS)
            )
            turns.append([sha256(name.encode()).digest() for name in names])
            tokens += rng.randint(100, 400)
        chats.append(turns)
    last_turns = [turns[-1] for turns in chats]
    order = [turns for turns in chats for _ in turns]
    rng.shuffle(order)
    return Chats([turns.pop(0) for turns in order], last_turns)
