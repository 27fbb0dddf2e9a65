# shellcheck shell=bash
# The part of install-awide-cluster.sh that distinguishes akv's files from other programs' files. On a
# conflict, the installer exits before it changes anything.

exists() { [ -e "$root$1" ] || [ -L "$root$1" ]; }

# Lists the names in a directory, each ended by a null byte, except the marker and a new file system's lost+found.
entries() { find "$root$1/" -mindepth 1 -maxdepth 1 ! -name lost+found ! -name $marker -printf '%f\0'; }
has_entries() { read -r -d '' _ < <(entries "$1" 2>/dev/null); }

owner_of() { stat -c %u "$root$1" 2>/dev/null; }

# service_uid DIR: prints the uid of the service that works in one of akv's directories, or `none`.
service_uid() {
  case $1 in
    "$home" | "$config") echo none ;;
    "$agent_config/agent" | "${agent_dirs[0]}" | "${agent_dirs[1]}") uid_of akv-agent ;;
    "$server_dir") uid_of akv-serve ;;
    *) uid_of awide ;;
  esac
}

# Succeeds if akv may take over an unmarked directory: the directory is missing, is empty and owned by root,
# or is owned by the service's user. The last case arises if the directory was emptied and the service used it
# again.
is_claimable() {
  exists "$1" || return 0
  [ -d "$root$1" ] || return 1
  case $(owner_of "$1/") in
    "$(service_uid "$1")") return 0 ;;
    0 | "$EUID") [ -r "$root$1" ] && ! has_entries "$1" ;;
    *) return 1 ;;
  esac
}

# Succeeds if the directory has a marker owned by root or the service's user. Any other owner means that
# another program has taken the directory over.
is_our_directory() { [[ $(owner_of "$1/$marker") =~ ^(0|$EUID|$(service_uid "$1"))$ ]]; }

# is_our_entry DIR NAME: succeeds if the entry belongs to the marker's owner or the service's user. Files of
# other users are not akv's, even in a marked directory.
is_our_entry() { exists "$1/$2" && [[ $(owner_of "$1/$2") =~ ^($(owner_of "$1/$marker")|$(service_uid "$1"))$ ]]; }

# The state directory of `akv serve` needs no marker: it counts as akv's if the service's user owns it.
is_service_state() { [[ ! -L $root$1 && $(owner_of "$1") =~ ^(${root:+$EUID|}$(service_uid "$1"))$ ]]; }

is_our_file() { [ ! -L "$root$1" ] && grep -qsxF -e "$stamp" -e "$stamp"$'\r' "$root$1"; }

is_our_link() {
  local target
  target=$(readlink "$root$links/$1") && grep -qsxF -e "${target%"/bin/$1"}" "$root$venv_list"
}

refuse() { fail 1 "$1 was not created by akv, so nothing was changed: ${2:-remove or rename it first}"; }

# refuse_untrusted WHAT
refuse_untrusted() { fail 1 "nothing was changed, because root cannot trust $1: $distrust"; }

# The service's user may own the directory but none of its ancestors, so that the service cannot redirect the
# path.
is_trusted_directory() { is_trusted "$root$1" "" "$(service_uid "$1")"; }

# Exits if another user could modify a path that root will use. Runs before install or uninstall changes
# anything.
check_paths() {
  local path
  [ -z "$root" ] || is_trusted "$root" || refuse_untrusted "--root $root"
  for path in $links $units $sysusers $completion $needrestart $venv_list $serve_state/drives.json $serve_settings \
    $config/{awide-cluster,adpcli_compat,exporters}.env $agent_config/agent.yaml; do
    is_trusted "$root$path" || refuse_untrusted "$path"
  done
  [ "$action" = install ] || return 0
  [ -z "$card_secret" ] || is_trusted "$card_secret" "${SUDO_UID:-}" || refuse_untrusted "--card-secret $card_secret"
  (
    accept_clone "${here%/*}" "$venv"
    is_trusted_tree "${venv:-$home}" || refuse_untrusted "${venv:+--venv }${venv:-$home}"
  )
}

