#!/usr/bin/env bash
# A second name for the installer, which also installs a single server. See install-awide-cluster.sh.
# shellcheck source=deploy/install-awide-cluster.sh
source "$(command -p dirname "${BASH_SOURCE[0]}")/install-awide-cluster.sh"
