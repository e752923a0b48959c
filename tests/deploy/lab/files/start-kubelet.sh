# Runs on each Kubernetes host.
systemctl start containerd
ctr --namespace k8s.io images import /images.tar
rm /images.tar

# The kubelet reads the kernel's log, which a host does not have.
[ -e /dev/kmsg ] || ln -s /dev/console /dev/kmsg
# It also wants these settings, which apply to the whole machine. Show it plain files instead.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

systemd-run --unit kubelet /opt/kubernetes/bin/kubelet --kubeconfig /etc/kubeconfig \
    --config /etc/kubelet.yaml --housekeeping-interval 50s
# With 0, it leaves the size of the machine's connection table alone.
systemd-run --unit kube-proxy /opt/kubernetes/bin/kube-proxy --kubeconfig /etc/kubeconfig \
    --cluster-cidr 10.88.0.0/16 --conntrack-max-per-core 0
