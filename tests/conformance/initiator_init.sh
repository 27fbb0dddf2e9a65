#!/bin/busybox sh
# Guest init: loads Linux's NVMe/TCP initiator, then runs shell commands from the second serial port. Each
# command's output ends with the line "<rc CODE>".
# shellcheck shell=dash disable=SC2015  # `fail` is meant to run if any step of a chain fails
/bin/busybox mkdir -p /proc /sys /dev /sbin /tmp /usr/bin /usr/sbin
/bin/busybox --install -s
export PATH=/bin:/sbin:/usr/bin:/usr/sbin
mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t devtmpfs dev /dev
fail() { echo "GUEST FAILED: $*"; poweroff -f; }

while read -r module; do insmod "$module" || fail "$module"; done </modules/order
ip addr add 10.0.2.15/24 dev eth0 && ip link set eth0 up || fail network

stty -F /dev/ttyS1 raw -echo
exec 3<>/dev/ttyS1
echo "GUEST READY $(uname -r)"
while read -r line <&3; do
  eval "$line" >&3 2>&1
  echo "<rc $?>" >&3
done