# check_directory DIR [REMEDY]
check_directory() {
  if is_our_directory "$1" || is_claimable "$1"; then
    is_trusted_directory "$1" || refuse_untrusted "$1"
    return
  fi
  ! exists "$1/$marker" ||
    fail 1 "$1 has akv's marker but another owner, so nothing was changed: chown -R it to root if its data is akv's${2:+, or $2}"
  refuse "$1" "${2:-}"
}

# Exits if a path that the installer uses is inside a service-owned directory, where the service could replace
# the path with a symbolic link.
check_nesting() {
  local outer inner granted=() used=()
  mapfile -t granted < <(realpath -m -- "${data_dirs[@]/#/$root}")
  mapfile -t used < <(realpath -m -- "$root"{$config/awide-cluster.env,$serve_settings,$venv_list,$home/venv})
  for outer in "${granted[@]}"; do
    for inner in "${granted[@]}" "${used[@]}"; do
      [[ $inner != "$outer"/* ]] || fail 1 "$inner is inside $outer, so nothing was changed: use separate directories"
    done
  done
}

check_cluster_directories() {
  local name remedy
  check_nesting
  for name in "${state_dirs[@]}"; do check_directory "$name"; done
  ((!gateway_only)) || return 0
  for name in AWC_DATA_DIR AWC_LOG_DIR AWC_MONITORING_DIR; do
    remedy="choose another $name with ${dir_options[$name]}"
    ! exists "$config/awide-cluster.env" || remedy="set another $name in $config/awide-cluster.env"
    check_directory "${dirs[$name]}" "$remedy"
    if [ $name = AWC_DATA_DIR ] && exists "${dirs[$name]}/member"; then
      is_our_entry "${dirs[$name]}" member || refuse "${dirs[$name]}/member" "$remedy"
    fi
  done
}

check_secret() {
  local secret
  secret=$(setting AWC_DHCHAP_SECRET_FILE)
  secret=${secret:-$config/card.secret}
  is_trusted "$root$secret" || refuse_untrusted "$secret"
  [[ $card_secret != "" && $secret != "$config"/* ]] || return 0
  ! exists "$secret" || cmp -s "$card_secret" "$root$secret" ||
    refuse "$secret" "replace it yourself, or change AWC_DHCHAP_SECRET_FILE"
}

# Exits if the installation would replace anything that akv did not create. Runs before the first change.
check_ownership() {
  local file name packaged
  [ -n "$venv" ] || check_directory $home "move it away, or install the programs elsewhere and pass --venv"
  for name in "${commands[@]}"; do
    ! exists "$links/$name" || is_our_link "$name" ||
      [ "$(readlink "$root$links/$name")" = "${venv:-$home/venv}/bin/$name" ] || refuse "$links/$name"
  done
  for file in "$here"/systemd/*.service; do
    name=${file##*/}
    ! exists "$units/$name" || is_our_file "$units/$name" || refuse "$units/$name"
    for packaged in {/usr/local,/usr,}/lib/systemd/system/"$name"; do ! exists "$packaged" || refuse "$packaged"; done
  done
  for file in $completion $needrestart; do ! exists "$file" || is_our_file "$file" || refuse "$file"; done
  for name in "${!plain_tcp_variables[@]}"; do
    [ "$plain_tcp" = 1 ] || continue
    file=$(plain_tcp_drop_in "$name")
    ! exists "$file" || is_our_file "$file" || refuse "$file"
    is_trusted "$root$file" || refuse_untrusted "$file"
  done
  check_users
  ((cluster)) || return 0
  check_cluster_directories
  check_secret
}

# claim DIR MODE: creates a directory and marks it as akv's, unless it is already marked or has foreign
# content.
claim() {
  if ! is_our_directory "$1" && is_claimable "$1"; then act "create $1/$marker" put_marker "$root$1" "$2"; fi
}
put_marker() {
  [ -d "$1" ] || install -d -m "$2" "$1"
  as_user "$(stat -c %u "$1/")" install -T -m 0644 /dev/null "$1/$marker"
  sync "$1/"
}

stamped() {
  echo "$stamp"
  cat "$@"
}
