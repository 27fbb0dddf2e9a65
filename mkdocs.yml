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
  - Get started:
      - get-started/one-server.md
      - get-started/verify.md
      - get-started/containers-and-jobs.md
      - get-started/peers.md
      - get-started/local-cluster.md
      - get-started/three-hosts.md
  - Evaluate:
      - models.md
      - deploy/size.md
      - performance.md
      - failures.md
      - hardware-status.md
  - Connect an engine:
      - vllm.md
      - sglang.md
      - reference/client.md
  - Deploy:
      - deploy/plan.md
      - deploy/build.md
      - deploy/kubernetes.md
      - deploy/kubernetes-stacks.md
      - deploy/kubernetes-cluster.md
      - deploy/kubernetes-production.md
      - deploy/kubernetes-gateways.md
      - deploy/kubernetes-credentials.md
      - deploy/compose.md
      - deploy/volumes.md
      - deploy/install.md
      - deploy/security.md
      - deploy/threat-model.md
      - deploy/rdma.md
      - deploy/storage-server.md
      - reference/softcard.md
  - Operate:
      - operate/status.md
      - operate/clustercli.md
      - operate/cache-stats.md
      - operate/memory.md
      - operate/drives.md
      - operate/files.md
      - operate/endurance.md
      - operate/cluster.md
      - operate/upgrade.md
      - operate/health.md
      - operate/gateway.md
      - operate/tenants.md
      - operate/monitoring.md
      - operate/fleet.md
      - operate/fabrics.md
  - Respond to an incident:
      - troubleshoot/hit-ratio.md
      - troubleshoot/alerts.md
      - runbooks/repair.md
      - runbooks/kubernetes.md
      - runbooks/recovery.md
      - troubleshoot/cluster.md
      - troubleshoot/gateway.md
  - Reference:
      - reference/settings.md
      - reference/cli.md
      - reference/json.md
      - reference/python-api.md
      - reference/protocol.md
      - reference/counters.md
      - reference/nvme-conformance.md
  - Design and development:
      - design/architecture.md
      - design/placement.md
      - design/peers.md
      - design/eviction.md
      - design/memory-tier.md
      - design/local-io.md
      - design/overload.md
      - design/clears.md
      - design/decisions.md
      - design/testing.md
      - design/dependencies.md
