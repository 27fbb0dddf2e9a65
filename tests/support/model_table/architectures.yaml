# An entry for each generative architecture of vLLM's registry. An entry is the model's config.json, in which the
# class that `model_type` names supplies all omitted fields. Add a field only if vLLM needs it, if the default
# lacks a kind of layer that the released models have, or if a run would store more than about 500 MB. These keys
# are not part of config.json:
#
#   models        The names by which users know the models. Every entry needs this key.
#   inside        The released model's class, which contains this one. The entry is that class's config.json.
#   standalone    Checkpoints name this class directly, although vLLM's code also chooses it by name.
#   like          The model type whose defaults complete the entry, if its own class is remote or lacks them.
#   text_only     Mock the tokenizer and processors, and omit the media encoders that fail to build.
#   mocks         The packages that the model imports, and that are not installed.
#   answers       By dotted name, the functions to replace, with their results. They must not shape the KV cache.
#   ranks         The tensor parallel sizes, if vLLM does not support both 1 and 2.
#   flags         The engine arguments that the model needs.
#   vllm_refuses  vLLM refuses the model with akv, so its error becomes the reason in the table.
#   not_built     The reason why the architecture cannot be tried.

shared:
  - &qwen2 {model_type: qwen2, architectures: [Qwen2ForCausalLM]}
  - &qwen3 {model_type: qwen3, architectures: [Qwen3ForCausalLM]}
  - &siglip {model_type: siglip_vision_model}
  - &mla {kv_lora_rank: 512, q_lora_rank: 1536, qk_nope_head_dim: 128, qk_rope_head_dim: 64, v_head_dim: 128}
  - &grouped_experts {n_group: 1, topk_group: 1, num_experts_per_tok: 2}
  - &bailing {<<: *grouped_experts, num_experts: 8, num_shared_experts: 1, moe_intermediate_size: 512,
    moe_shared_expert_intermediate_size: 512, norm_topk_prob: true, first_k_dense_replace: 1, use_bias: false,
    use_qkv_bias: false, embedding_dropout: 0}
  - &intern {like: llama, text_only: true, text_config: *qwen2, vision_config: *siglip, force_image_size: 448,
    downsample_ratio: 0.5, ps_version: v2, select_layer: -1}
  - &glm53 {mhc: true, mla_use_nope: true, indexer_rope_interleave: true, num_nextn_predict_layers: 1,
    scoring_func: sigmoid, topk_method: noaux_tc}
  - &inkling {use_embed_norm: true, q_bias: false, o_bias: false, gate_activation: sigmoid,
    norm_after_topk: true, use_gate_bias: true, use_global_scale: true, final_logit_softcapping: null}
  - &inkling_layers {num_hidden_layers: 6, local_layer_ids: [0, 1, 2, 3, 4]}
  - &kimi_k3 {<<: *mla, num_hidden_layers: 8, mla_use_nope: true, linear_attn_config: {num_heads: 32,
    head_dim: 128, short_conv_kernel_size: 4, kda_layers: [1, 2, 3, 5, 6, 7], full_attn_layers: [4, 8]}}
  - &lfm2 {block_dim: 2560, conv_dim: 2560, num_hidden_layers: 3, layer_types: [conv, conv, full_attention]}
  - &longcat {mla_scale_q_lora: true, mla_scale_kv_lora: true, zero_expert_type: identity}
  - &mimo2 {like: mimo_v2_flash, num_hidden_layers: 3, hybrid_layer_pattern: [0, 1, 1], moe_layer_freq: [0, 0,
    0], layer_types: null, mlp_layer_types: null, rope_parameters: null, swa_num_attention_heads: 64,
    swa_num_key_value_heads: 8, swa_head_dim: 192, swa_v_head_dim: 128, sliding_window_size: 128,
    layernorm_epsilon: 1.0e-5}
  - &minimax3 {num_hidden_layers: 4, sparse_attention_config: {sparse_index_dim: 128,
    sparse_attention_freq: [0, 0, 1, 1]}}
  - &nemotron_vl {model_type: nemotron_h_omni, text_only: true, patch_size: 16, template: null,
    ps_version: v2, image_tag_type: internvl, norm_mean: 0, norm_std: 1,
    llm_config: {architectures: [NemotronHForCausalLM], dtype: bfloat16}, force_image_size: 512,
    vision_config: {args: {}, video_temporal_patch_size: 2}}
  - &qwen4 {indexer_n_heads: 4, indexer_kv_heads: 1, indexer_head_dim: 128, indexer_budget: 2048,
    indexer_compress_ratio: 4, partial_rotary_factor: 0.25, output_gate_type: sigmoid, ple_layer_ids: [2],
    eos_token_id: 1, ngram_vocab_size_base: 1000}
  - &step3 {model_type: step3_vl, text_config: {architectures: [Step3TextForCausalLM], moe_layers_enum: "1",
    tie_word_embeddings: false}}
  - &step3p5 {use_moe_router_bias: true, need_fp32_gate: true, norm_expert_weight: true, rope_theta: 10000,
    moe_layers_enum: "1"}
  - &step5 {num_hidden_layers: 4, num_attention_heads: 64, num_attention_groups: 4, head_dim: 192,
    sliding_window: 512, sparse_config: {enabled: true}, layer_types: [full_attention, sliding_attention,
    sliding_attention, sliding_attention], moe_layers_enum: "", moe_layer_list: []}
  - &encoder_decoder {text_only: true, flags: {max_model_len: 448}}
  - &remote {not_built: "vLLM runs it through Transformers, whose release 5.19 has no class for it."}
  - &deepseek2 {<<: *grouped_experts, moe_intermediate_size: 1408}
  - &deepseek_ocr {text_only: true, language_config: {<<: *deepseek2, architectures: [DeepseekForCausalLM],
    kv_lora_rank: 0, qk_nope_head_dim: 0, qk_rope_head_dim: 0, v_head_dim: 0}}
  - &ovis {text_only: true, text_config: *qwen3, vit_config: {model_type: siglip_vision_model,
    hidden_stride: 2, temporal_patch_size: 1}, visual_vocab_size: 65536}
  - &cohere_asr {not_built: "vLLM needs files or fields that only its checkpoint has. It has cross-attention,
    like Whisper."}
  - &hy4 {num_hidden_layers: 3, layer_types: [indexed_attention, indexed_attention, indexed_attention]}
  - &mixed {num_hidden_layers: 2, layer_types: [sliding_attention, full_attention], sliding_window: 512}

architectures:
  AfmoeForCausalLM: {models: Arcee Trinity (AFMoE), model_type: afmoe, <<: *grouped_experts,
    score_func: sigmoid, route_norm: true}
  AliceAIForCausalLM: {models: Alice AI, model_type: alice_ai, like: qwen3_next,
    kda_allow_negative_eigenvalues: false, router_score_function: sigmoid, router_bias_correction: true,
    block_attn_res_block_size: 4, linear_num_key_heads: 32}
  Alpamayo2Edge: {models: Alpamayo 2 Edge, model_type: alpamayo2_edge}
  Alpamayo2Super: {models: Alpamayo 2 Super, model_type: alpamayo2_super}
  ApertusForCausalLM: {models: Apertus, model_type: apertus}
  ArceeForCausalLM: {models: Arcee AFM, model_type: arcee}
  AriaForConditionalGeneration: {models: Aria, model_type: aria, text_only: true}
  AudioFlamingo3ForConditionalGeneration: {models: Audio Flamingo 3, model_type: audioflamingo3}
  AXK1ForCausalLM: {models: A.X K1, not_built: vLLM needs Transformers 5.23 for it.}
  BagelForConditionalGeneration: {models: BAGEL, model_type: bagel}
  BailingMoeForCausalLM: {models: Ling, model_type: bailing_moe, like: llama, <<: *bailing}
  BailingMoeV2_5ForCausalLM: {models: "Ling 2.5, Ring 2.5", model_type: bailing_hybrid, like: llama,
    <<: [*bailing, *mla], layer_group_size: 4, group_norm_size: 8}
  BailingMoeV2ForCausalLM: {models: "Ling 2.0, Ring 2.0", model_type: bailing_moe, like: llama, <<: *bailing}
  BailingMoeV3ForCausalLM: {models: Ling 3 (Bailing MoE V3), model_type: bailing_hybrid, like: llama,
    <<: [*bailing, *mla], layer_group_size: 4, no_kda_lora: true, short_conv_kernel_size: 4, standalone: true}
  BailingMoeV3VLForConditionalGeneration: {models: Ling 3 VL (Bailing MoE V3), model_type: bailing_moe_v3_vl,
    text_config: {no_kda_lora: true}, standalone: true}
  BeamForCausalLM: {models: Beam, model_type: beam, num_hidden_layers: 2, layer_types: [sliding_attention,
    full_attention]}
  BeeForConditionalGeneration: {models: Bee, model_type: llava_onevision}
  Blip2ForConditionalGeneration: {models: BLIP-2, model_type: blip-2}
  BloomForCausalLM: {models: BLOOM, model_type: bloom}
  CanaryForConditionalGeneration: {models: Canary, model_type: canary, <<: *encoder_decoder,
    mocks: [torchaudio]}
  ChatGLMForConditionalGeneration: {models: ChatGLM, model_type: chatglm, original_rope: true,
    tie_word_embeddings: false}
  ChatGLMModel: {models: ChatGLM, model_type: chatglm, original_rope: true, tie_word_embeddings: false}
  Cohere2ForCausalLM: {models: "Command A, Command R7B", model_type: cohere2, num_key_value_heads: 8}
  Cohere2MoeForCausalLM: {models: Cohere 2 MoE, model_type: cohere2_moe, num_key_value_heads: 8}
  Cohere2VisionForConditionalGeneration: {models: Command A Vision, model_type: cohere2_vision,
    text_config: {num_key_value_heads: 8}}
  CohereAsrForConditionalGeneration: {models: Cohere Transcribe, <<: *cohere_asr}
  CohereAsrV2ForConditionalGeneration: {models: Cohere ASR v2, <<: *cohere_asr}
  CohereCompassForConditionalGeneration: {models: Cohere Compass, model_type: cohere_compass,
    tie_word_embeddings: true, text_config: {tie_word_embeddings: true}}
  CohereForCausalLM: {models: "Command R, Aya", model_type: cohere}
  Cosmos3EdgeForConditionalGeneration: {models: Cosmos 3 Edge, model_type: cosmos3_edge}
  Cosmos3ForConditionalGeneration: {models: Cosmos 3, model_type: cosmos3_omni}
  CwmForCausalLM: {models: Code World Model (CWM), model_type: cwm}
  DeciLMForCausalLM: {models: "Llama Nemotron Super, DeciLM", model_type: nemotron-nas, like: llama,
    num_hidden_layers: 1, block_configs: [{attention: {no_op: false, n_heads_in_group: 8}, ffn: {no_op: false,
    ffn_mult: 1}}]}
  DeepseekForCausalLM: {models: DeepSeek MoE, model_type: deepseek, like: deepseek_v3, kv_lora_rank: null,
    qk_nope_head_dim: 0, qk_rope_head_dim: 0, head_dim: null, num_attention_heads: 16,
    num_key_value_heads: 16, hidden_size: 2048}
  DeepseekOCR2ForCausalLM: {models: DeepSeek-OCR 2, model_type: deepseek_vl_v2, <<: *deepseek_ocr}
  DeepseekOCRForCausalLM: {models: DeepSeek-OCR, model_type: deepseek_vl_v2, <<: *deepseek_ocr}
  DeepseekV2ForCausalLM: {models: DeepSeek-V2, model_type: deepseek_v2, <<: *deepseek2}
  DeepseekV32ForCausalLM: {models: DeepSeek-V3.2, model_type: deepseek_v32}
  DeepseekV3ForCausalLM: {models: "DeepSeek-V3, DeepSeek-V3.1, DeepSeek-R1, Kimi K2", model_type: deepseek_v3}
  DeepseekV41ForCausalLM: {models: DeepSeek-V4.1, model_type: deepseek_v41, like: deepseek_v4,
    num_hidden_layers: 8, compress_ratios: [0, 0, 2, 2, 2, 1, 1, 1], kv_source_layer_ids: [2, 5],
    index_source_layer_ids: [2, 5, 7], layer_types: null, mlp_layer_types: null,
    rope_parameters: {rope_type: default, rope_theta: 10000}}
  DeepseekV4ForCausalLM: {models: "DeepSeek-V4, DeepSeek-V4-Flash", model_type: deepseek_v4,
    num_hidden_layers: 6, compress_ratios: [0, 0, 4, 128, 4, 128]}
  DeepseekV4ForConditionalGeneration: {models: DeepSeek-V4 with vision, model_type: deepseek_v4,
    num_hidden_layers: 6, compress_ratios: [0, 0, 4, 128, 4, 128], text_only: true, vision_n_layers: 1,
    vision_downsample_ratio: 2}
  DeepseekVLV2ForCausalLM: {models: DeepSeek-VL2, model_type: deepseek_vl_v2, text_only: true,
    language_config: *deepseek2}
  DiffusionGemmaForBlockDiffusion: {models: DiffusionGemma, model_type: diffusion_gemma}
  DomynEdgeForCausalLM: {models: Domyn Edge, model_type: domynedge, like: llama, num_hidden_layers: 2,
    position_layers: [rope, nope], window_sizes: [[512, 0], [-1, 0]]}
  DoryForCausalLM: {models: Dory, model_type: dory, ranks: [1]}
  Dots3NoteForCausalLM: {models: dots3 Note, model_type: dots3_note, text_only: true,
    answers: {vllm.models.dots3_note.nvidia.multimodal.get_hf_file_to_dict: {<|imgpad|>: 1}},
    like: deepseek_v32, num_hidden_layers: 4, layer_types: [full_attention, sliding_attention,
    sliding_attention, sliding_attention], mlp_layer_types: null, sliding_window_size: 513,
    apply_mla_qkv_lora_rescale: true, attention_gate_type: headwise, swa_attention_gate_type: headwise,
    swa_kv_lora_rank: 1024, swa_num_attention_heads: 64, swa_q_lora_rank: 1024, swa_qk_nope_head_dim: 192,
    swa_qk_rope_head_dim: 64, swa_rope_theta: 10000, swa_v_head_dim: 128}
  DotsOCRForCausalLM: {models: dots.ocr, model_type: dots_ocr, like: qwen2, text_only: true,
    vision_config: {}}
  Eagle2_5_VLForConditionalGeneration: {models: Eagle 2.5, model_type: eagle2_5_vl, like: llama, <<: *intern,
    image_token_index: 1}
  Emu3ForConditionalGeneration: {models: Emu3, model_type: emu3, text_only: true, vocabulary_map: {},
    vq_config: {num_attention_heads: 2}}
  ErgoForCausalLM: {models: Ergo, model_type: ergo, num_experts: 8, first_dense_intermediate_size: 1024,
    moe_intermediate_size: 1024, shared_intermediate_size: 1024}
  Ernie4_5_MoeForCausalLM: {models: ERNIE 4.5 MoE, model_type: ernie4_5_moe}
  Ernie4_5_VLMoeForConditionalGeneration: {models: ERNIE 4.5 VL, model_type: ernie4_5_moe_vl,
    like: ernie4_5_vl_moe_text, text_only: true, im_patch_id: 1, moe_layer_start_index: [1, 1],
    moe_layer_end_index: [27, 27], moe_num_experts: [64, 64], moe_intermediate_size: [1536, 512]}
  Ernie4_5ForCausalLM: {models: ERNIE 4.5, model_type: ernie4_5}
  Exaone4_5_ForConditionalGeneration: {models: EXAONE 4.5, model_type: exaone4_5,
    text_config: {num_key_value_heads: 8}}
  Exaone4ForCausalLM: {models: EXAONE 4, model_type: exaone4, num_key_value_heads: 8}
  ExaoneForCausalLM: {models: EXAONE 3, <<: *remote}
  ExaoneMoeForCausalLM: {models: K-EXAONE, model_type: exaone_moe, num_key_value_heads: 8}
  ExaoneMoEForCausalLM: {models: K-EXAONE, model_type: exaone_moe, num_key_value_heads: 8}
  FalconForCausalLM: {models: Falcon, model_type: falcon, num_attention_heads: 64, hidden_size: 4096}
  FalconH1ForCausalLM: {models: Falcon-H1, model_type: falcon_h1}
  FireRedASR2ForConditionalGeneration: {models: FireRedASR2, model_type: fireredasr2, like: qwen2,
    text_only: true, encoder_downsample_rate: 2, audio_encoder_conf: {idim: 80, n_layers_enc: 1, n_head: 16,
    d_model: 1280}}
  FlexOlmoForCausalLM: {models: FlexOlmo, model_type: flex_olmo}
  FlintForCausalLM: {models: Flint, not_built: "It needs FlashInfer with attention sinks,
    which vLLM rejects on the fake H100."}
  FunASRForConditionalGeneration: {models: Fun-ASR, model_type: funasr, like: qwen3, mocks: [torchaudio],
    text_only: true, audio_encoder_conf: {}, audio_adaptor_conf: {}}
  FunAudioChatForConditionalGeneration: {models: Fun-Audio-Chat, model_type: funaudiochat, text_only: true}
  Gemma2ForCausalLM: {models: Gemma 2, model_type: gemma2}
  Gemma3ForCausalLM: {models: Gemma 3, model_type: gemma3_text}
  Gemma3ForConditionalGeneration: {models: Gemma 3 with vision, model_type: gemma3}
  Gemma3nForCausalLM: {models: Gemma 3n without media, model_type: gemma3n_text}
  Gemma3nForConditionalGeneration: {models: Gemma 3n, model_type: gemma3n, text_only: true}
  Gemma4ForCausalLM: {models: Gemma 4 without media, model_type: gemma4_text, num_kv_shared_layers: 12}
  Gemma4ForConditionalGeneration: {models: Gemma 4, model_type: gemma4, vision_config: {}}
  Gemma4ForSlotDecision: {models: Gemma 4 for slot decisions, model_type: gemma4, vision_config: {},
    baseten_modeling_overrides: {attention: {full_attention: block_bidirectional, sliding_attention: causal},
    readout: slot_lm, n_slots: 8}, vllm_refuses: true}
  Gemma4UnifiedForConditionalGeneration: {models: Gemma 4 Unified, model_type: gemma4_unified,
    vision_config: {}}
  GemmaForCausalLM: {models: Gemma, model_type: gemma}
  Glm4ForCausalLM: {models: GLM-4-0414, model_type: glm4}
  Glm4MoeForCausalLM: {models: "GLM-4.5, GLM-4.6, GLM-4.7", model_type: glm4_moe, head_dim: 128}
  Glm4MoeLiteForCausalLM: {models: GLM-4.7-Flash, model_type: glm4_moe_lite, first_k_dense_replace: 1,
    num_attention_heads: 16, num_key_value_heads: 16}
  GLM4VForCausalLM: {models: GLM-4V, model_type: chatglm, original_rope: true, tie_word_embeddings: false,
    text_only: true, vision_config: {in_channels: 3, hidden_size: 1792, patch_size: 14, num_positions: 6401,
    num_hidden_layers: 0, scaling_factor: 8}}
  Glm4vForConditionalGeneration: {models: GLM-4.1V, model_type: glm4v}
  Glm4vMoeForConditionalGeneration: {models: "GLM-4.5V, GLM-4.6V", model_type: glm4v_moe,
    text_config: {head_dim: 128, use_qk_norm: false}}
  Glm5NextForCausalLM: {models: GLM-5.3-Flash, inside: Glm5NextForConditionalGeneration, model_type: glm5_next,
    text_config: *glm53}
  Glm5NextForConditionalGeneration: {models: GLM-5.3-Flash with vision, model_type: glm5_next,
    text_config: *glm53}
  GlmAsrForConditionalGeneration: {models: GLM-ASR, model_type: glmasr}
  GlmForCausalLM: {models: GLM-4, model_type: glm}
  GlmMoeDsaForCausalLM: {models: "GLM-5, GLM-5.1, GLM-5.2", model_type: glm_moe_dsa}
  GlmOcrForConditionalGeneration: {models: GLM-OCR, model_type: glm_ocr}
  GPT2LMHeadModel: {models: GPT-2, model_type: gpt2}
  GPTBigCodeForCausalLM: {models: "StarCoder, SantaCoder", model_type: gpt_bigcode}
  GPTJForCausalLM: {models: GPT-J, not_built: vLLM 0.36 cannot build it with Transformers 5.19.}
  GPTNeoXForCausalLM: {models: "GPT-NeoX, Pythia", model_type: gpt_neox}
  GptOssForCausalLM: {models: gpt-oss, model_type: gpt_oss}
  Granite4VisionForConditionalGeneration: {models: Granite 4 Vision, model_type: granite4_vision,
    text_only: true, text_config: {model_type: granite}, downsample_rate: 1/2, deepstack_layer_map: []}
  GraniteDoclingForConditionalGeneration: {models: Granite Docling, model_type: idefics3, text_only: true,
    text_config: {pad_token_id: 0}}
  GraniteForCausalLM: {models: Granite 3, model_type: granite}
  GraniteMoeForCausalLM: {models: Granite 3 MoE, model_type: granitemoe}
  GraniteMoeHybridForCausalLM: {models: Granite 4.0, model_type: granitemoehybrid, num_hidden_layers: 3,
    layer_types: [mamba, mamba, attention], num_key_value_heads: 8}
  GraniteMoeSharedForCausalLM: {models: Granite MoE Shared, model_type: granitemoeshared}
  GraniteMoeSWAForCausalLM: {models: Granite MoE SWA, model_type: granitemoe_swa}
  GraniteSpeechForConditionalGeneration: {models: Granite Speech, model_type: granite_speech}
  GraniteSpeechPlusForConditionalGeneration: {models: Granite Speech Plus, model_type: granite_speech_plus}
  GraniteSWAForCausalLM: {models: Granite SWA, model_type: granite_swa}
  H2OVLChatModel: {models: H2OVL Mississippi, model_type: h2ovl, <<: *intern}
  HCXVisionV2ForCausalLM: {models: HyperCLOVA X Vision, model_type: hyperclovax_vision_v2}
  HfMoondream: {models: Moondream 3, model_type: moondream3}
  HrmTextForCausalLM: {models: HRM-Text, model_type: hrm_text}
  HunYuanDenseV1ForCausalLM: {models: Hunyuan, model_type: hunyuan_v1_dense, head_dim: 128}
  HunYuanMoEV1ForCausalLM: {models: Hunyuan-A13B, model_type: hunyuan_v1_moe, head_dim: 128}
  HunYuanVLForConditionalGeneration: {models: HunyuanOCR, model_type: hunyuan_vl, text_only: true,
    text_config: {head_dim: 128}}
  HybridAsrForConditionalGeneration: {models: Hybrid ASR, <<: *cohere_asr}
  HyperCLOVAXForCausalLM: {models: HyperCLOVA X, model_type: hyperclovax}
  HYV3ForCausalLM: {models: HY-V3, model_type: hy_v3, first_k_dense_replace: 1, expert_hidden_dim: 1536,
    route_norm: true}
  HYV4FlashForCausalLM: {models: HY-V4-Flash, model_type: hy_v4_flash}
  HYV4FlashVLForConditionalGeneration: {models: HY-V4-Flash VL, model_type: hy_v4_flash_vl,
    text_config: {num_hidden_layers: 4, layer_types: [indexed_attention, sliding_attention, sliding_attention,
    sliding_attention]}}
  HYV4ForCausalLM: {models: HY-V4, model_type: hy_v4, <<: *hy4}
  HYV4VLForConditionalGeneration: {models: HY-V4 VL, model_type: hy_v4_vl, text_config: *hy4}
  Idefics3ForConditionalGeneration: {models: Idefics3, model_type: idefics3}
  Inkling2ForConditionalGeneration: {models: Inkling 2, model_type: inkling2, text_config: *inkling_layers}
  Inkling2LoopForConditionalGeneration: {models: Inkling 2 Loop, model_type: inkling2_loop,
    text_config: {<<: *inkling_layers, attn_res_normalize_values: true, loop_config: {core_start: 1,
    core_end: 6, num_passes: 2, gate_rank: 8, is_varloop: false}}}
  InklingForCausalLM: {models: Inkling, model_type: inkling_text, <<: [*inkling, *inkling_layers]}
  InklingForConditionalGeneration: {models: Inkling with media, model_type: inkling_mm_model, text_only: true,
    text_config: {<<: [*inkling, *inkling_layers]}}
  InternLM2ForCausalLM: {models: InternLM2, model_type: internlm2, like: llama}
  InternLM3ForCausalLM: {models: InternLM3, <<: *remote}
  InternS1ForConditionalGeneration: {models: Intern-S1, model_type: internvl}
  InternS1ProForConditionalGeneration: {models: Intern-S1-Pro, model_type: qwen3_vl_moe,
    text_config: {norm_topk_prob: true, rope_parameters: {rope_type: default, rope_theta: 10000,
    fope_init_factor: 0.5, fope_sep_head: true, num_inv_freq: 32}},
    answers: {vllm.model_executor.models.interns1_pro.get_rope: null}}
  InternS2MobiusForConditionalGeneration: {models: Intern-S2 Mobius, model_type: qwen3_5_moe,
    text_config: {num_blocks: 4}}
  InternS2PreviewForConditionalGeneration: {models: Intern-S2 Preview, model_type: qwen3_5_moe}
  InternVLChatModel: {models: "InternVL 2, InternVL 3, InternVL 3.5", model_type: internvl, <<: *intern,
    text_config: {model_type: llama, architectures: [LlamaForCausalLM]}}
  InternVLForConditionalGeneration: {models: InternVL 3 in Transformers' format, model_type: internvl}
  IQuestCoderForCausalLM: {models: IQuest-Coder, <<: *remote}
  IQuestLoopCoderForCausalLM: {models: IQuest-Coder Loop, model_type: iquestloopcoder, like: llama}
  IsaacForConditionalGeneration: {models: Isaac, model_type: isaac, text_only: true,
    answers: {vllm.model_executor.models.isaac._resolve_vision_token_id: 1}}
  Jais2ForCausalLM: {models: Jais 2, model_type: jais2}
  K2HorizonForCausalLM: {models: K2 Horizon, model_type: k2horizon, like: llama, num_experts: 0,
    mlp_only_layers: [], mova_num_experts: 0, rope_head_dim: 128, query_key_norm: false,
    attention_gate_func: null, layernorm_num_groups: 1}
  KananaVForConditionalGeneration: {models: Kanana-V, model_type: kananav, like: llama, text_only: true,
    text_config: *qwen2, vision_config: *siglip, mocks: [timm]}
  KimiK25ForConditionalGeneration: {models: Kimi K2.5, model_type: kimi_k25}
  KimiK31ForConditionalGeneration: {models: Kimi K3.1, model_type: kimi_k31, text_config: {<<: *kimi_k3,
    dsa_config: {dsa_layers: [4, 8]}}}
  KimiK3ForConditionalGeneration: {models: Kimi K3, model_type: kimi_k3, text_config: *kimi_k3}
  KimiLinearForCausalLM: {models: Kimi Linear, model_type: kimi_linear, <<: *kimi_k3}
  KimiVLForConditionalGeneration: {models: Kimi-VL, model_type: kimi_vl, text_config: *deepseek2}
  Kolibri1ForCausalLM: {models: Kolibri1, <<: *remote}
  LagunaForCausalLM: {models: Laguna, model_type: laguna, <<: *mixed}
  Lfm2ForCausalLM: {models: LFM2, model_type: lfm2, <<: *lfm2}
  Lfm2MoeForCausalLM: {models: LFM2 MoE, model_type: lfm2_moe, num_hidden_layers: 3, layer_types: [conv, conv,
    full_attention]}
  Lfm2VlForConditionalGeneration: {models: LFM2-VL, model_type: lfm2_vl, text_config: *lfm2}
  Lfm3AudioForConditionalGeneration: {models: LFM3 Audio, model_type: lfm3_audio}
  Lfm3ForCausalLM: {models: LFM3, model_type: lfm3, standalone: true}
  Lfm3OmniForConditionalGeneration: {models: LFM3 Omni, model_type: lfm3_omni}
  Lfm3VlForConditionalGeneration: {models: LFM3-VL, model_type: lfm3_vl}
  LightOnOCRForConditionalGeneration: {models: LightOnOCR, model_type: lighton_ocr, text_only: true}
  Llama4ForCausalLM: {models: Llama 4 without vision, model_type: llama4_text}
  Llama4ForConditionalGeneration: {models: "Llama 4 Scout, Llama 4 Maverick", model_type: llama4}
  Llama_Nemotron_Nano_VL: {models: Llama Nemotron Nano VL, model_type: llama_nemotron_nano_vl, <<: *intern}
  LlamaForCausalLM: {models: "Llama 2, Llama 3, Llama 3.1, Llama 3.2, Llama 3.3, Yi", model_type: llama}
  LlavaForConditionalGeneration: {models: LLaVA 1.5, model_type: llava}
  LlavaNextForConditionalGeneration: {models: LLaVA-NeXT, model_type: llava_next}
  LlavaNextVideoForConditionalGeneration: {models: LLaVA-NeXT-Video, model_type: llava_next_video}
  LlavaOnevision2ForConditionalGeneration: {models: LLaVA-OneVision 2, model_type: llavaonevision2,
    like: llama, text_only: true, text_config: *qwen3}
  LlavaOnevisionForConditionalGeneration: {models: LLaVA-OneVision, model_type: llava_onevision}
  LongcatFlashForCausalLM: {models: LongCat-Flash, model_type: longcat_flash, <<: *longcat}
  LongcatFlashNgramForCausalLM: {models: LongCat-Flash with n-grams, model_type: longcat_flash, <<: *longcat}
  Mamba2ForCausalLM: {models: "Mamba-2, Codestral Mamba", model_type: mamba2,
    flags: {enable_prefix_caching: true}}
  MellumForCausalLM: {models: Mellum, model_type: mellum, <<: *mixed}
  MiDashengLMModel: {models: MiDashengLM, model_type: midashenglm, text_only: true, mocks: [torchaudio]}
  MiMoForCausalLM: {models: MiMo, model_type: mimo, like: llama}
  MiMoV2FlashForCausalLM: {models: MiMo-V2-Flash, model_type: mimo_v2_flash, <<: *mimo2}
  MiMoV2ForCausalLM: {models: MiMo-V2, model_type: mimo_v2, <<: *mimo2}
  MiMoV2OmniForCausalLM: {models: MiMo-V2-Omni, model_type: mimo_v2, <<: *mimo2, text_only: true,
    vision_config: {}}
  MingV3ASRForConditionalGeneration: {models: Ming V3 ASR, model_type: ming_v3_asr,
    text_config: {no_kda_lora: true}, text_only: true}
  MiniCPM3ForCausalLM: {models: MiniCPM3, model_type: minicpm3}
  MiniCPM5MoEForCausalLM: {models: MiniCPM5 MoE, model_type: minicpm5_moe}
  MiniCPMForCausalLM: {models: MiniCPM, model_type: minicpm, like: llama, scale_depth: 1.4, scale_emb: 12,
    dim_model_base: 256}
  MiniCPMO: {models: MiniCPM-o, model_type: minicpmo, like: qwen2, text_only: true, version: 2.6}
  MiniCPMOcrForConditionalGeneration: {models: MiniCPM OCR, model_type: minicpmv4_6}
  MiniCPMV: {models: MiniCPM-V, model_type: minicpmv, like: qwen2, text_only: true, version: 2.6}
  MiniCPMV4_6ForConditionalGeneration: {models: MiniCPM-V 4.6, model_type: minicpmv4_6}
  MiniCPMV4_7ForConditionalGeneration: {models: MiniCPM-V 4.7, model_type: minicpmv4_7}
  MiniMaxM2ForCausalLM: {models: MiniMax-M2, model_type: minimax_m2, rotary_dim: 64, scoring_func: sigmoid}
  MiniMaxM3SparseForCausalLM: {models: MiniMax-M3, inside: MiniMaxM3SparseForConditionalGeneration,
    model_type: minimax_m3_vl, text_config: *minimax3}
  MiniMaxM3SparseForConditionalGeneration: {models: MiniMax-M3 with vision, model_type: minimax_m3_vl,
    text_config: *minimax3}
  Ministral3ForCausalLM: {models: Ministral 3, model_type: ministral3}
  Mistral3ForConditionalGeneration: {models: "Mistral Small 3.1, Mistral Small 3.2, Devstral Small 2",
    model_type: mistral3}
  MistralForCausalLM: {models: "Mistral, Magistral, Devstral", model_type: mistral}
  MistralLarge3ForCausalLM: {models: Mistral Large 3, model_type: deepseek_v3}
  MistralLarge4ForCausalLM: {models: Mistral Large 4, model_type: mistral_large_4, like: deepseek_v3,
    q_lora_rank: null, index_head_dim: 128, index_n_heads: 64, index_topk: 2048, indexer_norm_eps: 1.0e-6,
    indexer_ssmax_scaling: false, scoring_func: softmax, topk_method: null, <<: *grouped_experts}
  MixtralForCausalLM: {models: Mixtral, model_type: mixtral}
  ModernBertDecoderForCausalLM: {models: ModernBertDecoder, model_type: modernbert-decoder}
  Molmo2ForConditionalGeneration: {models: Molmo 2, model_type: molmo2, like: llama, text_only: true,
    answers: {vllm.model_executor.models.molmo2.fields: []}, image_patch_id: 1,
    text_config: {<<: *qwen3, num_hidden_layers: 48, num_key_value_heads: 4}}
  Molmo3ForConditionalGeneration: {models: Molmo 3, model_type: molmo3}
  MolmoForCausalLM: {models: Molmo, model_type: molmo, like: llama, text_only: true, embedding_size: null,
    qkv_bias: true, attention_layer_norm: false, layer_norm_eps: 1.0e-6, layer_norm_type: rms,
    norm_after: false, weight_tying: false}
  Moondream3ForCausalLM: {models: Moondream 3, model_type: moondream3}
  MoonshotKimiaForCausalLM: {models: Kimi-Audio, model_type: moonshotkimia, like: llama}
  MossAudioModel: {models: MOSS-Audio, model_type: mossaudio, like: llama}
  MossTranscribeDiarizeForConditionalGeneration: {models: MOSS Transcribe Diarize,
    model_type: mosstranscribediarize, like: llama, text_only: true, text_config: *qwen3}
  MuseGlimmerForCausalLM: {models: Muse Glimmer, model_type: muse_glimmer_text}
  MuseGlimmerForConditionalGeneration: {models: Muse Glimmer with media, model_type: muse_glimmer}
  MuseSparkForConditionalGeneration: {models: Muse Spark, model_type: muse_spark, text_only: true,
    projector_hidden_size: 64, out_hidden_size: 64, vision_config: {hidden_act: gelu,
    rope_parameters: {rope_type: axial}, layer_types: [], num_hidden_layers: 0, hidden_size: 64,
    merge_size: 1, patch_size: 14, patch_temporal: 2}, audio_config: {hidden_act: gelu, patch_sizes: [],
    depths: [], hidden_sizes: [], num_hidden_layers: 0, out_hidden_size: 4096},
    text_config: {hidden_act: silu, attention_bias: false, rope_parameters: {rope_type: default,
    rope_theta: 10000}, num_shared_experts: 0, num_hidden_layers: 2, layer_types: [sliding_attention,
    full_attention], mlp_layer_types: [dense, dense], layer_rope_theta: [10000, 0], hidden_size: 4096,
    head_dim: 128, num_attention_heads: 32, num_key_value_heads: 8, sliding_window: 2048, vocab_size: 32000,
    intermediate_size: 8192, max_position_embeddings: 131072, rms_norm_eps: 1.0e-5, post_norm_eps: 1.0e-5,
    qk_scale_factor: 1, output_multiplier: 1, final_logit_softcapping: null, tie_word_embeddings: false,
    residual_gate_temperature: 1}}
  NanbeigeForCausalLM: {models: Nanbeige, <<: *remote}
  Nemotron3_5TranscribeForConditionalGeneration: {models: Nemotron 3.5 Transcribe, model_type: nemo_speechlm,
    text_only: true}
  Nemotron4ForConditionalGeneration: {models: Nemotron 4 (Shortcut), model_type: nemotron4, like: llama,
    text_only: true, image_token_id: 1, text_config: {model_type: llama, num_hidden_layers: 4,
    num_key_value_heads: 1, layer_types: [linear_attention, full_attention, linear_attention, full_attention],
    index_topk: 2048, index_head_dim: 128, gdp_conv_kernel: 4, gdp_head_dim: 64, gdp_key_head_dim: 128,
    head_dim: 256, gdp_num_groups: 32, gdp_num_heads: 32, gdp_num_householder: 2, gdp_norm_eps: 1.0e-5,
    wide_residual_num_streams: 1, wide_residual_learned_retention: false,
    wide_residual_retention_max_forget: 0.5, residual_in_fp32: false}, mocks: [flashinfer],
    answers: {vllm.models.nemotron_shortcut.nvidia.sdsa.flashinfer_ops.missing_requirements: []}}
  NemotronForCausalLM: {models: "Nemotron-4 340B, Minitron", model_type: nemotron, num_key_value_heads: 8}
  NemotronForDecision: {models: Nemotron for decisions, model_type: nemotron, like: llama,
    flags: {max_model_len: 2048}}
  NemotronH_Nano_Omni_Reasoning_V3: {models: Nemotron 3 Nano Omni, <<: *nemotron_vl}
  NemotronH_Nano_VL_V2: {models: Nemotron Nano 2 VL, <<: *nemotron_vl}
  NemotronH_Omni_Reasoning_V3: {models: Nemotron 3 Omni, <<: *nemotron_vl}
  NemotronH_Super_Omni_Reasoning_V3: {models: Nemotron 3 Super Omni, <<: *nemotron_vl}
  NemotronHForCausalLM: {models: "Nemotron-H, Nemotron Nano 2, Nemotron 3", model_type: nemotron_h}
  NemotronHPuzzleForCausalLM: {models: Nemotron-H Puzzle, model_type: nemotron_h}
  NemotronLabsDiffusionForCausalLM: {models: Nemotron Labs Diffusion, model_type: nemotron_labs_diffusion}
  NemotronLabsDiffusionModel: {models: Nemotron Labs Diffusion, model_type: nemotron_labs_diffusion}
  NemotronParseForConditionalGeneration: {models: Nemotron Parse, model_type: nemotron_parse, like: mbart,
    <<: *encoder_decoder, encoder: null, decoder: {model_type: mbart}}
  NVLM_D: {models: NVLM-D, model_type: nvlm_d, <<: *intern}
  Olmo2ForCausalLM: {models: OLMo 2, model_type: olmo2}
  Olmo3ForCausalLM: {models: Olmo 3, model_type: olmo3, num_key_value_heads: 8}
  OlmoeForCausalLM: {models: OLMoE, model_type: olmoe}
  OlmoForCausalLM: {models: OLMo, model_type: olmo}
  OlmoHybridForCausalLM: {models: Olmo Hybrid, model_type: olmo_hybrid}
  OmniASRForConditionalGeneration: {models: OmniASR, <<: *remote}
  OpenCUAForConditionalGeneration: {models: OpenCUA, model_type: qwen2_5_vl}
  OpenVLAForActionPrediction: {models: OpenVLA, model_type: openvla, text_only: true, mocks: [timm]}
  OPTForCausalLM: {models: OPT, model_type: opt}
  OrionForCausalLM: {models: Orion, model_type: orion, like: llama}
  Ovis: {models: Ovis, model_type: ovis, text_only: true, llm_config: *qwen2}
  Ovis2_5: {models: Ovis 2.5, model_type: ovis2_5, like: llama, <<: *ovis}
  Ovis2_6_MoeForCausalLM: {models: Ovis 2.6 MoE, model_type: ovis2_6_moe, like: llama, <<: *ovis}
  Ovis2_6ForCausalLM: {models: Ovis 2.6, model_type: ovis2_6, like: llama, <<: *ovis}
  PaddleOCRVLForConditionalGeneration: {models: PaddleOCR-VL,
    not_built: vLLM 0.36 cannot build it with Transformers 5.19.}
  PaliGemmaForConditionalGeneration: {models: PaliGemma, model_type: paligemma}
  PanguEmbeddedForCausalLM: {models: openPangu Embedded, model_type: panguembedded, like: llama}
  PanguProMoEV2ForCausalLM: {models: openPangu Pro MoE v2, model_type: pangupromoev2, like: llama,
    first_k_dense_replace: 1, param_sink_number: 128, param_sink_with_value: true, qk_nope_dim: 128,
    qk_rope_dim: 64, v_channels: 128, n_routed_experts: 8, n_shared_experts: 1, moe_intermediate_size: 512,
    num_experts_per_tok: 2, norm_topk_prob: true, routed_scaling_factor: 1}
  PanguUltraMoEForCausalLM: {models: openPangu Ultra MoE, model_type: pangu_ultra_moe, like: deepseek_v3}
  Param2MoEForCausalLM: {models: Param2MoE, not_built: vLLM needs Transformers 5.25 for it.}
  Phi3ForCausalLM: {models: "Phi-3, Phi-4", model_type: phi3}
  Phi3VForCausalLM: {models: Phi-3 Vision, model_type: phi3v, like: phi3, text_only: true}
  Phi4ForCausalLMV: {models: Phi-4 Vision, model_type: phi4, like: phi3, text_only: true,
    mm_hidden_size: 1152}
  Phi4MMForCausalLM: {models: Phi-4 Multimodal, model_type: phi4mm, like: phi3, text_only: true,
    embd_layer: {audio_embd_layer: {embedding_cls: audio}}}
  PhiForCausalLM: {models: "Phi-1.5, Phi-2", model_type: phi}
  PhiMoEForCausalLM: {models: Phi-3.5 MoE, model_type: phimoe}
  PixtralForConditionalGeneration: {models: "Pixtral, and Mistral's own format with vision",
    model_type: mistral_vl, like: mistral, text_only: true, text_config: {model_type: mistral,
    architectures: [MistralForCausalLM], sliding_window: null},
    vision_config: {model_type: siglip_vision_model, rope_theta: 10000, image_token_id: 10}}
  Plamo3ForCausalLM: {models: PLaMo 3, model_type: plamo3, like: llama, num_hidden_layers: 2,
    layer_types: [sliding_attention, full_attention], sliding_window: 2048, rope_local_theta: 10000,
    interleaved_sliding_window: [2048, null], num_key_value_heads: 8}
  QianfanOCRForConditionalGeneration: {models: Qianfan-OCR, model_type: qianfan_ocr, text_only: true,
    force_image_size: 448, ps_version: v2, text_config: *qwen3}
  Qwen2_5_VLForConditionalGeneration: {models: Qwen2.5-VL, model_type: qwen2_5_vl}
  Qwen2_5OmniThinkerForConditionalGeneration: {models: Qwen2.5-Omni, model_type: qwen2_5_omni_thinker}
  Qwen2AudioForConditionalGeneration: {models: Qwen2-Audio, model_type: qwen2_audio}
  Qwen2ForCausalLM: {models: "Qwen2, Qwen2.5, QwQ", model_type: qwen2}
  Qwen2MoeForCausalLM: {models: Qwen2 MoE, model_type: qwen2_moe}
  Qwen2VLForConditionalGeneration: {models: Qwen2-VL, model_type: qwen2_vl}
  Qwen3_5ForCausalLM: {models: Qwen3.5 without vision, model_type: qwen3_5_text}
  Qwen3_5ForConditionalGeneration: {models: Qwen3.5, model_type: qwen3_5}
  Qwen3_5ForSlotDecision: {models: Qwen3.5 for slot decisions, model_type: qwen3_5,
    modeling_overrides: {attention: {full_attention: block_bidirectional, linear_attention: causal},
    readout: slot_lm, n_slots: 8}, vllm_refuses: true}
  Qwen3_5MoeForCausalLM: {models: Qwen3.5 MoE without vision, model_type: qwen3_5_moe_text}
  Qwen3_5MoeForConditionalGeneration: {models: Qwen3.5 MoE, model_type: qwen3_5_moe}
  Qwen3ASRForConditionalGeneration: {models: Qwen3-ASR, model_type: qwen3_asr, text_only: true}
  Qwen3ASRRealtimeGeneration: {models: Qwen3-ASR in real time, model_type: qwen3_asr, text_only: true}
  Qwen3ForCausalLM: {models: Qwen3, model_type: qwen3}
  Qwen3MoeForCausalLM: {models: "Qwen3 MoE, Qwen3-Coder", model_type: qwen3_moe}
  Qwen3NextForCausalLM: {models: Qwen3-Next, model_type: qwen3_next}
  Qwen3OmniMoeThinkerForConditionalGeneration: {models: Qwen3-Omni, model_type: qwen3_omni_moe_thinker,
    vision_config: {image_size: 768, apply_vit_abs_pos_embed: true}}
  Qwen3VLForConditionalGeneration: {models: Qwen3-VL, model_type: qwen3_vl}
  Qwen3VLMoeForConditionalGeneration: {models: Qwen3-VL MoE, model_type: qwen3_vl_moe,
    text_config: {norm_topk_prob: true}}
  Qwen4ExpForCausalLM: {models: Qwen4, model_type: qwen4_exp_text, <<: *qwen4}
  Qwen4ExpForConditionalGeneration: {models: Qwen4 with vision, model_type: qwen4_exp, text_config: *qwen4}
  Qwen4MoeForConditionalGeneration: {models: Qwen4 MoE, model_type: qwen4_moe, text_config: *qwen4}
  RadioMBartPrefixForCausalLM: {models: Nemotron Parse 3.5, model_type: nemotron_parse, like: llama,
    text_only: true, navit_packing: true, encoder: null, decoder: {model_type: mbart,
    causal_vision_prefix: true, add_cross_attention: false, is_encoder_decoder: false}}
  RForConditionalGeneration: {models: R-4B, model_type: llava_onevision}
  RicursiveForCausalLM: {models: Ricursive, model_type: ricursive}
  Rnj1ForCausalLM: {models: Rnj-1, model_type: gemma3_text, flags: {attention_backend: TRITON_ATTN}}
  SarvamMLAForCausalLM: {models: Sarvam MLA, <<: *remote}
  SarvamMoEForCausalLM: {models: Sarvam MoE, <<: *remote}
  SeedOssForCausalLM: {models: Seed-OSS, model_type: seed_oss}
  SkyworkR1VChatModel: {models: Skywork-R1V, model_type: skyworkr1v, <<: *intern}
  SmolLM3ForCausalLM: {models: SmolLM3, model_type: smollm3}
  SmolVLMForConditionalGeneration: {models: SmolVLM, model_type: smolvlm}
  SolarForCausalLM: {models: Solar Pro, model_type: solar, like: llama}
  StableLmForCausalLM: {models: StableLM, model_type: stablelm}
  Starcoder2ForCausalLM: {models: StarCoder2, model_type: starcoder2}
  Step1ForCausalLM: {models: Step1, model_type: step1, like: llama, flags: {attention_backend: TRITON_ATTN}}
  Step3p5ForCausalLM: {models: Step 3.5, model_type: step3p5, <<: [*step3p5, *mixed]}
  Step3p7ForConditionalGeneration: {models: Step 3.7, model_type: step3p7, text_only: true,
    text_config: {<<: [*step3p5, *mixed], architectures: [Step3p5ForCausalLM]}}
  Step3TextForCausalLM: {models: Step3, inside: Step3VLForConditionalGeneration, <<: *step3}
  Step3VLForConditionalGeneration: {models: Step3 with vision, <<: *step3}
  Step5ForCausalLM: {models: Step5, model_type: step5, vllm_refuses: true, <<: *step5}
  Step5ForConditionalGeneration: {models: Step5 with vision, model_type: step5_vl, vllm_refuses: true,
    text_config: {<<: *step5, architectures: [Step5ForCausalLM]}, standalone: true}
  StepVLForConditionalGeneration: {models: Step3-VL, model_type: stepvl, like: llama, text_only: true,
    text_config: *qwen3}
  UltravoxModel: {models: Ultravox, model_type: ultravox, text_only: true, text_config: {model_type: llama,
    architectures: [LlamaForCausalLM]}, vocab_size: 32000, standalone: true}
  UnlimitedOCR2TextForCausalLM: {models: Unlimited-OCR 2, inside: UnlimitedOCRForCausalLM,
    model_type: unlimited-ocr, vllm_refuses: true, text_only: true, language_config: {<<: *deepseek2,
    num_hidden_layers: 2, kv_lora_rank: 0, qk_nope_head_dim: 0, qk_rope_head_dim: 0, v_head_dim: 0},
    sparse_attention_config: {training_stage: dash, dash_stage0: head_cls, sparse_main_rope_mode: page2d,
    sparse_rope_mode: page2d, sparse_rope_page_span: 0, use_sparse_attention: true,
    image_bucket_constraint: true, dash_image_only: true, sparse_attention_freq: [1, 1], sparse_index_dim: 128,
    dash_sigma: 1, dash_topk_blocks: 1, sparse_local_block: 1, sparse_block_size: 128}}
  UnlimitedOCRForCausalLM: {models: Unlimited-OCR, model_type: unlimited-ocr, <<: *deepseek_ocr}
  VaultGemmaForCausalLM: {models: VaultGemma, model_type: vaultgemma}
  VibeVoiceAsrForConditionalGeneration: {models: VibeVoice-ASR, model_type: vibevoice_asr, text_only: true}
  VoxtralForConditionalGeneration: {models: Voxtral, model_type: voxtral, text_only: true,
    audio_config: {downsample_factor: 4}}
  VoxtralRealtimeGeneration: {models: Voxtral Realtime, model_type: voxtral_realtime, text_only: true,
    audio_config: {downsample_factor: 4}, text_config: {architectures: [MistralForCausalLM]}}
  WhisperForConditionalGeneration: {models: Whisper, model_type: whisper, <<: *encoder_decoder}
  YoutuForCausalLM: {models: Youtu-LLM, model_type: youtu}
  Zamba2ForCausalLM: {models: Zamba2, model_type: zamba2, num_hidden_layers: 4, layers_block_type: [mamba,
    hybrid, mamba, hybrid]}
  ZayaForCausalLM: {models: ZAYA1, model_type: zaya}
