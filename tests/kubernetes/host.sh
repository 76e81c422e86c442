#!/usr/bin/env bash
# One host of tests/kubernetes/cluster.py: host.sh DIRECTORY NAME, in its network namespace.
# DIRECTORY has the host's etc, its disk, and cgroups: the groups that it must enter.
set -euo pipefail
home=$1 name=$2

if [[ $$ != 1 ]]; then
    # Kubelets would remove each other's cgroups, so each host sees its own groups as the root.
    while read -r group; do echo $$ >"$group/cgroup.procs"; done <"$home/cgroups"
    # Containers, their mounts and the loop device end with the first process of the PID namespace.
    exec unshare --mount --uts --ipc --cgroup --pid --kill-child --mount-proc "$0" "$@"
fi

hostname "$name"
mount -t sysfs sysfs /sys 2>/dev/null || true # shows this host's network devices
mount -t tmpfs tmpfs /sys/fs/cgroup
while IFS=: read -r _ controllers _; do
    [[ -n $controllers ]] || continue
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
done </proc/self/cgroup
mount --bind "$home/etc" /etc
umount --lazy /run/netns # the copies would keep the other hosts' namespaces alive
mount -t tmpfs tmpfs /run
mount -o loop,discard,noinit_itable "$home/disk" /var/lib
mount --bind "$home/log" /var/log

# The kubelet wants these settings of the whole machine. It gets files that have them already.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

supervise() {
    while :; do
        "$@" >>"/var/log/$1.log" 2>&1 &
        echo $! >"/run/$1.pid"
        wait $! || sleep 1
    done
}
supervise containerd &
until [[ -S /run/containerd/containerd.sock ]]; do sleep 0.2; done
supervise kubelet --config /etc/kubernetes/kubelet.json --kubeconfig /etc/kubernetes/kubeconfig "${@:3}" &
wait
