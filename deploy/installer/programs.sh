# shellcheck shell=bash
# The part of install-awide-cluster.sh that installs the programs.
#
# Each build gets its own virtual environment, and the link $home/venv selects the active build. So an upgrade
# changes no file that a running process uses, and an incomplete build is never activated. Packages come only
# from the hash-pinned lock file. A "release" is the output of `make dist`.

tree=$(command -p dirname "$here") # a clone or a release
readonly tree
readonly builds=$home/builds
readonly lock=requirements.txt

release=   # the directory of the release to install from, if any
python=    # the interpreter of the virtual environment
toolchain= # the directory into which tools/toolchain installs Python, if the system's Python is unsuitable
build=     # the virtual environment to install into; empty with --venv

digest() { sha256sum | cut -c1-12; }
is_clone() { [ -f "$1/pyproject.toml" ]; }

# ---- releases -----------------------------------------------------------------------------------------
# verify_release DIR
verify_release() {
  local sums=$1/SHA256SUMS problems remedy="so nothing was changed: copy all of the output of make dist again"
  [ -s "$sums" ] || fail 1 "$sums is missing, $remedy"
  if ! problems=$(cd "$1" && LC_ALL=C sha256sum --check --strict --quiet SHA256SUMS 2>/dev/null); then
    problems=$(sed 's/: FAILED open or read$/ is missing/; s/: FAILED$/ has changed/' <<<"$problems" | paste -sd,)
    fail 1 "$1 does not match its SHA256SUMS (${problems:-SHA256SUMS is damaged}), $remedy"
  fi
  problems=$(cd "$1" && find -- *.whl deploy etcd wheels ! -type d 2>&1 | grep -vxFf <(cut -c67- SHA256SUMS)) || return 0
  fail 1 "$1 does not match its SHA256SUMS (not listed: $(paste -sd, <<<"$problems")), $remedy"
}

