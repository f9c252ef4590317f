//! The initial contents of the three ConfigMaps that `kubeadm join` reads. Administrators may change them afterwards.

use quilt_objects::rules::system_objects::{CLUSTER_INFO, KUBEADM_CONFIG, KUBELET_CONFIG, dns_address};
use quilt_values::well_known::KUBERNETES_VERSION;
use serde_json::{Value, json};

use super::cluster_info::{PROXY, kubeconfig};
use crate::store::directory::Cluster;

/// Returns the namespace, the name and the `data` of each ConfigMap.
pub(crate) fn initial(cluster: &Cluster, ca_pem: &str) -> [((&'static str, &'static str), Value); 3] {
    let Cluster { id, pod_cidr, service_cidr, .. } = cluster;
    let dns = dns_address(service_cidr).map(|address| address.to_string()).unwrap_or_default();
    let (major, minor) = KUBERNETES_VERSION;

    let kubeadm = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
clusterName: {id}
kubernetesVersion: v{major}.{minor}.0
controlPlaneEndpoint: {PROXY}
networking:
  dnsDomain: cluster.local
  podSubnet: {pod_cidr}
  serviceSubnet: {service_cidr}
"
    );

    let kubelet = format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  anonymous:
    enabled: false
  webhook:
    enabled: true
  x509:
    clientCAFile: /etc/kubernetes/pki/ca.crt
authorization:
  mode: Webhook
clusterDNS: [{dns}]
clusterDomain: cluster.local
rotateCertificates: true
serverTLSBootstrap: true
"
    );

    [
        (CLUSTER_INFO, json!({"kubeconfig": kubeconfig(id, PROXY, ca_pem)})),
        (KUBEADM_CONFIG, json!({"ClusterConfiguration": kubeadm})),
        (KUBELET_CONFIG, json!({"kubelet": kubelet})),
    ]
}
