#!/usr/bin/env bash
# Installs or uninstalls akv as a single server, or as a storage or witness host of a cluster. install-akv.sh
# is a second name for this script.
#
# Idempotent: outdated programs and units are replaced, and a setting is kept unless an option changes it. See
# docs/cluster/install.md.
set -euo pipefail
umask 022 # the services run as other users, and must be able to read the installed files

here=$(cd "$(command -p dirname "${BASH_SOURCE[0]}")" && pwd)
readonly here
readonly program=${0##*/}
readonly home=/opt/awide
readonly config=/etc/adp/awide-cluster
readonly agent_config=/etc/akv
readonly serve_settings=/etc/akv/serve.env
readonly gateway_settings=/etc/akv/gateway.yaml
readonly serve_state=/var/lib/akv
readonly links=/usr/local/bin
readonly units=/etc/systemd/system
readonly commands=(awide-cluster clustercli akv-exporter akv-control akv-dataplane akv-softcard akv-nvme akv-agent akv)
# Agent state. Model weights (/var/lib/akv/weights) are never removed.
readonly agent_dirs=(/var/lib/akv/agent /var/lib/akv/engines)
readonly server_dir=$serve_state/server
readonly state_dirs=(/var/lib/awide-cluster /var/lib/awide-exporter /var/lib/awide-prometheus)
# Directories that an option or a setting can move.
declare -rA default_dirs=([AWC_DATA_DIR]=/var/lib/etcd [AWC_LOG_DIR]=/var/log/adp
  [AWC_MONITORING_DIR]=/srv/docker/awide/monitoring)
declare -rA dir_options=([AWC_DATA_DIR]=--data-dir [AWC_LOG_DIR]=--log-dir [AWC_MONITORING_DIR]=--monitoring-dir)
readonly completion=/usr/share/bash-completion/completions/clustercli
readonly needrestart=/etc/needrestart/conf.d/akv.conf
# The variable with which each unit's programs allow plain TCP.
declare -rA plain_tcp_variables=([akv-serve.service]=AKV_SERVE_PLAIN_TCP=--allow-plain-tcp
  [awide-cluster.service]=AWC_ALLOW_PLAIN_TCP=true [akv-agent.service]=AKV_AGENT_ALLOW_PLAIN_TCP=true)
# The installer recognizes akv's files in three ways. A directory contains the file $marker, a file outside
# those directories contains the line $stamp, and a link points into a virtual environment listed in
# $venv_list.
readonly marker=created-by-akv # keep equal to MARKER in controlplane/base/files.py
readonly stamp="# Created by akv's installer, which replaces and removes only files with this line."
readonly venv_list=$serve_state/installer.venvs

action=install
root=
dry_run=0
witness=0
start=1
gateway_only=0
purge=0
insecure=0
plain_tcp= # 1, 0, or empty to keep the current setting
host=
address=
venv=
from=
drives=()
capacity=
drives_per_card=
drive_wait=
max_age=
discard_blocks=
card_addresses=()
dwpd=
group=
card_secret=
drain_seconds=120
declare -A dirs=()
cluster=0
new_secret=
changed=0

usage() {
  cat <<END
Usage: $program [install|uninstall] [options] [DRIVE...]

The DRIVEs (paths of blank block devices, files or directories) become cards, which start again after a reboot.
If you specify only drives, the host becomes a single server with a gateway. With --host or --address, or on an
existing cluster host, the cards join the cluster. If you specify no drives, the previous installation's drives are
kept. A change that would discard cached blocks needs --discard-blocks.

  --capacity SIZE        space to use on each drive (default: all of a device, up to half of the free space)
  --drives-per-card N    maximum number of drives in one card (default: as before, or 8)
  --drive-wait SECONDS   time that a card waits for a drive before starting empty without it (default: as before, or 300)
  --card-address ADDRESS IP or rdma://IP at which the cards listen; repeatable (default: as before, or --address)
  --max-age DURATION     erase every block within this time, such as 24h, 90m or 7d (default: as before, or off)
  --discard-blocks TOKEN confirm one change that discards blocks, with the token from its refusal or its alarm
  --dwpd NUMBER          drive writes per day that the drives are rated for (default: as before, or 3)
  --group NAME           group that may use this host's gateway, created if needed (default: as before, or inference)
  --card-secret FILE     the secret that all cards of the cluster share (default: create one, for the first host)
  --allow-plain-tcp      let this host's programs send blocks without TLS, on a trusted network (default: as before, or no)
  --no-allow-plain-tcp   require TLS again
  --from DIR             install from this clone or output of make dist (default: the one that contains this script)
  --venv DIR             use the programs of this virtual environment instead of creating $home/venv
  --host NAME            name of this host in the cluster (default: as before, or the machine's host name)
  --address ADDRESS      IP address at which other hosts reach this one (default: as before, or only 127.0.0.1)
  --data-dir DIR         AWC_DATA_DIR of a new cluster host, for etcd's data (default: /var/lib/etcd)
  --log-dir DIR          AWC_LOG_DIR of a new cluster host (default: /var/log/adp)
  --monitoring-dir DIR   AWC_MONITORING_DIR of a new cluster host (default: /srv/docker/awide/monitoring)
  --witness              a host without cards: run the witness exporter instead of the card exporter
  --insecure-loopback    serve without certificates, on loopback addresses only
  --drain-seconds N      time to move active dialogs off a cluster host's cards before the cards restart (default: 120)
  --no-start             restart running services, but start no others; without drives or cluster options, this
                         installs a gateway-only host without etcd
  --root DIR             only write files under DIR; start no service and create no user; needs --venv
  --dry-run              show what would be done, and do nothing
  --purge                with uninstall: also remove the settings, state, etcd data and logs that akv created
  -h, --help             show this help

Exit codes: 0 success, 1 failure, 2 usage error.
END
}

# fail CODE MESSAGE...
fail() {
  local code=$1 && shift
  echo "$program: $*" >&2
  exit "$code"
}
say() { echo "$*"; }

# act DESCRIPTION COMMAND...: prints the description and runs the command, unless --dry-run is given.
act() {
  local description=$1 && shift
  changed=1
  if ((dry_run)); then
    say "would $description"
    return
  fi
  say "$description"
  "$@"
}

# ---- options ------------------------------------------------------------------------------------------
require_value() { if [ $# -lt 2 ] || [ -z "$2" ]; then fail 2 "$1 needs a value"; fi; }

parse() {
  local name
  while [ $# -gt 0 ]; do
    case $1 in --host | --address | --witness | --insecure-loopback | --card-secret | --*-dir) cluster=1 ;; esac
    case $1 in
      install | uninstall) action=$1 ;;
      --dry-run) dry_run=1 ;;
      --witness) witness=1 ;;
      --insecure-loopback) insecure=1 ;;
      --allow-plain-tcp) plain_tcp=1 ;;
      --no-allow-plain-tcp) plain_tcp=0 ;;
      --no-start) start=0 ;;
      --purge) purge=1 ;;
      --from | --venv | --host | --address | --root | --capacity | --dwpd | --group)
        require_value "$@"
        printf -v "${1#--}" %s "$2"
        shift
        ;;
      --data-dir | --log-dir | --monitoring-dir)
        require_value "$@"
        for name in "${!dir_options[@]}"; do [ "${dir_options[$name]}" != "$1" ] || dirs[$name]=$2; done
        shift
        ;;
      --discard-blocks | --drain-seconds | --drive-wait | --drives-per-card | --max-age)
        require_value "$@"
        name=${1#--}
        printf -v "${name//-/_}" %s "$2"
        shift
        ;;
      --card-address)
        require_value "$@"
        card_addresses+=("$2")
        shift
        ;;
      --card-secret)
        require_value "$@"
        card_secret=$2
        shift
        ;;
      /* | [!-]*/*) drives+=("$1") ;;
      -h | --help)
        usage
        exit 0
        ;;
      *) fail 2 "unknown option $1; see $program --help" ;;
    esac
    shift
  done
}

