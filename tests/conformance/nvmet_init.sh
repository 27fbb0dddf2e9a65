#!/bin/busybox sh
# Guest init: exports two RAM-backed namespaces through nvmet, then runs shell commands from the second
# serial port. Each command's output ends with the line "<rc CODE>".
# shellcheck shell=dash disable=SC2015  # `fail` is meant to run if any step of a chain fails
/bin/busybox mkdir -p /proc /sys /dev /sbin /usr/bin /usr/sbin
/bin/busybox --install -s
export PATH=/bin:/sbin:/usr/bin:/usr/sbin
mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t devtmpfs dev /dev
fail() { echo "GUEST FAILED: $*"; poweroff -f; }
setting() { tr ' ' '\n' </proc/cmdline | sed -n "s/^lab\.$1=//p"; }

while read -r module; do
  case $module in
    */null_blk.ko) insmod "$module" nr_devices=0 ;;
    *) insmod "$module" ;;
  esac || fail "$module"
done </modules/order
mount -t configfs none /sys/kernel/config || fail configfs
ip link set lo up
ip addr add 10.0.2.15/24 dev eth0 && ip link set eth0 up && ip route add default via 10.0.2.2 || fail network

target=/sys/kernel/config/nvmet
subsystem=$target/subsystems/$(setting nqn)
port=$target/ports/1
mkdir "$subsystem" && setting serial >"$subsystem/attr_serial" || fail subsystem
echo 1 >"$subsystem/attr_allow_any_host"
for nsid in 1 2; do
  disk=/sys/kernel/config/nullb/lab$nsid
  mkdir "$disk" && echo 1 >"$disk/memory_backed" && setting megabytes >"$disk/size" &&
    echo 512 >"$disk/blocksize" && echo 0 >"$disk/irqmode" && echo 1 >"$disk/power" || fail "disk $nsid"
  device=/dev/nullb$(cat "$disk/index")
  [ -b "$device" ] || device=/dev/lab$nsid
  mkdir "$subsystem/namespaces/$nsid" && echo -n "$device" >"$subsystem/namespaces/$nsid/device_path" &&
    echo 1 >"$subsystem/namespaces/$nsid/enable" || fail "namespace $nsid"
done
mkdir "$port" && echo tcp >"$port/addr_trtype" && echo ipv4 >"$port/addr_adrfam" && echo 0.0.0.0 >"$port/addr_traddr" &&
  echo 4420 >"$port/addr_trsvcid" && ln -s "$subsystem" "$port/subsystems/" || fail port

stty -F /dev/ttyS1 raw -echo
exec 3<>/dev/ttyS1
echo "GUEST READY $(uname -r)"
while read -r line <&3; do
  eval "$line" >&3 2>&1
  echo "<rc $?>" >&3
done
