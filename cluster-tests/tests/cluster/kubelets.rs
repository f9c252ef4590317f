//! Kubelets, kube-proxy and CoreDNS of upstream run containers while replicas fail.
