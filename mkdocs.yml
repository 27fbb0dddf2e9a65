site_name: akv
site_description: A shared KV-cache tier for LLM inference on NVMe-oF cards
site_dir: build/site
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false
extra_css: [extra.css]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: index.md
  - Guide:
      - guide/start.md
      - guide/choose.md
      - guide/vllm.md
      - guide/sglang.md
      - guide/storage.md
      - guide/service.md
      - guide/peers.md
      - guide/kubernetes.md
      - guide/monitor.md
      - guide/tenants.md
      - guide/security.md
  - Cluster:
      - cluster/install.md
      - cluster/kubernetes.md
      - cluster/gateways.md
      - cluster/operate.md
      - cluster/security.md
      - cluster/recover.md
      - cluster/differences.md
  - Fleet:
      - fleet.md
  - Reference:
      - reference/cli.md
      - reference/settings.md
      - reference/options.md
      - reference/alarms.md
      - reference/metrics.md
      - reference/json.md
      - reference/python-api.md
      - reference/models.md
      - reference/engine-limits.md
      - reference/compatibility.md
      - reference/benchmarks.md
      - reference/untested.md
  - Internals:
      - internals/architecture.md
      - internals/protocol.md
      - internals/testing.md
      - internals/release.md
