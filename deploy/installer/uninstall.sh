# shellcheck shell=bash
# The part of install-awide-cluster.sh that removes akv from a host.

# The files in which the server records its clears, and with whom it shares them. Without them, cleared blocks
# would become visible again.
readonly clear_files=(clears_watermark has_local_clears has_met_peers has_served_cluster namespace_generations)

# copy_state TARGET NAME...: copies each existing file NAME from $server_dir, reading it as the directory's
# owner.
copy_state() {
  local name
  for name in "${@:2}"; do
    [ -e "$server_dir/$name" ] || continue
    as_user "$(owner_of $server_dir)" timeout 10 cat "$server_dir/$name" | dd status=none conv=fsync of="$1/$name"
  done
}

# Replaces the server's state directory with a root-owned copy. The drives keep their blocks, so a later
# `akv serve` or installation needs the record of clears. Copying is safer than chown, because the service may
# have left links in the directory.
return_server_state() {
  local copy=$server_dir.new
  rm -rf $copy
  put_marker $copy 0755
  (umask 077 && copy_state $copy "${clear_files[@]}" wear.json)
  rm -rf --one-file-system $server_dir
  mv -T $copy $server_dir
}

# Makes root the owner of the runtime directories, and removes the service's files. The directories stay,
# because containers may have mounted them. If the service replaced /run/akv/engines with a link, the first
# iteration removes the link before root could follow it.
return_runtime_directory() {
  local directory
  for directory in /run/akv /run/akv/engines; do
    [ -d $directory ] || continue
    chown 0:0 $directory
    chmod 00755 $directory
    find $directory -mindepth 1 -maxdepth 1 -user akv-serve -exec rm -rf {} +
  done
}

return_to_root() {
  [ -z "$root" ] || return 0
  if is_service_state $server_dir && ! holds_drive $server_dir && ! has_mounts_below $server_dir; then
    act "make root the owner of $server_dir, which records the cleared namespaces" return_server_state
  fi
  if [[ $(stat -c %G /run/akv 2>/dev/null) == akv-serve || $(owner_of /run/akv/cards) == "$(uid_of akv-serve)" ]]; then
    act "make root the owner of /run/akv" return_runtime_directory
  fi
}

uninstall_all() {
  local file name
  remove_obsolete
  if with_systemd && ((changed)); then act "reload systemd" systemctl daemon-reload; fi
  if with_systemd && ((!dry_run)); then rm -f $outdated_list; fi
  for file in "$here"/systemd/*.service; do is_our_file "$units/${file##*/}" || say_foreign "$units/${file##*/}"; done
  for name in "${commands[@]}"; do is_our_link "$name" || say_foreign "$links/$name"; done
  remove $venv_list
  # The service accounts are not deleted, because they may own files that are kept.
  remove_directory $home
  if has_cards; then say "kept the cached blocks on the drives (blkdiscard erases a device)"; fi
  return_to_root
  if ((purge)); then
    for name in $gateway_settings ${gateway_settings%.yaml}; do say_foreign "$name"; done
    remove_file "$agent_config/agent.yaml"
    # Remove the settings and the list of drives last, because they specify which paths to remove and to keep.
    for name in "$agent_config/agent" "${data_dirs[@]}" "${agent_dirs[@]}" "$config"; do remove_directory "$name"; done
    if exists $server_dir/namespace_generations; then
      say "kept $server_dir, without which cleared blocks would return: remove it once the drives are erased"
    elif is_service_state $server_dir; then
      remove_state $server_dir
    else
      remove_directory $server_dir
    fi
    for name in "$serve_settings" "$serve_state"/{drives.json,serve.lock,serve.host,serve.version}; do remove "$name"; done
  elif [ -d "$root$config" ]; then
    say "kept $config, $agent_config, ${data_dirs[*]} ${agent_dirs[*]} (uninstall --purge removes what akv created)"
  fi
  ((changed)) || say "nothing to do: it is not installed"
}
