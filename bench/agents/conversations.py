"""Agents' sessions: the prompts, replies and pauses of an agentic trace. Lengths are in tokens."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from akv.cli.replay.trace import CONVERSATION_BLOCK_TOKENS, Conversation, Turn

MAX_TOKENS = 131_072
"""The engines' `max_model_len`. Longer turns are left out."""

# Longer pauses are shortened to this limit, as if an active user replaced the idle user.
_MAX_PAUSE_SECONDS = 300
_FIRST_ARRIVALS_SECONDS = 40
_NEXT_CONVERSATION_SECONDS = 20
_TEXT_TOKENS = 1 << 24


class Corpus:
    """The conversations that sessions choose from, and random text for their prompts.

    Args:
        block_tokens: Each prompt is truncated to a multiple of this block size, plus one token. Otherwise
            every turn would recompute a partial block, which is significant with large blocks. A turn thus
            adds zero or more whole blocks, and the mean growth equals that of the trace.
    """

    def __init__(self, conversations: Iterable[Conversation], block_tokens: int) -> None:
        self._block_tokens = block_tokens
        usable = (
            [turn for turn in conversation.requests if turn.input_length + turn.output_length < MAX_TOKENS]
            for conversation in conversations
        )
        self.conversations = [turns for turns in usable if len(turns) > 1]
        if not self.conversations:
            raise ValueError(f"the trace has no conversation with two turns of under {MAX_TOKENS} tokens")
        text = random.Random(0).randbytes(_TEXT_TOKENS)
        self._text = text + text[:MAX_TOKENS]

    def prompt(self, turn: Turn, offset: int) -> bytes:
        """Return a turn's prompt. Prompts with different `offset` values share no prefix."""
        pieces = []
        for first, stop in turn.hash_ranges:
            start = (offset + first * CONVERSATION_BLOCK_TOKENS) % _TEXT_TOKENS
            pieces.append(self._text[start : start + (stop - first) * CONVERSATION_BLOCK_TOKENS])
        length = turn.input_length - turn.input_length % self._block_tokens
        return b"".join(pieces)[:length] + b"\0"


@dataclass(frozen=True)
class Message:
    """A request, which its session sends `pause` seconds after the previous reply."""

    pause: float
    prompt: bytes
    reply_tokens: int


class Session:
    """An agent that holds one conversation after another. It starts at a random turn of the trace.

    Its messages depend only on `seed`, so every system gets the same ones.
    """

    def __init__(self, corpus: Corpus, seed: str) -> None:
        self._corpus = corpus
        self._random = random.Random(seed)
        lengths = [len(turns) for turns in corpus.conversations]
        self._begin(self._random.choices(corpus.conversations, lengths)[0])
        self._next = self._random.randrange(len(self._turns))
        self._pause = self._random.uniform(0, _FIRST_ARRIVALS_SECONDS)

    def earlier_prompt(self, turns_ago: int) -> bytes | None:
        """Return the prompt `turns_ago` turns before the next message, or None if there is no such turn."""
        if turns_ago > self._next:
            return None
        return self._corpus.prompt(self._turns[self._next - turns_ago], self._offset)

    def next_message(self) -> Message:
        turn = self._turns[self._next]
        message = Message(self._pause, self._corpus.prompt(turn, self._offset), max(1, turn.output_length))
        self._next += 1
        if self._next < len(self._turns):
            self._pause = min(max(0, self._turns[self._next].t - turn.t), _MAX_PAUSE_SECONDS)
        else:
            self._begin(self._random.choice(self._corpus.conversations))
            self._pause = self._random.uniform(0, _NEXT_CONVERSATION_SECONDS)
        return message

    def _begin(self, turns: Sequence[Turn]) -> None:
        self._turns = turns
        self._next = 0
        self._offset = self._random.randrange(_TEXT_TOKENS)
