apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
# Only the lab can reach a kubelet.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# It has no cgroup controllers, and may not change the kernel's settings.
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
# The disk is the machine's, so it does not matter how full it is.
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
localStorageCapacityIsolation: false
