# shellcheck shell=bash
# The part of install-awide-cluster.sh that installs the programs.

# Digest of a wheel or source tree, used to skip reinstalling unchanged programs.
source_digest() {
  if [ -f "$1" ]; then
    cat "${distributions[@]}" | sha256sum
  else
    (cd "$1" && find pyproject.toml CMakeLists.txt akvcli clustercli controlplane dataplane integration protos softcard tools/protogen.py -type f \
      -not -name '*.pyc' -not -name '*.so' -not -path 'integration/build/*' -not -path '*.egg-info/*' \
      -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
  fi
}

# Both distributions are installed by path. akv-client is optional: only `akv`, and so drives, need it.
find_distributions() {
  local client
  from=$(realpath "$from")
  distributions=("$from")
  if [ -d "$from" ]; then
    distributions+=("$from/integration")
    return
  fi
  for client in "${from%/*}"/akv_client-*.whl; do
    [ ! -f "$client" ] || distributions+=("$client")
  done
}

install_program() {
  [ -z "$venv" ] || return 0
  venv=$home/venv
  [ -n "$from" ] || from=$(dirname "$here")
  [ -f "$from" ] || [ -f "$from/pyproject.toml" ] ||
    fail 1 "$from is neither a wheel nor the project's source tree: name one with --from"
  find_distributions
  local digest
  digest=$(source_digest "$from")
  if [ "$(cat $home/source.sha256 2>/dev/null)" = "$digest" ]; then
    say "unchanged $venv"
    return
  fi
  claim $home 0755
  act "install the programs from $from into $venv" put_program "$digest"
}

# Sets `python`. A source tree needs a compiler too. If the system's will not do, a toolchain is installed in $home.
choose_toolchain() {
  local tools=$here/../tools problem="Python 3.11 or newer with venv is missing"
  if [ -d "$from" ]; then
    tools=$from/tools
    python=$("$tools/can-build") && return
    problem=$python
  else
    for python in ${AKV_PYTHON:-python3 python3.13 python3.12 python3.11}; do
      "$python" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && return
    done
  fi
  [ -x "$tools/toolchain" ] || fail 1 "$problem: install it, or run this script from a source tree"
  say "use a toolchain in $home/toolchain (1.1 GB), because $problem"
  AKV_TOOLCHAIN_HOME=$home "$tools/toolchain"
  # shellcheck source=/dev/null
  source $home/toolchain/activate
  python=$home/toolchain/bin/python
}

put_program() {
  local python
  rm -f $home/source.sha256 # so that an interrupted installation is repeated
  choose_toolchain
  [ -x "$venv/bin/python" ] || "$python" -m venv "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --upgrade --force-reinstall "${distributions[@]}"
  echo "$1" >$home/source.sha256
}

# awide-cluster finds etcd in its virtual environment. With --root nothing outside that directory is changed.
install_etcd() {
  [ -z "$root" ] || return 0
  if grep -Eqs "^[[:space:]]*(export )?AWC_ETCD_(BINARY=[\"']?/|RUNNER=[\"']?docker)" "$config/awide-cluster.env"; then
    return 0 # the settings select another etcd
  fi
  if ((gateway_only)) && [ ! -e "$venv/bin/etcd" ]; then
    say "skipped etcd, which a gateway does not need; on a cluster host, add --host or --address"
    return
  fi
  "$here/install-etcd.sh" --check "$venv/bin" || act "install etcd into $venv/bin" "$here/install-etcd.sh" "$venv/bin"
}
