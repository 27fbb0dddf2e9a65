"""The parts that the families have in common."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from akv.cli.sizing.fields import Fields
from akv.cli.sizing.model import Heads, Layer, Model, State

MAX_CONTEXT = 1 << 40
# The size of the scale that follows each 8-bit key of DeepSeek's indexer.
SCALE_BYTES = 4


def build_model(fields: Fields, kinds: Iterable[Layer], heads: Heads, state: State | None = None) -> Model:
    """Return a model whose attention layers all have `heads`, and whose recurrent layers all have `state`."""
    layers = Counter(kinds)
    if not layers:
        raise fields.error("it has no layers with a cache")
    return Model(
        fields.model_type,
        Counter({kind: layers[kind] for kind in Layer if kind in layers}),
        heads={kind: heads for kind in layers if kind is not Layer.STATE},
        context=fields.number("max_position_embeddings", 0, MAX_CONTEXT),
        window=fields.number("sliding_window") if Layer.WINDOW in layers else 0,
        states=Counter({state: layers[Layer.STATE]} if state and Layer.STATE in layers else {}),
    )


def latent_model(fields: Fields, kinds: Iterable[Layer], state: State | None = None) -> Model:
    """Return a model whose attention layers use multi-head latent attention (MLA)."""
    has_no_positions = fields.get("qk_rope_head_dim") == 0
    positions = 0 if has_no_positions else fields.number("qk_rope_head_dim")
    model = build_model(fields, kinds, Heads(1, positions, fields.number("kv_lora_rank")), state)
    return replace(model, is_mla=True, block_multiple=128 if model.states else 1)


def parse_heads(fields: Fields) -> Heads:
    # An explicit null means one KV head per query head. An omitted field's default depends on the model type.
    is_ungrouped = fields.values.get("num_key_value_heads", 0) is None
    count = fields.number("num_attention_heads" if is_ungrouped else "num_key_value_heads")
    head_dim = fields.number("head_dim", 0)
    if not head_dim:
        head_dim = max(1, fields.number("hidden_size") // fields.number("num_attention_heads"))
    return Heads(count, head_dim, head_dim)


def interleave(fields: Fields, kind: Layer, period: int) -> list[Layer]:
    """Return layers of `kind`, with full attention at the end of each period."""
    return [kind if (number + 1) % period else Layer.FULL for number in range(fields.depth)]
