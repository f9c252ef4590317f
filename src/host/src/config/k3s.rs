//! What takes the place of each flag of `k3s server` and `k3s agent`, for the errors about unknown flags, keys and
//! variables.

use super::file::simplify;

/// The flags of k3s, separated by spaces, with advice. A name that ends with `*` stands for all that begin like it, and
/// a single letter is a short flag. The first match counts. A flag is listed even if some command of quiltd has it,
/// since the advice is shown only by a command that does not.
const FLAGS: &[(&str, &str)] = &[
    // Joining.
    ("cluster-init", "leave it out: every cluster can grow, by quiltd setup token host"),
    (
        "server s token t token-file",
        "the first host needs none; for another, pass the output of quiltd setup token host (or server, or agent) to \
         --join-file of quiltd setup. It has the addresses too",
    ),
    ("agent-token agent-token-file", "make a token for nodes with quiltd setup token agent"),
    ("lb-server-port", "leave it out: an agent learns the addresses of all replicas, and fails over by itself"),
    ("disable-agent", "quiltd setup server runs a replica without a node"),
    (
        "disable-apiserver disable-controller-manager disable-etcd disable-scheduler",
        "there is no replacement: every replica has all parts. A Pod can name another scheduler in schedulerName",
    ),
    // Settings that belong to only one of the two services.
    (
        "node-name node-ip node-external-ip node-label node-taint resolv-conf default-local-storage-path",
        "it is a setting of the node: a flag of quiltd setup host and quiltd agent, and a key of agent.yaml",
    ),
    (
        "tls-san cluster-cidr service-cidr",
        "it is a setting of the replica: a flag of quiltd setup host and quiltd server, and a key of config.yaml",
    ),
    ("i", "use --node-ip"),
    (
        "config c",
        "settings are in /etc/quiltd/config.yaml and agent.yaml; quiltd server and quiltd agent take --config",
    ),
    ("data-dir d", "the replica and the node each have one: set data-dir in /etc/quiltd/config.yaml and agent.yaml"),
    // The API.
    ("bind-address https-listen-port", "use --listen IP:PORT of the replica"),
    ("advertise-address advertise-port", "use --advertise IP:PORT of the replica"),
    ("supervisor-port apiserver-port apiserver-bind-address", "nodes join on the port of the API, which --listen sets"),
    ("tls-san-security", "leave it out: no client can add a name to a certificate"),
    ("write-kubeconfig* o", "quiltd login writes a user's kubeconfig, and quiltd kubeconfig prints one"),
    (
        "kube-apiserver-arg",
        "a replica has flags of its own, such as --audit-policy-file and --authentication-config: quiltd server --help",
    ),
    (
        "kube-controller-manager-arg kube-controller-arg",
        "quiltd cluster set changes the timeouts for lost nodes; the other arguments have no replacement",
    ),
    (
        "etcd-arg kube-scheduler-arg kube-proxy-arg kube-cloud-controller-manager-arg kube-cloud-controller-arg",
        "there is no replacement: quiltd does not run that program",
    ),
    ("secrets-encryption*", "leave it out: Secrets are always encrypted; see quiltd operator keys rotate-root"),
    // Data and backups.
    ("datastore-* kine-tls", "there is no replacement: the replicas store the state themselves"),
    ("cluster-reset", "after the loss of a majority, use quiltd operator recover"),
    ("cluster-reset-restore-path", "use quiltd backup restore"),
    ("etcd-disable-snapshots", "use quiltd backup schedule --off"),
    ("etcd-snapshot-schedule-cron", "use quiltd backup schedule --every"),
    ("etcd-snapshot-retention", "use quiltd backup schedule --keep"),
    ("etcd-snapshot-*", "there is no replacement, but quiltd backup save writes a backup to a file of your choice"),
    ("etcd-s3*", "use quiltd backup schedule --to s3://BUCKET/PREFIX, and the other flags of that command"),
    // Logs and metrics.
    ("debug v vmodule", "use --log debug"),
    ("l alsologtostderr", "there is no replacement: the log goes to standard error, and so to the journal"),
    ("etcd-expose-metrics supervisor-metrics", "set metrics-listen in /etc/quiltd/config.yaml or agent.yaml"),
    ("enable-pprof", "there is no replacement, but quiltd operator debug saves the metrics and logs of all replicas"),
    // Components.
    (
        "disable no-deploy",
        "leave it out: Traefik runs only with --addon traefik, and DNS, metrics and local-path are built in. For another \
         load balancer, give its Services a loadBalancerClass",
    ),
    ("disable-cloud-controller", "leave it out: quiltd has no cloud controller"),
    (
        "disable-helm-controller helm-*",
        "leave it out: quiltd has no Helm controller; use helm upgrade --install, or Flux",
    ),
    ("disable-kube-proxy disable-network-policy", "there is no replacement: agents always serve Services and policies"),
    ("servicelb-namespace", "leave it out: nodes serve load balancers themselves, without Pods"),
    // The network.
    ("service-node-port-range", "there is no replacement: node ports are always from 30000 to 32767"),
    ("cluster-dns", "there is no replacement: each node answers the queries of its Pods"),
    ("cluster-domain", "there is no replacement: the domain is always cluster.local"),
    ("egress-selector-mode", "leave it out: replicas reach nodes and Pods through a tunnel that each agent opens"),
    (
        "flannel-backend",
        "the Pod network is built in, and no CNI plugin can replace it. It routes directly or by VXLAN; for WireGuard, \
         run quiltd cluster set default --wireguard on",
    ),
    ("flannel-iface", "give the address of that interface to --node-ip"),
    ("flannel-external-ip", "give each node its public address with --node-external-ip"),
    ("flannel-ipv6-masq", "there is no replacement: the Pod network has no IPv6"),
    ("flannel-*", "there is no replacement: the Pod network is built in; see --mtu and --force-vxlan"),
    ("vpn-auth*", "run quiltd cluster set default --wireguard on, or give the address in your own VPN to --node-ip"),
    ("node-internal-dns node-external-dns", "there is no replacement: see --node-ip and --node-external-ip"),
    // The node.
    ("with-node-id", "give each host a name of its own with --node-name"),
    (
        "kubelet-arg",
        "a node has flags of its own, such as --max-pods, --system-reserved, --eviction-hard and \
         --allowed-unsafe-sysctls: quiltd agent --help",
    ),
    ("private-registry", "use --registries-file of the node, with the same file"),
    ("system-default-registry airgap-extra-registry", "name a mirror in --registries-file of the node"),
    ("embedded-registry", "there is no replacement; name a mirror in --registries-file, or use quiltd image import"),
    ("disable-default-registry-endpoint", "there is no replacement: a registry is always tried after its mirrors"),
    ("image-credential-provider-*", "there is no replacement; use imagePullSecrets, or logins in --registries-file"),
    ("pause-image", "leave it out: the pause image is part of quiltd"),
    ("container-runtime-endpoint image-service-endpoint", "use --cri-socket of the node"),
    ("docker", "there is no replacement: a node runs its own containerd, or uses the runtime at --cri-socket"),
    ("default-runtime", "give the Pods a runtimeClassName, or configure a runtime of your own for --cri-socket"),
    ("snapshotter nonroot-devices selinux", "configure it in a runtime of your own, and name that with --cri-socket"),
    ("rootless", "there is no replacement: containers need root. With --runtime process, a node runs without it"),
    ("protect-kernel-defaults prefer-bundled-bin", "there is no replacement; leave it out"),
];

/// Returns advice for a flag or a key that quiltd lacks, if k3s has it.
pub fn find_advice(name: &str) -> Option<&'static str> {
    let simple = simplify(name);
    let matches = |listed: &str| {
        if listed.ends_with('*') { simple.starts_with(&simplify(listed)) } else { simple == simplify(listed) }
    };

    let (_, advice) = FLAGS.iter().find(|(names, _)| names.split(' ').any(matches))?;
    Some(advice)
}

/// Returns a warning if an environment variable is one by which k3s takes a flag.
pub(super) fn check_variable(variable: &str) -> Option<String> {
    let flag = match variable.strip_prefix("K3S_")? {
        "URL" => "server",
        "CONFIG_FILE" => "config",
        name if name.starts_with("KUBECONFIG_") => "write-kubeconfig",
        name => name,
    };
    Some(format!("ignoring {variable}, a variable of k3s; {}", find_advice(flag)?))
}
