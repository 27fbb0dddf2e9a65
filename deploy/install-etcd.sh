#!/usr/bin/env bash
# Usage: install-etcd.sh [--check] BIN_DIR
#
# Provides etcd, etcdctl and etcdutl. BIN_DIR is the directory of the Python interpreter that runs
# awide-cluster, such as .venv/bin.
#
# Does nothing if BIN_DIR already has a supported etcd. Otherwise takes the first that works: the etcd on PATH;
# on Debian, a newer release's packages from apt's mirror; etcd's own release, checked against its SHA256SUMS.
# It replaces only programs that it installed itself, installs no package, starts no service and needs no root.
#
# AKV_ETCD_MIRROR=URL downloads etcd's release from URL/vVERSION/ instead, also on Debian.
#
#   --check   change nothing; exit with 0 if BIN_DIR has a supported etcd and 1 if not
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=deploy/installer/trusted-paths.sh
source "$here/installer/trusted-paths.sh"

readonly min_version=3.5.28 # keep equal to MIN_VERSION in controlplane/cluster/etcd/binary.py
readonly release=v3.5.30
readonly releases=${AKV_ETCD_MIRROR:-https://github.com/etcd-io/etcd/releases/download}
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
  grep -qsx ID=debian /etc/os-release && command -v apt-get >/dev/null || return 1
  # shellcheck disable=SC2016  # apt expands these
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI) $(COMPONENT)' |
    awk '$2 == "main" && $1 !~ /security/ && !found++ {print $1}')
  [ -n "$mirror" ] || return 1
  mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
  for suite in "${suites[@]}"; do echo "deb [signed-by=$keyring] $mirror $suite main"; done >"$work/sources.list"
  local apt=(timeout 300 apt-get -qq -o "Dir::Etc::sourcelist=$work/sources.list" -o Dir::Etc::sourceparts=/dev/null
    -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work/cache" -o APT::Sandbox::User=root)
  (cd "$work" && "${apt[@]}" update && "${apt[@]}" download etcd-server etcd-client) || return 1
  for package in "$work"/*.deb; do dpkg-deb -x "$package" "$work/root"; done
}

# download FILE: saves a file of the release in $work. Every host of akv has Python, but not every one has curl.
download() {
  local python=$bin_dir/python
  [ -x "$python" ] || python=python3
  timeout 900 "$python" -I - "$releases/$release/$1" >"$work/$1" <<'END' && return
import shutil, sys, urllib.request
try:
    shutil.copyfileobj(urllib.request.urlopen(sys.argv[1], timeout=30), sys.stdout.buffer)
except OSError as error:
    sys.exit(str(error))
END
  fail "cannot download $1 of etcd $release; check the network, or set AKV_ETCD_MIRROR"
}

# Extracts etcd's own release into $work/release.
extract_release() {
  local archive digest
  archive=etcd-$release-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/').tar.gz
  download SHA256SUMS
  download "$archive"
  digest=$(sha256sum <"$work/$archive" | cut -d' ' -f1)
  grep -qxE "$digest [ *](\./)?$archive" "$work/SHA256SUMS" || fail "$archive does not match its published checksum"
  mkdir "$work/release"
  tar -xzf "$work/$archive" -C "$work/release" --strip-components 1 --no-same-owner || fail "cannot unpack $archive"
}

# Root runs and replaces the programs in BIN_DIR. The owner of this script is trusted with that.
check_bin_dir() {
  local name
  accept_clone "${here%/*}" "$(realpath -ms "$bin_dir")"
  for name in etcd etcdctl etcdutl python; do
    is_trusted "$bin_dir/$name" "$(stat -c %u "$here")" && continue
    echo "install-etcd.sh: nothing was changed, because root cannot trust $bin_dir: $distrust" >&2
    exit 1
  done
}

is_trusted_release() { is_trusted "$1" && is_trusted "${1}ctl" && is_trusted "${1}utl"; }

usage() { sed -n '2,13s/^# \{0,1\}//p' "$0"; }
case $#:${1:-} in
  1:-h | 1:--help) usage && exit 0 ;;
  2:--check) bin_dir=$2 ;;
  1:[!-]*) bin_dir=$1 ;;
  *) usage >&2 && exit 2 ;;
esac
trust_environment
check_bin_dir
if is_supported "$bin_dir/etcd"; then exit 0; fi
[ "$1" != --check ] || exit 1

# The same markers as claim_files() in controlplane/base/files.py.
for name in etcd etcdctl etcdutl; do
  if [[ -e $bin_dir/$name || -L $bin_dir/$name ]] && [ ! -e "$bin_dir/.$name.created-by-akv" ]; then
    fail "$bin_dir/$name was not installed by akv: remove it, or set AWC_ETCD_BINARY to another etcd"
  fi
done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if on_path=$(command -v etcd) && is_trusted_release "$on_path" && is_supported "$on_path"; then
  source_dir=$(dirname "$on_path")
elif [ -z "${AKV_ETCD_MIRROR:-}" ] && extract_packages && is_supported "$work/root/usr/bin/etcd"; then
  source_dir=$work/root/usr/bin
else
  extract_release
  source_dir=$work/release
  is_supported "$source_dir/etcd" || fail "etcd $release does not run on this system"
fi

# etcd is renamed into place last, so an interrupted run is repeated in full.
for name in etcdctl etcdutl etcd; do
  install -DT -m 0755 "$source_dir/$name" "$bin_dir/$name.$$"
  touch "$bin_dir/.$name.created-by-akv"
  mv -fT "$bin_dir/$name.$$" "$bin_dir/$name"
done
echo "installed etcd, etcdctl and etcdutl in $bin_dir"