# check_origin ARGUMENT...: verifies the clone or release to install from. With --from, executes the installer
# in that directory instead, because the programs and the units must come from the same release.
check_origin() {
  local origin=${from:-$tree}
  [ "$action" = install ] || return 0
  [ -e "$origin" ] || fail 1 "--from $from does not exist: specify a clone, or the output of make dist"
  [ -d "$origin" ] || origin=$(dirname "$origin")
  origin=$(realpath "$origin")
  [[ $origin/ == "$(realpath "$tree")"/* ]] || is_trusted "$origin/deploy" "${SUDO_UID:-}" || refuse_untrusted "--from $from"
  if ! is_clone "$origin" && [[ $venv == "" || -e $origin/SHA256SUMS ]]; then verify_release "$origin"; fi
  # Sourcing the script keeps the name by which the installer was called.
  # shellcheck disable=SC2016  # the new shell expands the arguments
  [ "$origin" -ef "$tree" ] || exec bash -c 'source "$1" "${@:2}"' "$0" "$origin/deploy/install-awide-cluster.sh" "$@"
}

# Prints the Python versions for which the release has every wheel.
release_pythons() { find "$release/wheels" -name 'grpcio-*' | sed -E 's/.*-cp3([0-9]+)-.*/3.\1/'; }

# ---- the choice of a build ----------------------------------------------------------------------------
# Succeeds if the services can safely use the file at a path. Their units hide home and temporary directories,
# and they do not run as root, so the file must be world-readable.
is_for_services() {
  local path=$1
  [[ ! $path =~ ^/(home|root|run/user|tmp|var/tmp)/ && $path != "$tree"/* ]] && is_trusted "$path" || return 1
  [[ $(stat -c %A "$path") == *r?? ]] || return 1
  while path=${path%/*} && [ -n "$path" ]; do
    [[ $(stat -c %A "$path") == *[xt] ]] || return 1
  done
}

# find_python VERSION...: sets `python` to an interpreter of one of these versions that the services can run.
find_python() {
  local candidate
  local check='import ensurepip, os, sys, venv
assert "3.%d" % sys.version_info.minor in sys.argv[1:]
print(os.path.realpath(sys._base_executable))'
  for candidate in ${AKV_PYTHON:-} /usr/bin/python3 "${@/#//usr/bin/python}" "${@/#/python}" python3; do
    candidate=$(command -v "$candidate") || continue
    is_trusted "$candidate" || continue
    python=$("$candidate" -IB -c "$check" "$@" 2>/dev/null) && is_for_services "$python" && return
  done
  python=
  return 1
}

# Each version of toolchain.lock gets its own directory, because running programs may use the previous
# toolchain.
choose_toolchain() {
  toolchain=$home/toolchains/$(digest <"$tree/tools/toolchain.lock")
  python=$toolchain/toolchain/bin/python
}

# Selects the clone's dist/ if it matches the source, because a release includes all packages. If the clone's
# own build is current and has kv-spdk, that build is preferred, because the release may not have kv-spdk.
choose_release_of_clone() {
  local versions
  grep -qsxF "$("$tree/tools/source-digest")" "$tree/dist/SOURCE" || return 1
  if has_current_build && ! grep -qs 'not built' "$tree/build/release/kv-spdk.txt"; then return 1; fi
  release=$tree/dist
  verify_release "$release"
  mapfile -t versions < <(release_pythons)
  find_python "${versions[@]}" && return
  if [[ $(echo "$release"/akv_server-*.whl) == *-abi3-* ]]; then choose_toolchain && return; fi
  release=
  return 1
}

has_current_build() {
  [[ -x $tree/akv/libexec/akv-softcard && -s $tree/.venv/akv-$lock ]] &&
    grep -qsxF "$("$tree/tools/source-digest")" "$tree/build/release/source.sha256"
}

# Selects the clone's own build, if the services can run the Python version that its extension module was
# built for.
choose_build_of_clone() {
  local version
  reason="make setup-run has not built this source"
  has_current_build || return 1
  if [ -L "$tree/build/activate" ]; then choose_toolchain && return; fi
  version=$(sed -nE 's/^version(_info)? = (3\.[0-9]+).*/\2/p' "$tree/.venv/pyvenv.cfg")
  reason="the services cannot use the clone's Python $version, and the system has none with venv"
  find_python "$version"
}

# Selects the source of the programs. Sets `python`, `build` and `install_command`, which installs into
# `build`. Also sets `release` if the source is a release.
choose_programs() {
  local identity versions
  if ! is_clone "$tree"; then
    release=$tree
    mapfile -t versions < <(release_pythons | sort -V)
    find_python "${versions[@]}" ||
      fail 1 "this release needs one of Python ${versions[*]}, with venv and outside home directories: install it (python3-venv), or set AKV_PYTHON"
  fi
  if [ -n "$release" ] || choose_release_of_clone; then
    identity=$(grep -E "\.whl$| $lock$" "$release/SHA256SUMS" && echo "$python")
    install_command=("install the programs from $release" put_release)
  elif choose_build_of_clone; then
    identity=$("$tree/tools/source-digest" && echo "$python" && cat "$tree"/{dataplane/*.so,akv/libexec/*} | digest)
    install_command=("install the programs that are built in $tree" put_build "$tree")
  else
    find_python 3.{11..15} || true
    identity=$("$tree/tools/source-digest" && echo "$python")
    install_command=("compile the programs, because $reason, and install them" put_source)
  fi
  build=$builds/$(digest <<<"$identity")
}

# ---- a new build --------------------------------------------------------------------------------------
pip() { "$build/bin/python" -I -m pip --quiet --disable-pip-version-check --no-cache-dir --no-input "$@"; }

put_toolchain() {
  [ -n "$toolchain" ] || return 0
  say "use the toolchain in $toolchain (1.1 GB)"
  AKV_TOOLCHAIN_HOME=$toolchain "$tree/tools/toolchain"
  chmod -R go-w "$toolchain"
}

# put_packages LOCK WHEEL_DIR
put_packages() {
  "$python" -I -m venv "$build"
  pip install --require-hashes --no-deps --only-binary :all: --requirement "$1" ||
    fail 1 "cannot install the packages of $1, so nothing was changed: without an index, set PIP_NO_INDEX=1 and PIP_FIND_LINKS=DIR, or install the output of make dist"
  pip install --no-index --no-deps "$2"/akv_server-*.whl "$2"/akv_client-*.whl
  # Remove the packages that venv added, because the lock file does not pin them.
  pip uninstall --yes pip setuptools 2>/dev/null
}

# Installs only the release's wheels. The host's pip settings are ignored, because they could add an index or
# a constraint.
put_release() (
  put_toolchain
  unset "${!PIP_@}"
  cd "$release" || exit
  PIP_CONFIG_FILE=/dev/null PIP_NO_INDEX=1 PIP_FIND_LINKS=wheels put_packages "$release/$lock" "$release"
)

native_files() { printf '%s\n' "$build"/lib/python*/site-packages/{akv/libexec/*,dataplane/*.so}; }

# Changes the RPATH of the native files from the clone's toolchain to the installed toolchain. The new RPATH
# cannot be longer than the old one, so it points to a short link, .lib.
use_installed_libraries() {
  local file
  while read -r file; do
    ln -sfn "$toolchain/toolchain/lib" "${file%/*}/.lib"
    echo "file(RPATH_SET FILE \"$file\" NEW_RPATH \"\$ORIGIN/.lib\")"
  done < <(native_files) >"$build.work/rpath.cmake"
  "$toolchain/toolchain/bin/cmake" -P "$build.work/rpath.cmake" >/dev/null
}

# put_build CLONE
put_build() {
  put_toolchain
  "$python" -IB "$1/tools/pack_build.py" "$build.work"
  put_packages "$1/.venv/akv-$lock" "$build.work"
  [ -z "$toolchain" ] || use_installed_libraries
}

# Compiles a copy of the source, so that no root-owned files are left in the clone.
put_source() {
  local copy=$build.work/source commit choice=system problem="Python 3.11 to 3.15 with venv is missing"
  mkdir -p "$copy/build"
  tar -c -C "$tree" --anchored --exclude={./.venv,./.git,./build,./dist,./akv/libexec,./integration/build} \
    --no-anchored --exclude={'*.so','*.egg-info',__pycache__,'.*_cache'} . | tar -x -C "$copy" --no-same-owner
  if [ -z "$python" ] || ! problem=$(AKV_PYTHON=$python "$copy/tools/can-build"); then
    say "the system's toolchain cannot build akv: $problem"
    choose_toolchain
    put_toolchain
    ln -s "$toolchain/toolchain" "$copy/build/toolchain"
    choice=conda
  fi
  # Run as the clone's owner, because git refuses a repository that belongs to another user.
  commit=$(as_user "$(stat -c %u "$tree")" env HOME=/ sh "$tree/integration/commit.sh") || commit=unknown
  HOME=~root AKV_COMMIT=$commit AKV_PYTHON=$python AKV_TOOLCHAIN=$choice AKV_TOOLCHAIN_HOME=$toolchain \
    "$copy/tools/setup" run
  put_build "$copy"
}

check_build() {
  local library as_nobody=(env -C / setpriv --reuid 65534 --regid 65534 --clear-groups)
  while read -r library; do
    is_for_services "$(realpath "$library")" ||
      fail 1 "the services cannot load $library, so nothing was changed: install it under /usr/local, and build again"
  done < <(native_files | xargs -d '\n' ldd | sed -n 's|.* => \(/.*\) (0x.*|\1|p' | sort -u)
  if ! "${as_nobody[@]}" "$build/bin/akv-softcard" --version >/dev/null ||
    ! "${as_nobody[@]}" "$build/bin/python" -I -c 'import akv_client, dataplane._native, grpc'; then
    fail 1 "the new programs do not run on this host, so nothing was changed: install the output of make dist"
  fi
}

# The file `complete` is written last, so that the next run repeats an interrupted installation.
put_programs() {
  rm -rf "$build" "$build.work"
  mkdir -p "$build.work"
  trap 'rm -rf "$build" "$build.work"' EXIT
  "$@"
  check_build
  rm -rf "$build.work"
  sync --file-system "$build"
  touch "$build/complete"
  trap - EXIT
}

# Installs a new build and points `venv` to it. The services keep using the old build until switch_programs.
install_programs() {
  [ -z "$venv" ] || return 0
  local install_command reason
  choose_programs
  venv=$build
  if [ -e "$build/complete" ]; then
    say "unchanged $build"
    return
  fi
  claim $home 0755
  act "${install_command[0]} into $build" put_programs "${install_command[@]:1}"
}

# ---- etcd ---------------------------------------------------------------------------------------------
etcd_version() { "$1/etcd" --version 2>/dev/null | sed -n 's/^etcd Version: *//p' || true; }

# Links the active build's etcd into the new build, so that etcd is never downgraded, even by a rollback.
inherit_etcd() {
  local name
  [[ $build != "" && -e $home/venv/bin/.etcd.created-by-akv && ! $home/venv/bin/etcd -ef $build/bin/etcd ]] || return 0
  for name in etcdctl etcdutl etcd; do ln -f "$home/venv/bin/"{".$name.created-by-akv","$name"} "$build/bin"; done
}

# awide-cluster finds etcd in its virtual environment. With --root nothing outside that directory is changed.
install_etcd() {
  local before arguments=("$venv/bin")
  [ -z "$root" ] || return 0
  ((dry_run)) || inherit_etcd
  if [[ $(setting AWC_ETCD_BINARY) == /* || $(setting AWC_ETCD_RUNNER) == docker ]]; then
    return 0 # the settings select another etcd
  fi
  if ((gateway_only)) && [ ! -e "$venv/bin/etcd" ]; then
    say "skipped etcd, which a gateway does not need; on a cluster host, add --host or --address"
    return
  fi
  if ((dry_run)); then
    bash "$here/install-etcd.sh" --check "$venv/bin" || act "install etcd into $venv/bin"
    return
  fi
  if [ -n "$release" ]; then
    arguments=(--prefer-local "$venv/bin" "$release/etcd")
  elif [ -z "$build" ]; then
    ! bash "$here/install-etcd.sh" --check "$venv/bin" || arguments=(--prefer-local "$venv/bin")
  fi
  before=$(etcd_version "$venv/bin")
  bash "$here/install-etcd.sh" "${arguments[@]}"
  [ "$(etcd_version "$venv/bin")" != "$before" ] || return 0
  changed=1
  mark_outdated awide-cluster.service
}

# ---- the switch ---------------------------------------------------------------------------------------
put_switch() {
  ln -sfn "${build#"$home"/}" $home/venv.new
  mv -T $home/venv.new $home/venv
  sync $home
}

switch_programs() {
  [ -n "$build" ] || return 0
  venv=$home/venv
  [ ! "$venv" -ef "$build" ] || return 0
  mark_outdated programs
  act "link $venv -> $build" put_switch
}

# An engine's shim, or a command that was started by hand, may still use an old build.
remove_old_builds() {
  local old
  [ -n "$build" ] || return 0
  for old in "$builds"/*; do
    [[ -d $old && $old != "$build" ]] || continue
    if grep -qsFf <(echo "$old/") /proc/[0-9]*/{maps,cmdline}; then
      say "kept $old, which a process still uses"
    else
      act "remove $old" remove_build "$old"
    fi
  done
}
remove_build() {
  rm -f "$1/complete"
  rm -rf "$1"
}
