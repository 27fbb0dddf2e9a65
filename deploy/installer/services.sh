# shellcheck shell=bash
# The part of install-awide-cluster.sh that restarts outdated services, and removes obsolete files of other
# releases.

# Lists the units that have changed, and the word `programs` if the programs have. The file lets the next run
# complete the restarts of an interrupted run. It is in /run, because a reboot restarts all units anyway.
readonly outdated_list=/run/akv-installer.outdated
outdated=()
declare -A shipped=() # the stamped files of this release

mark_outdated() {
  outdated+=("$1")
  if with_systemd && ((!dry_run)); then echo "$1" >>$outdated_list; fi
}
# unit_of PATH: prints the name of the unit to which a unit file or a drop-in belongs.
unit_of() { basename "${1%.d/*.conf}"; }
is_marked() { [[ " ${outdated[*]} " == *" $1 "* ]]; }

# Allows one installer at a time, because concurrent runs would remove each other's builds.
lock_installer() {
  [ -z "$root" ] && ((!dry_run)) || return 0
  (umask 077 && touch /run/akv-installer.lock)
  exec 7</run/akv-installer.lock
  flock -n 7 || fail 1 "another installer is running on this host: wait for it to finish"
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

# Removes akv's files and links that this release does not ship. During an uninstallation, `shipped` is empty,
# so all of them are removed. The name patterns skip backups and the copy that `systemctl edit --full` makes
# for a unit instance: these files contain the stamp, but belong to the operator.
remove_obsolete() {
  local path name unit_name='.*/[^@]*@?\.(service|socket|timer|path|target|slice|mount)'
  for path in $(obsolete_files $units -maxdepth 1 -regextype posix-extended -regex "$unit_name"); do
    remove_unit "${path##*/}"
  done
  for path in $(obsolete_files $units -path '*.d/*.conf'); do
    mark_outdated "$(unit_of "$path")"
    remove "$path"
    ((dry_run)) || rmdir --ignore-fail-on-non-empty "$root${path%/*}"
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

# Detects a host that runs only a gateway or an agent. An upgrade must not start the cluster service on such a
# host, even if --no-start is omitted.
runs_only_gateway_or_agent() {
  ! is_enabled_at_boot awide-cluster.service &&
    { is_enabled_at_boot akv-serve.service || is_enabled_at_boot akv-agent.service; }
}

has_gateway_settings() { has_setting "$root$gateway_settings" "\b(cluster_hostname|storage_devices)[\"']? *:"; }

# Validates the gateway's settings with the new programs, before any restart. The restart would not reveal an
# error, because a cluster host starts its cards even if its gateway fails.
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

# Restarts the outdated units that the operator, not the installer, enables: akv-serve on a host without
# drives, the agent and Prometheus.
restart_other_units() {
  local file name others=()
  for file in "$here"/systemd/*.service; do
    name=${file##*/}
    [[ " $(services | xargs) " != *" $name "* ]] || continue
    is_outdated "$name" || continue
    if [ "$name" = akv-shards.service ]; then
      ! systemctl is-active --quiet "$name" || say "$name has changed: restart it when its engines can be stopped"
    elif systemctl is-active --quiet "$name" || { ((start)) && is_enabled_at_boot "$name"; }; then
      others+=("$name")
    fi
  done
  ((!${#others[@]})) || restart "${others[@]}"
}

# Enables and starts or restarts the services. With --no-start, only restarts the services that are already
# running.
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
