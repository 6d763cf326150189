#!/bin/busybox sh
# The first process of the guest. It starts the programs of a Kubernetes node.
set -e
/bin/busybox mkdir -p /busybox /proc /sys /run /tmp /var/log /etc/cni/net.d
/bin/busybox --install -s /busybox
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/busybox
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount --make-rshared /

# The kernel loads further modules when it needs them.
ln -sf /busybox/modprobe /sbin/modprobe
modprobe -a virtio_pci virtio_net overlay br_netfilter veth nf_conntrack
for suffix in "" -save -restore; do ln -sf xtables-nft-multi /usr/sbin/iptables$suffix; done

# These are the fixed addresses of qemu's user network.
hostname localhost
echo "127.0.0.1 localhost" >/etc/hosts
echo root:x:0:0::/:/bin/sh >/etc/passwd
echo root:x:0: >/etc/group
echo "nameserver 10.0.2.2" >/etc/resolv.conf
ip link set lo up
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 0123456789abcdef0123456789abcdef >/etc/machine-id
for number in $(seq 0 9); do mkdir -p "/volumes/$number"; done

# The plugin host-local gives each new pod the next address, so no pod returns with its old one.
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "isDefaultGateway": true, "ipMasq": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}
}]}
END
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/tools:1"
cni = {bin_dir = "/usr/lib/cni"}
END
cat >/etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.0.2.2]
clusterDomain: cluster.local
imageGCHighThresholdPercent: 100
END

# As under systemd, the node's programs share one control group. Otherwise each of their threads
# would get as much CPU time as all pods together.
mkdir /sys/fs/cgroup/system
echo $$ >/sys/fs/cgroup/system/cgroup.procs
containerd --log-level=warn &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
for image in /images/*.tar; do ctr --namespace=k8s.io images import "$image"; done
kube-proxy --kubeconfig=/etc/kubeconfig --cluster-cidr=10.244.0.0/24 --conntrack-max-per-core=0 &
# If the kubelet ends, the machine ends too.
kubelet --kubeconfig=/etc/kubeconfig --config=/etc/kubelet.yaml --node-ip=10.0.2.15
