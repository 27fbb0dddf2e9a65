# shellcheck shell=bash
# The part of install-awide-cluster.sh that restarts what is outdated, and removes what a release no longer has.

# The changed units, and `programs`. The file outlives an interrupted run, but no reboot, which restarts them all.
readonly outdated_list=/run/akv-installer.outdated
outdated=()
declare -A shipped=() # the stamped files of this release

mark_outdated() {
  outdated+=("$1")
  if with_systemd && ((!dry_run)); then echo "$1" >>$outdated_list; fi
}
is_marked() { [[ " ${outdated[*]} " == *" $1 "* ]]; }

# Two runs would remove each other's builds.
lock_installer() {
  [ -z "$root" ] && ((!dry_run)) || return 0
  (umask 077 && touch /run/akv-installer.lock)
  exec 7</run/akv-installer.lock
  flock -n 7 || fail 1 "another installer is running on this host: wait for it to end"
}

# ---- obsolete files -----------------------------------------------------------------------------------
# For a template unit, stops every instance.
stop_unit() {
  systemctl stop "${1/@./@*.}"
  systemctl disable --quiet "$1"
  systemctl reset-failed "${1/@./@*.}" 2>/dev/null || true
}

remove_unit() {
  local name=$1 link
  if with_systemd; then act "stop and disable $name" stop_unit "$name"; fi
  mark_outdated "$name"
  while read -r link; do remove "$link"; done < <(find "$root$units" -type l -lname "$units/$name" -printf "$units/%P\n")
  remove "$units/$name"
}

# obsolete_files DIR FIND_TEST...: prints the stamped files that this release does not have.
obsolete_files() {
  local path
  [ -d "$root$1" ] || return 0
  while IFS= read -r path; do
    [ -n "${shipped[$1/$path]:-}" ] || ! is_our_file "$1/$path" || echo "$1/$path"
  done < <(find "$root$1/" "${@:2}" -type f -printf '%P\n' | LC_ALL=C sort)
}

# An uninstallation ships nothing. Backups, and the copy that `systemctl edit --full` makes for an instance, have the
# stamp too, but are the operator's.
remove_obsolete() {
  local path name unit_name='.*/[^@]*@?\.(service|socket|timer|path|target|slice|mount)'
  for path in $(obsolete_files $units -maxdepth 1 -regextype posix-extended -regex "$unit_name"); do
    remove_unit "${path##*/}"
  done
  for path in $(obsolete_files $units -path '*.d/*.conf'); do
    name=${path%.d/*}
    mark_outdated "${name##*/}"
    remove "$path"
  done
  for path in $(for name in {/usr/lib,/etc}/{sysusers,tmpfiles}.d; do obsolete_files "$name" -name '*.conf'; done) \
    $(obsolete_files "${needrestart%/*}" -name "${needrestart##*/}") $(obsolete_files "${completion%/*}" ! -name '*[.~]*'); do
    remove "$path"
  done
  for path in "$root$links"/*; do
    name=${path##*/}
    [[ -L $path && ($action == uninstall || " ${commands[*]} " != *" $name "*) ]] || continue
    # The operator may have linked etcdctl, or another package's program.
    [[ $name =~ ^(akv|awide|clustercli) || ! -e $path ]] || continue
    if is_our_link "$name"; then remove "$links/$name"; fi
  done
}

# ---- restarts -----------------------------------------------------------------------------------------
is_enabled_at_boot() { compgen -G "$root$units/*.wants/$1" >/dev/null; }

# An upgrade without --no-start must not make it a cluster host.
runs_only_gateway_or_agent() {
  ! is_enabled_at_boot awide-cluster.service &&
    { is_enabled_at_boot akv-serve.service || is_enabled_at_boot akv-agent.service; }
}

has_gateway_settings() { grep -qsE '^(cluster_hostname|storage_devices):' "$root$gateway_settings"; }

# A cluster host's cards start even if its gateway cannot, so the new programs read the gateway's settings first.
check_gateway_settings() {
  with_systemd && ((!dry_run)) && has_gateway_settings || return 0
  "$venv/bin/akv-control" --config $gateway_settings --print-config >/dev/null ||
    fail 1 "this release refuses $gateway_settings, so no service or setting was changed: correct it, and run this again"
}

# is_outdated UNIT_FILE
is_outdated() { is_marked "$1" || { is_marked programs && grep -qF "$links/" "$here/systemd/$1"; }; }

restart() {
  act "restart $*" systemctl restart "$@" ||
    fail 1 "$* did not start: see journalctl --unit $1, and run this again, or the installer of the last release"
}

# The units that the operator enables: akv-serve on a host without drives, the agent and Prometheus.
restart_other_units() {
  local file name others=()
  for file in "$here"/systemd/*.service; do
    name=${file##*/}
    [[ " $(services | xargs) " != *" $name "* ]] || continue
    is_outdated "$name" || continue
    if [ "$name" = akv-shards.service ]; then
      ! systemctl is-active --quiet "$name" || say "$name has changed: restart it when its engines may end"
    elif systemctl is-active --quiet "$name" || { ((start)) && is_enabled_at_boot "$name"; }; then
      others+=("$name")
    fi
  done
  ((!${#others[@]})) || restart "${others[@]}"
}

# With --no-start, only what runs already is restarted.
start_services() {
  with_systemd || return 0
  local name
  if [ -e $outdated_list ]; then
    mapfile -t -O ${#outdated[@]} outdated <$outdated_list
    changed=1
  fi
  [[ ${outdated[*]} != *.* ]] || act "reload systemd" systemctl daemon-reload
  name=$(other_exporter)
  if ((start)) && systemctl is-enabled --quiet "$name" 2>/dev/null; then
    act "stop and disable $name" systemctl disable --quiet --now "$name"
  fi
  if ((changed)); then drain_if_serving; fi
  for name in $(services); do
    if ((start)) && ! systemctl is-enabled --quiet "$name" 2>/dev/null; then
      act "enable $name" systemctl enable --quiet "$name"
    fi
    if systemctl is-active --quiet "$name"; then ((!changed)) || restart "$name"; else ((!start)) || restart "$name"; fi
  done
  restart_other_units
  ((dry_run)) || rm -f $outdated_list
}
