#!/usr/bin/env bash
# Usage: install-etcd.sh [--check] BIN_DIR
#
# Provides etcd, etcdctl and etcdutl. BIN_DIR is the directory of the Python interpreter that runs
# awide-cluster, such as .venv/bin.
#
# Does nothing if BIN_DIR already has a supported etcd. Otherwise copies a supported etcd from PATH or, failing
# that, extracts it from a newer Debian release, using the mirror that apt is configured with. No package is
# installed, no service is started, and root is not required.
#
#   --check   change nothing; exit with 0 if BIN_DIR has a supported etcd and 1 if not
set -euo pipefail

readonly min_version=3.5.28 # keep equal to MIN_VERSION in controlplane/cluster/etcd/binary.py
readonly suites=(forky trixie)
readonly keyring=/usr/share/keyrings/debian-archive-keyring.gpg

fail() {
  echo "install-etcd.sh: $1. To install by hand, copy etcd, etcdctl and etcdutl $min_version or newer to $bin_dir." >&2
  exit 1
}

is_supported() {
  local version
  [ -x "${1}ctl" ] && [ -x "${1}utl" ] || return 1
  version=$(timeout 20 "$1" --version 2>/dev/null | sed -n 's/^etcd Version: *//p') || return 1
  [ -n "$version" ] && printf '%s\n' "$min_version" "$version" | sort --version-sort --check=quiet
}

# Extracts the packages into $work/root. apt gets private sources, lists and cache.
extract_packages() {
  local mirror suite package
  command -v apt-get >/dev/null || fail "apt-get is not available"
  # shellcheck disable=SC2016  # apt expands these
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI) $(COMPONENT)' |
    awk '$2 == "main" && $1 !~ /security/ && !found++ {print $1}')
  [ -n "$mirror" ] || fail "apt has no Debian mirror configured"
  mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
  for suite in "${suites[@]}"; do echo "deb [signed-by=$keyring] $mirror $suite main"; done >"$work/sources.list"
  local apt=(timeout 300 apt-get -qq -o "Dir::Etc::sourcelist=$work/sources.list" -o Dir::Etc::sourceparts=/dev/null
    -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work/cache" -o APT::Sandbox::User=root)
  (cd "$work" && "${apt[@]}" update && "${apt[@]}" download etcd-server etcd-client) ||
    fail "cannot download Debian's etcd packages"
  for package in "$work"/*.deb; do dpkg-deb -x "$package" "$work/root"; done
}

usage() { sed -n '2,11s/^# \{0,1\}//p' "$0"; }
case $#:${1:-} in
  1:-h | 1:--help) usage && exit 0 ;;
  2:--check) if is_supported "$2/etcd"; then exit 0; else exit 1; fi ;;
  1:[!-]*) bin_dir=$1 ;;
  *) usage >&2 && exit 2 ;;
esac
if is_supported "$bin_dir/etcd"; then exit 0; fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if on_path=$(command -v etcd) && is_supported "$on_path"; then
  source_dir=$(dirname "$on_path")
else
  extract_packages
  source_dir=$work/root/usr/bin
  is_supported "$source_dir/etcd" || fail "Debian's etcd is too old or does not run on this system"
fi

# etcd is renamed into place last, so an interrupted run is repeated in full.
for name in etcdctl etcdutl etcd; do
  install -D -m 0755 "$source_dir/$name" "$bin_dir/$name.$$"
  mv -f "$bin_dir/$name.$$" "$bin_dir/$name"
done
echo "installed etcd, etcdctl and etcdutl in $bin_dir"
