# shellcheck shell=bash
# The part of install-awide-cluster.sh that removes akv from a host.

# The files of dataplane/generations.py. Without these files, cleared blocks would come back.
readonly clear_files=(has_local_clears namespace_generations)

# copy_state TARGET NAME...: copies the server's files that exist, and reads them as their owner.
copy_state() {
  local name
  for name in "${@:2}"; do
    [ -e "$server_dir/$name" ] || continue
    as_user "$(owner_of $server_dir)" timeout 10 cat "$server_dir/$name" | dd status=none conv=fsync of="$1/$name"
  done
}

# The drives keep their blocks, so their latest clears stay too, for `akv serve` or the next installation. Root gets
# a copy, because the service may have left links.
return_server_state() {
  local copy=$server_dir.new
  rm -rf $copy
  put_marker $copy 0755
  (umask 077 && copy_state $copy "${clear_files[@]}" wear.json)
  ((purge)) || copy_state $copy serve.log
  rm -rf --one-file-system $server_dir
  mv -T $copy $server_dir
}

# Containers may have mounted the directories, so they stay. The first pass removes a link that a service put in place
# of the second directory.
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
    act "give $server_dir, with the clears of the drives' blocks, to root" return_server_state
  fi
  if [[ $(stat -c %G /run/akv 2>/dev/null) == akv-serve || $(owner_of /run/akv/cards) == "$(uid_of akv-serve)" ]]; then
    act "give /run/akv to root" return_runtime_directory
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
  # The users stay, because files that are kept may belong to them.
  remove_directory $home
  if has_cards; then say "kept the cached blocks on the drives (blkdiscard erases a device)"; fi
  return_to_root
  if ((purge)); then
    for name in $gateway_settings ${gateway_settings%.yaml}; do say_foreign "$name"; done
    remove_file "$agent_config/agent.yaml"
    # The settings and the list of drives go last, because they name what to remove and what to keep.
    for name in "$agent_config/agent" "${data_dirs[@]}" "${agent_dirs[@]}" "$config"; do remove_directory "$name"; done
    if exists $server_dir/namespace_generations; then
      say "kept $server_dir, without which cleared blocks would return: remove it once the drives are erased"
    elif is_service_state $server_dir; then
      remove_state $server_dir
    else
      remove_directory $server_dir
    fi
    for name in "$serve_settings" "$serve_state"/{drives.json,serve.lock}; do remove "$name"; done
  elif [ -d "$root$config" ]; then
    say "kept $config, $agent_config, ${data_dirs[*]} ${agent_dirs[*]} (uninstall --purge removes what akv created)"
  fi
  ((changed)) || say "nothing to do: it is not installed"
}
