#!/bin/busybox sh
# Guest init: mounts the host's root under a RAM overlay, joins two soft-RoCE devices with a veth pair, and runs
# /run/lab/command with its output on the second serial port.
# shellcheck shell=dash
/bin/busybox mkdir -p /proc /host /changes /root /sbin /usr/bin /usr/sbin
/bin/busybox --install -s
export PATH=/bin:/sbin:/usr/bin:/usr/sbin
set -e
trap 'poweroff -f' EXIT
mount -t proc proc /proc
dmesg -n 7

while read -r module; do insmod "$module"; done </modules/order
mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000,cache=loose,ro host /host
mount -t tmpfs changes /changes
mkdir /changes/upper /changes/work
mount -t overlay -o lowerdir=/host,upperdir=/changes/upper,workdir=/changes/work root /root
mount -t proc proc /root/proc
mount -t sysfs sys /root/sys
mount -t configfs config /root/sys/kernel/config
mount -t cgroup2 cgroup /root/sys/fs/cgroup
mount -t devtmpfs dev /root/dev
mount -t tmpfs run /root/run
mkdir /root/dev/shm /root/run/lab /root/run/tmp
mount -t tmpfs shm /root/dev/shm
mount -t 9p -o trans=virtio,version=9p2000.L lab /root/run/lab
ln -s /proc/self/fd /root/dev/fd
hostname localhost

# Soft RoCE works only in the initial network namespace, where both addresses are local. The rules send each
# address's traffic in through the other end of the pair, so that taking the link down loses packets.
echo 1 >/proc/sys/net/ipv4/conf/all/accept_local
chroot /root /usr/bin/env ip -batch - <<END
link set lo up
link add roce0 mtu 4200 type veth peer name roce1 mtu 4200
address add 192.0.2.1/24 dev roce0
address add 192.0.2.2/24 dev roce1
link set roce0 up
link set roce1 up
route add 192.0.2.2 dev roce0 src 192.0.2.1 table 100
route add 192.0.2.1 dev roce1 src 192.0.2.2 table 100
rule add preference 10 iif lo lookup 100
rule add preference 20 lookup local
rule delete preference 0
END
for n in 0 1; do chroot /root /usr/bin/env rdma link add rxe$n type rxe netdev roce$n; done

stty -F /root/dev/ttyS1 raw -echo
ulimit -l unlimited
status=0
chroot /root /bin/sh /run/lab/command </root/dev/null >/root/dev/ttyS1 2>&1 || status=$?
echo $status >/root/run/lab/status