is_loopback() { [[ ${address:-127.0.0.1} =~ ^(127\.|::1$) ]]; }

has_cards() {
  ((${#drives[@]})) && return
  [[ -e $root$serve_settings && "$(serve_setting AKV_SERVE_FLAGS) $(serve_setting AKV_SERVE_OPTIONS)" != *--no-drives* ]]
}

# These functions print the value of a variable, or nothing if the variable is not set.
setting() { env_value "$root$config/awide-cluster.env" "$1"; }
serve_setting() { env_value "$root$serve_settings" "$1"; }

check_dwpd() {
  has_cards || fail 2 "--dwpd requires drives; hardware cards have the setting AWC_HARDWARE_DWPD"
  [[ $dwpd =~ ^[0-9]{1,5}(\.[0-9]{1,2})?$ && $dwpd == *[1-9]* ]] ||
    fail 2 "--dwpd $dwpd is not a rating; write 0.01 to 99999, with at most two decimals"
}

# check_number OPTION VALUE MIN MAX
check_number() {
  if ! [[ $2 =~ ^(0|[1-9][0-9]{0,3})$ ]] || (($2 < $3 || $2 > $4)); then fail 2 "$1 needs a number from $3 to $4"; fi
}

check_card_options() {
  local entry
  [[ $discard_blocks =~ ^([0-9a-f]{8}(,[0-9a-f]{8})*)?$ ]] ||
    fail 2 "--discard-blocks $discard_blocks is not a token: copy it from the refusal or the alarm"
  [ -z "$drives_per_card$drive_wait${card_addresses[*]}$discard_blocks" ] || has_cards ||
    fail 2 "--drives-per-card, --drive-wait, --card-address and --discard-blocks require drives"
  [ -z "$max_age" ] || has_cards || fail 2 "--max-age requires drives; a gateway has max_age in $gateway_settings"
  [[ $max_age =~ ^(off|[0-9]+(\.[0-9]+)?[smhd])?$ ]] ||
    fail 2 "--max-age $max_age is not a duration: write a number with s, m, h or d, such as 24h, or off"
  [ -z "$drives_per_card" ] || check_number --drives-per-card "$drives_per_card" 1 32
  [ -z "$drive_wait" ] || check_number --drive-wait "$drive_wait" 1 3600
  for entry in "${card_addresses[@]}"; do
    [[ $entry =~ ^(rdma://)?([0-9]{1,3}(\.[0-9]{1,3}){3}|[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:]*)$ && ${entry#rdma://} =~ [1-9a-fA-F] ]] ||
      fail 2 "--card-address $entry is not IP or rdma://IP, with the address of one interface and no port"
  done
}

check_drive_options() {
  if ((!cluster)) && ! has_cards && runs_only_gateway_or_agent; then start=0; fi
  if ((!start && !cluster)) && ! has_cards; then gateway_only=1; fi
  if ! has_cards || [ -e "$root$config/awide-cluster.env" ]; then cluster=1; fi
  if ((${#drives[@]})); then
    [ "$action" = install ] || fail 2 "uninstall takes no drives"
    [[ $witness == 0 && $(setting AWC_WITNESS) != 1 ]] || fail 2 "a witness has no cards: omit the drives"
  else
    [ -z "$capacity" ] || fail 2 "--capacity requires drives"
  fi
  check_card_options
  [ -z "$dwpd" ] || check_dwpd
  [[ $group =~ ^[A-Za-z0-9_.@-]*$ ]] || fail 2 "--group $group is not a group name"
  [ -z "$card_secret" ] || grep -qs '^[^#]*DHHC-1:' "$card_secret" ||
    fail 2 "--card-secret $card_secret holds no secret in UTF-8: copy $config/card.secret from the first host"
}

# Fills in the entries of `dirs` that no option has set, from the existing settings or else from the defaults.
resolve_dirs() {
  local name current
  for name in "${!default_dirs[@]}"; do
    current=$(setting "$name")
    current=${current:-${default_dirs[$name]}}
    if [ -e "$root$config/awide-cluster.env" ] && [ "${dirs[$name]:-$current}" != "$current" ]; then
      fail 2 "${dir_options[$name]} is for a new host: set $name in $config/awide-cluster.env, and run this again"
    fi
    dirs[$name]=${dirs[$name]:-$current}
    [[ ${dirs[$name]} =~ ^(/[A-Za-z0-9._+:@-]+)+/?$ ]] ||
      fail 2 "$name ${dirs[$name]} is not an absolute path of letters, digits and ._+:@-"
  done
  data_dirs=("${dirs[AWC_DATA_DIR]}" "${state_dirs[@]}" "${dirs[AWC_LOG_DIR]}" "${dirs[AWC_MONITORING_DIR]}")
  # A gateway-only host does not need etcd's directories, which may belong to another program there.
  if ((gateway_only)) && [ "$action" = install ]; then data_dirs=("${state_dirs[@]}"); fi
}

# differs NAME VALUE: succeeds if VALUE is not empty and an existing installation has a different value for
# NAME.
differs() { [[ $2 != "" && -r $root$config/awide-cluster.env && $(setting "$1") != "$2" ]]; }

# Refuses the options that `update_settings` cannot apply to an earlier installation.
check_changed_options() {
  local state file=$config/awide-cluster.env
  state=$(setting AWC_STATE_DIR)
  if ((insecure)) && differs AWC_SECURITY insecure-loopback; then
    fail 2 "--insecure-loopback is for a new host, and this host uses certificates: run uninstall --purge first"
  fi
  if [ "$(setting AWC_SECURITY)" = insecure-loopback ] && ! is_loopback; then
    fail 2 "--address $address needs certificates, and this host has --insecure-loopback: run uninstall --purge first"
  fi
  if ((witness)) && has_cards && [ "$(setting AWC_WITNESS)" != 1 ]; then
    fail 2 "--witness is for a host without cards, and this host has drives: run uninstall --purge first"
  fi
  if differs AWC_ADDRESS "$address" && [ -n "$(setting AWC_LISTEN_ADDRESS)" ]; then
    fail 2 "--address cannot set both AWC_ADDRESS and AWC_LISTEN_ADDRESS: omit the option, and edit $file"
  fi
  if differs AWC_ADDRESS "$address" && ((!${#card_addresses[@]})) &&
    serve_setting AKV_SERVE_ADDRESSES | grep -qwF -- "$(setting AWC_ADDRESS)"; then
    fail 2 "--address would leave the cards at $(setting AWC_ADDRESS): also give the new list of --card-address"
  fi
  if exists "${state:-$config/state}/member.json" && { differs AWC_HOST "$host" || differs AWC_ADDRESS "$address"; }; then
    fail 2 "--host and --address cannot change while this host is in a cluster, as $(setting AWC_HOST) at" \
      "$(setting AWC_ADDRESS): first run clustercli remove_node, or uninstall --purge on a cluster's only host"
  fi
}

check_address() {
  local byte='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
  [[ $address =~ ^($byte\.){3}$byte$ || $address =~ ^([0-9a-fA-F]{0,4}:){2,7}[0-9a-fA-F.]*$ ]] ||
    fail 2 "--address $address is not a literal IPv4 or IPv6 address"
  [[ $address =~ [^0.:] ]] || fail 2 "other hosts cannot connect to --address $address: specify the address of one interface"
}

check_options() {
  [[ $root == "" || $root == /* ]] || fail 2 "--root $root is not an absolute path"
  root=${root%/}
  [[ $purge == 0 || $action == uninstall ]] || fail 2 "--purge requires uninstall"
  if [ -z "$plain_tcp" ] && is_our_file "$(plain_tcp_drop_in akv-serve.service)"; then plain_tcp=1; fi
  check_number --drain-seconds "$drain_seconds" 0 3600
  check_env_file "$root$serve_settings"
  check_env_file "$root$config/awide-cluster.env" allow_export
  check_env_file "$root$config/exporters.env"
  check_drive_options
  resolve_dirs
  [ "$action" = install ] || return 0
  [ -z "$address" ] || check_address
  [[ $host == "" || $host =~ ^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$ ]] ||
    fail 2 "--host $host is not a host name: use letters, digits, '.', '-' and '_'"
  if ((insecure)) && ! is_loopback; then
    fail 2 "--insecure-loopback serves on loopback addresses only, and --address is $address"
  fi
  [[ $root == "" || $venv != "" ]] || fail 2 "--root requires --venv"
  [[ $venv == "" || $venv == /* ]] || fail 2 "--venv $venv is not an absolute path"
  [[ $venv == "" || $from == "" ]] || fail 2 "--venv and --from are mutually exclusive"
  check_changed_options
}

check_machine() {
  [ -n "$root" ] || ((dry_run)) || [ "$(id -u)" = 0 ] || fail 1 "run it as root (or with --root DIR, or --dry-run)"
  [ "$action" = install ] || return 0
  if [ -n "$venv" ]; then
    local name
    for name in "${commands[@]}"; do
      [ -x "$venv/bin/$name" ] || fail 1 "$venv has no program $name: install the project there first"
    done
  fi
}

with_systemd() { [ -z "$root" ] && [ -d /run/systemd/system ]; }

# shellcheck source=deploy/installer/trusted-paths.sh
source "$here/installer/trusted-paths.sh"
# shellcheck source=deploy/installer/users.sh
source "$here/installer/users.sh"
# shellcheck source=deploy/installer/ownership.sh
source "$here/installer/ownership.sh"
# shellcheck source=deploy/installer/files.sh
source "$here/installer/files.sh"
# shellcheck source=deploy/installer/env-files.sh
source "$here/installer/env-files.sh"

# ---- install ------------------------------------------------------------------------------------------
# shellcheck source=deploy/installer/programs.sh
source "$here/installer/programs.sh"
# shellcheck source=deploy/installer/services.sh
source "$here/installer/services.sh"
# shellcheck source=deploy/installer/uninstall.sh
source "$here/installer/uninstall.sh"

settings_file() {
  local name=${host:-$(uname -n)}
  cat <<END
# Settings of this host's cluster service and exporters (docs/cluster/operate.md describes them).
AWC_HOST=$name
AWC_ADDRESS=${address:-127.0.0.1}
AWC_WITNESS=$witness
AWC_API_PORT=5000
AWC_EXPORTER_PORT=7891
AWC_PING_PORT=9427
AWC_DATA_DIR=${dirs[AWC_DATA_DIR]}
AWC_STATE_DIR=/var/lib/awide-cluster
AWC_LOG_DIR=${dirs[AWC_LOG_DIR]}
AWC_MONITORING_DIR=${dirs[AWC_MONITORING_DIR]}
# The command that lists this host's cards as JSON.
AWC_CARD_CLI="akv-softcard list --json"
END
  # An installation without drives or --witness follows the operator's manual, and keeps its limit of eight
  # cards.
  if has_cards || ((witness)); then
    echo "# The card limit of a cluster that this host creates."
    echo "AWC_CARD_LIMIT=64"
  fi
  if ((insecure)); then
    echo "# Without certificates, on loopback addresses only."
    echo "AWC_SECURITY=insecure-loopback"
  else
    echo "# The exporters serve HTTPS with a certificate of their own (see exporters.env)."
    echo "AWC_EXPORTER_TLS=1"
    echo "AWC_EXPORTER_TLS_DIR=/var/lib/awide-exporter"
  fi
}

exporters_file() {
  echo "# Flags of the exporters. With --tls-dir, only cluster hosts can connect, and only after this host has joined."
  if ((insecure)); then echo "AWC_EXPORTER_FLAGS="; else echo "AWC_EXPORTER_FLAGS=--tls-dir /var/lib/awide-exporter"; fi
}

install_settings() {
  local temporary
  claim $config 0755 # the operator may already have created the directory, for settings or a secret
  temporary=$(mktemp)
  settings_file >"$temporary"
  keep_or_create "$temporary" "$config/awide-cluster.env"
  rm -f "$temporary"
  keep_or_create "$here/settings/adpcli_compat.env" "$config/adpcli_compat.env"
  # The exporters' flags need a separate file, because the cluster service rejects unknown keys.
  keep_or_create <(exporters_file) "$config/exporters.env"
  [ -n "$root" ] || ((dry_run)) || chgrp -h awide "$config"/{awide-cluster,adpcli_compat,exporters}.env
}

# update_setting NAME VALUE
update_setting() {
  differs "$1" "$2" || return 0
  act "set $1=$2 in $config/awide-cluster.env" put_setting "$root$config/awide-cluster.env" "$1" "$2"
}

# Applies the options to the settings of an earlier installation.
update_settings() {
  local agent=$agent_config/agent.yaml old_line
  old_line="^address: +[\"']?$(setting AWC_ADDRESS)[\"']?(\s|$)"
  if differs AWC_ADDRESS "$address" && is_our_file $agent && grep -qE "$old_line" "$root$agent"; then
    mark_outdated akv-agent.service
    act "set address: $address in $agent" sed -i -E "s/$old_line/address: $address\1/" "$root$agent"
  elif differs AWC_ADDRESS "$address" && has_setting "$root$agent" "address: +[\"']?$(setting AWC_ADDRESS)\b"; then
    say "$agent still has the old address: set address: $address there"
  fi
  update_setting AWC_HOST "$host"
  update_setting AWC_ADDRESS "$address"
  if ((witness)); then update_setting AWC_WITNESS 1; fi
  if [ "$(setting AWC_WITNESS)" = 1 ]; then witness=1; fi
}

# Prints agent.yaml with node_id and address filled in. The operator edits the other settings.
agent_file() {
  sed -e "s/^node_id: [^ ]*/node_id: ${host:-$(uname -n)}/" -e "s/^address: [^ ]*/address: ${address:-127.0.0.1}/" \
    "$here/settings/agent.yaml"
}
install_agent_settings() {
  keep_or_create <(agent_file | stamped) "$agent_config/agent.yaml"
  # After the agent's first start, the directory is writable by the agent, and root must not create files in
  # it.
  if is_trusted "$root$agent_config/agent"; then claim $agent_config/agent 0700; fi
}

# ---- cards --------------------------------------------------------------------------------------------
# Succeeds if a running card reports a drive problem other than a slow or full drive.
has_unused_drive() {
  local owner cards
  owner=$(owner_of /run/akv/cards) || return 1
  cards=$(as_user "$owner" timeout 10 "$venv/bin/akv-softcard" list --json --state-dir "$root/run/akv/cards")
  (($(grep -c '"drive":' <<<"$cards") > $(grep -cE '"(slow|full)": true' <<<"$cards")))
}

prepare_drives() {
  [ -n "${drives[*]}$drives_per_card$max_age" ] || return 0
  if ((dry_run)); then
    act "check ${drives[*]:-the drives}, label the blank ones, and form the cards"
    return
  fi
  local list=$root$serve_state/drives.json before='' options=()
  [ ! -e "$list" ] || before=$(<"$list")
  [ -n "$root" ] || options+=(--user akv-serve)
  [ -z "$discard_blocks" ] || options+=(--discard-blocks "$discard_blocks")
  [ -z "$max_age" ] || options+=(--max-age "$max_age")
  "$venv/bin/akv" serve --prepare --dir "$root$serve_state" ${capacity:+--capacity "$capacity"} \
    ${drives_per_card:+--drives-per-card "$drives_per_card"} "${options[@]}" "${drives[@]}" ||
    fail 1 "the drives were not prepared, so no service or setting was changed"
  # An unused drive also counts as a change, because a card resumes using a dropped drive only when the unit
  # restarts.
  if [ "$(<"$list")" != "$before" ] || has_unused_drive; then changed=1; fi
}

# set_serve_setting NAME VALUE: sets a variable in serve.env. An empty VALUE leaves the variable unchanged.
set_serve_setting() {
  if [ -z "$2" ] || [ "$(serve_setting "$1")" = "$2" ]; then return; fi
  mark_outdated akv-serve.service
  act "set $1=$2 in $serve_settings" put_setting "$root$serve_settings" "$1" "$2"
}

configure_server() {
  if ! has_cards; then
    set_serve_setting AKV_SERVE_FLAGS --no-drives
  elif ((cluster)); then
    set_serve_setting AKV_SERVE_FLAGS "--cluster-dir $config"
  elif ! exists $serve_settings; then
    group=${group:-inference}
  fi
  [[ $root != "" || $group == "" ]] || add_group "$group"
  set_serve_setting AKV_SERVE_GROUP "$group"
  set_serve_setting AKV_SERVE_DWPD "$dwpd"
  set_serve_setting AKV_SERVE_DRIVE_WAIT "$drive_wait"
  set_serve_setting AKV_SERVE_ADDRESSES "${card_addresses[*]/#/--card-address }"
  # Some changes, such as a first RDMA address, are judged only when the unit starts. A token works once.
  set_serve_setting AKV_SERVE_DISCARD "${discard_blocks:+--discard-blocks $discard_blocks}"
}

create_secret() {
  local key
  key=$("$venv/bin/akv-nvme" gen-dhchap-key)
  put_file <(echo "$key") "$1" 0640
}

configure_card_secret() {
  has_cards || [ -n "$card_secret" ] || return 0
  local secret secret_is_new=0
  secret=$(setting AWC_DHCHAP_SECRET_FILE)
  if [ -z "$secret" ]; then
    secret=$config/card.secret
    act "add AWC_DHCHAP_SECRET_FILE to $config/awide-cluster.env" \
      put_setting "$root$config/awide-cluster.env" AWC_DHCHAP_SECRET_FILE "$secret"
  fi
  exists "$secret" || secret_is_new=1
  if [ -n "$card_secret" ]; then
    sync_file "$card_secret" "$secret" 0640
  elif [ ! -e "$root$secret" ]; then
    act "create $secret" create_secret "$root$secret"
    new_secret=$secret
  fi
  # Do not change the group of a secret file that the operator created outside $config.
  if [ -z "$root" ] && ((!dry_run)) && [[ $secret == "$config"/* || $secret_is_new == 1 ]]; then
    chgrp -h $secret_group "$secret"
  elif [ -z "$root" ] && [ -e "$secret" ] && [ "$(stat -Lc %G "$secret")" != $secret_group ]; then
    say "the services must be able to read $secret: give it to the group $secret_group, with mode 0640"
  fi
}

# ---- services -----------------------------------------------------------------------------------------
# Prints a unit file, with the default directories in its *Paths= lines replaced by the configured
# directories.
unit_file() {
  local name script=()
  for name in "${!dirs[@]}"; do script+=(-e "/^[A-Za-z]*Paths=/s|${default_dirs[$name]}|<$name>|"); done
  for name in "${!dirs[@]}"; do script+=(-e "s|<$name>|${dirs[$name]}|"); done
  sed "${script[@]}" "$1"
}

install_units() {
  local file
  for file in "$here"/systemd/*.service; do
    sync_stamped <(unit_file "$file") "$units/${file##*/}"
  done
}

plain_tcp_drop_in() { echo "$units/$1.d/akv-allow-plain-tcp.conf"; }

# The setting is a drop-in of each unit, and not a line in the operator's files. So remove_obsolete deletes it
# after --no-allow-plain-tcp, and in a rollback to programs that would reject it.
configure_plain_tcp() {
  local name
  if [ "$plain_tcp" = 1 ]; then
    for name in "${!plain_tcp_variables[@]}"; do
      sync_stamped <(printf '[Service]\nEnvironment=%s\n' "${plain_tcp_variables[$name]}") "$(plain_tcp_drop_in "$name")"
    done
  elif [ "$plain_tcp" = 0 ]; then
    for name in $serve_settings $gateway_settings $config/awide-cluster.env $agent_config/agent.yaml; do
      ! has_setting "$root$name" allow.plain.tcp || say "$name has its own setting for plain TCP: remove it to require TLS"
    done
  fi
}

services() {
  if has_cards; then echo akv-serve.service; fi
  ((cluster)) || return 0
  echo awide-cluster.service akv-ping-exporter.service
  if ((witness)); then echo akv-witness-exporter.service; else echo akv-card-exporter.service; fi
}
# The card and witness exporters use the same port, so the unused one must be stopped.
other_exporter() { if ((witness)); then echo akv-card-exporter.service; else echo akv-witness-exporter.service; fi; }

# The installation continues if the drain fails: only cache hits are lost, and the installation may be the fix
# for the failure.
drain_cards() {
  env -u CLUSTERCLI_HOST "$venv/bin/clustercli" drain_host --seconds "$drain_seconds" ||
    say "restarting the cards without a drain"
}

serves_cluster_cards() {
  has_cards && systemctl is-active --quiet awide-cluster.service && systemctl is-active --quiet akv-serve.service
}

drain_if_serving() {
  if ((drain_seconds)) && serves_cluster_cards; then act "drain the cards of this host" drain_cards; fi
}

install_completion() {
  local temporary
  temporary=$(mktemp)
  if ((dry_run)) && [ ! -x "$venv/bin/clustercli" ]; then
    shipped[$completion]=1
    say "would create $completion"
  elif _CLUSTERCLI_COMPLETE=source_bash "$venv/bin/clustercli" >"$temporary" && [ -s "$temporary" ]; then
    sync_stamped "$temporary" $completion
  else
    rm -f "$temporary"
    fail 1 "$venv/bin/clustercli did not print a completion script: reinstall it"
  fi
  rm -f "$temporary"
}

say_next_steps() {
  # Show akv-serve's startup output, which lists the cards and, on a single server, the engine's command.
  if has_cards && with_systemd && ((start)); then
    journalctl --sync || true
    journalctl --no-pager --output cat \
      "_SYSTEMD_INVOCATION_ID=$(systemctl show --value --property InvocationID akv-serve.service)" || true
  fi
  if ((!cluster)); then
    say "done${group:+; next: grant access to the user that runs the engine with usermod -aG $group USER, and log in again}"
    return
  fi
  if ((!gateway_only)) && [[ $(setting AWC_ADDRESS) == 127.0.0.1 && $(setting AWC_SECURITY) != insecure-loopback ]]; then
    say "no other host can reach this one at 127.0.0.1: before you form a cluster, run this again with --address IP"
  fi
  say "done; next: clustercli doctor, then clustercli create_cluster on the first host, add_node on others"
  [ -z "$new_secret" ] ||
    say "all hosts and gateways need the same card secret: pass $new_secret to the other hosts as --card-secret," \
      "or pass their secret to this host"
  has_gateway_settings || say "gateway: not started until $gateway_settings specifies the cluster (docs/cluster/gateways.md)"
  say "node agent: fill in $agent_config/agent.yaml, then systemctl enable --now akv-shards akv-agent"
}

install_cluster_host() {
  local name
  for name in "${data_dirs[@]}"; do directory "$name"; done
  install_settings
  update_settings
  install_agent_settings
  configure_card_secret
}

install_all() {
  check_ownership
  install_programs
  check_gateway_settings
  if ((cluster)); then install_etcd; fi
  install_users
  prepare_drives
  switch_programs
  local name
  grep -qsxF "$venv" "$root$venv_list" || act "update $venv_list" list_venv
  for name in "${commands[@]}"; do link "$name" "$venv"; done
  if ((cluster)); then install_cluster_host; fi
  configure_server
  install_units
  configure_plain_tcp
  sync_stamped "$here/settings/needrestart.conf" $needrestart
  install_completion
  remove_obsolete
  start_services
  remove_old_builds
  if ((!changed)); then
    say "nothing to do: the installation is complete"
  elif ((!dry_run)); then
    say_next_steps
  fi
}

trust_environment
parse "$@"
check_options
check_machine
check_origin "$@"
check_paths
lock_installer
if [ "$action" = install ]; then install_all; else uninstall_all; fi
