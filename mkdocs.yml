site_name: akv
site_description: A shared KV-cache tier for LLM inference on NVMe-oF cards
site_dir: build/site
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false
extra_css: [extra.css]
hooks: [tools/docs_reference.py]
markdown_extensions: [admonition, def_list, pymdownx.superfences]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [integration]
          options:
            members_order: source
            filters: ["!^_"]
            show_bases: false
            show_root_heading: true
            show_source: false
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: index.md
  - Get started:
      - get-started/local-cluster.md
      - get-started/demo.md
      - get-started/three-hosts.md
  - Engines:
      - models.md
      - vllm.md
      - sglang.md
      - lmcache.md
  - Deploy:
      - deploy/modes.md
      - deploy/sizing.md
      - deploy/images.md
      - deploy/kubernetes.md
      - deploy/install.md
      - deploy/security.md
      - deploy/card-authentication.md
      - deploy/rdma.md
      - design/hardware-status.md
  - Operate:
      - operate/operations.md
      - operate/clustercli.md
      - operate/dashboard.md
      - operate/cluster.md
      - operate/health.md
      - operate/gateway.md
      - operate/backends.md
      - operate/tenants.md
      - operate/drain.md
      - operate/monitoring.md
      - operate/fleet.md
      - operate/agent.md
      - operate/fabrics.md
      - operate/tuning.md
  - Runbooks:
      - runbooks/alarms.md
      - runbooks/lost-quorum.md
      - runbooks/backup-restore.md
      - runbooks/certificates.md
      - runbooks/etcd-nospace.md
      - runbooks/peer-connectivity.md
      - runbooks/identity-conflict.md
      - runbooks/fabric.md
  - Troubleshoot:
      - troubleshoot/alerts.md
      - troubleshoot/cluster.md
      - troubleshoot/gateway.md
      - troubleshoot/fleet.md
  - Reference:
      - reference/settings-cluster.md
      - reference/settings-gateway.md
      - reference/settings-agent.md
      - reference/cli.md
      - reference/client.md
      - reference/python-api.md
      - reference/protocol.md
      - reference/softcard.md
      - reference/nvme-conformance.md
  - Design:
      - design/architecture.md
      - design/placement.md
      - design/eviction.md
      - design/dataplane.md
      - performance.md
      - design/scale.md
      - design/testing.md
      - design/dependencies.md
      - Decisions:
          - design/decisions/README.md
          - design/decisions/packaging.md
          - design/decisions/control-plane.md
          - design/decisions/trust.md
          - design/decisions/integrity.md
          - design/decisions/io.md
          - design/decisions/operators-manual.md
