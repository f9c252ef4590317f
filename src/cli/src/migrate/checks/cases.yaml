# Each case has objects of the old cluster, those that the new one has beside the add-on traefik, and all findings: the check,
# the name of the object, and the problem. `is` stands for the API version, kind, namespace and name of an object.

# What k3s creates for itself.
- old:
    - {is: apps/v1 Deployment kube-system/coredns, metadata: {annotations: {objectset.rio.cattle.io/owner-name: coredns}}, spec: &pods {template: {spec: {}}}}
    - {is: helm.cattle.io/v1 HelmChart kube-system/traefik, metadata: {annotations: {objectset.rio.cattle.io/owner-name: traefik}}}
    - {is: apps/v1 DaemonSet kube-system/svclb-web-1, metadata: {annotations: {objectset.rio.cattle.io/owner-gvk: "/v1, Kind=Service"}}, spec: *pods}
    - is: apiextensions.k8s.io/v1 CustomResourceDefinition apis.hub.traefik.io
      metadata: {annotations: {meta.helm.sh/release-name: traefik-crd, meta.helm.sh/release-namespace: kube-system}}
    - {is: apiextensions.k8s.io/v1 CustomResourceDefinition addons.k3s.cattle.io}
    - {is: k3s.cattle.io/v1 Addon kube-system/ccm}
    - {is: rbac.authorization.k8s.io/v1 ClusterRole view, metadata: {labels: {kubernetes.io/bootstrapping: rbac-defaults}}}
    - {is: scheduling.k8s.io/v1 PriorityClass system-node-critical}
    - {is: apiregistration.k8s.io/v1 APIService v1.apps}
    - {is: v1 Node one, spec: {taints: [{key: node.kubernetes.io/unschedulable}]}}
  finds: []

# Kinds and charts.
- old:
    - {is: example.com/v1 Unknown a/unknown}
    - {is: autoscaling/v2beta2 HorizontalPodAutoscaler a/former}
    - is: apiextensions.k8s.io/v1 CustomResourceDefinition owns.example.com
      metadata: &chart {annotations: {meta.helm.sh/release-namespace: a}}
      spec: {group: example.com, names: {kind: Own}, versions: [{name: v1, served: true}]}
    - {is: example.com/v1 Own a/with-its-chart}
    - {is: example.com/v1 Own b/elsewhere}
    - {is: helm.cattle.io/v1 HelmChart kube-system/wiki, spec: {chart: wiki, targetNamespace: a}}
    - {is: helm.cattle.io/v1 HelmChartConfig kube-system/traefik, spec: {valuesContent: "certificatesResolvers: {le: {acme: {}}}"}}
    - {is: rbac.authorization.k8s.io/v1 ClusterRoleBinding of-chart, metadata: *chart}
    - {is: rbac.authorization.k8s.io/v1 ClusterRoleBinding by-hand}
    - {is: rbac.authorization.k8s.io/v1 ClusterRoleBinding created}
    - {is: v1 Secret a/sealed, metadata: {ownerReferences: [{apiVersion: example.com/v1, kind: Own, name: with-its-chart}]}}
    - {is: v1 Secret a/orphan, metadata: {ownerReferences: [{apiVersion: example.com/v1, kind: Own, name: gone}]}}
    - {is: v1 Secret a/ci, type: kubernetes.io/service-account-token}
  new: [{is: rbac.authorization.k8s.io/v1 ClusterRoleBinding created}]
  finds:
    - cluster-object by-hand moves with no namespace
    - helm-chart wiki nothing installs or upgrades its chart wiki
    - helm-chart-config traefik its values have no effect, among them those for Let's Encrypt, which the add-on traefik-acme replaces
    - kind former the new cluster does not serve its kind in autoscaling/v2beta2
    - kind elsewhere the new cluster does not serve its kind in example.com/v1
    - kind unknown the new cluster does not serve its kind in example.com/v1
    - account-token ci gets a new token
    - lost-owner orphan may lose its owner Own gone
    - chart-object of-chart belongs to a chart in the namespace a
    - chart-object owns.example.com belongs to a chart in the namespace a
    - owner sealed belongs to Own with-its-chart

# Nodes and kube-system.
- old:
    - is: v1 Node k3s-1
      metadata:
        labels: {svccontroller.k3s.cattle.io/enablelb: "true", svccontroller.k3s.cattle.io/lbpool: inside}
        annotations: {k3s.io/node-args: '["server", "--agent-token=secret", "--unknown", "value"]'}
      spec: {taints: [{key: CriticalAddonsOnly}]}
    - {is: v1 Service a/inner, metadata: {labels: {svccontroller.k3s.cattle.io/lbpool: inside}}, spec: {type: LoadBalancer}}
    - {is: v1 Service a/outer, spec: {type: LoadBalancer}}
    - {is: v1 Secret kube-system/key, metadata: {labels: {sealedsecrets.bitnami.com/sealed-secrets-key: active}}}
    - {is: v1 ConfigMap kube-system/coredns-custom, data: {a.override: log}}
  new:
    - {is: v1 Node one, metadata: {labels: {svccontroller.k3s.cattle.io/enablelb: "true"}}}
    - {is: v1 ConfigMap kube-system/coredns-custom}
  finds:
    - "dns coredns-custom data[a.override], line 1, has no effect on nodes of quiltd agent: expected hosts, rewrite or forward"
    - kube-system key the new cluster lacks it
    - node-label k3s-1 no new node has its label svccontroller.k3s.cattle.io/lbpool=inside
    - node-label inner no new node has the label svccontroller.k3s.cattle.io/lbpool=inside
    - k3s-flag --agent-token make a token for nodes with quiltd setup token agent
    - k3s-flag --unknown see quiltd setup host --help
    - node-taint k3s-1 has the taint CriticalAddonsOnly

# Traffic.
- old:
    - {is: traefik.containo.us/v1alpha1 Middleware a/former}
    - {is: traefik.io/v1alpha1 IngressRoute a/two, spec: {entryPoints: [web], routes: [{match: "Host(`a`,`b`)"}]}}
    - {is: traefik.io/v1alpha1 IngressRoute a/marked, spec: {routes: [{match: "Host(`a`,`b`)", syntax: v2}], tls: {certResolver: known}}}
    - {is: traefik.io/v1alpha1 IngressRouteTCP a/ssh, spec: {entryPoints: [ssh], tls: {certResolver: le}}}
    - {is: networking.k8s.io/v1 Ingress a/cased, metadata: {annotations: {traefik.ingress.kubernetes.io/router.tls.certresolver: Known}}}
    - {is: networking.k8s.io/v1 Ingress a/nginx, spec: {ingressClassName: nginx}}
    - {is: networking.k8s.io/v1 Ingress a/issued, metadata: {annotations: {cert-manager.io/issuer: a}}, spec: {ingressClassName: traefik}}
    - {is: v1 Service a/plain, spec: {type: LoadBalancer, clusterIP: 10.43.0.7}}
    - {is: v1 Service a/metal, spec: {type: LoadBalancer, loadBalancerIP: 192.0.2.1, ipFamilies: [IPv4, IPv6]}}
    - {is: v1 Service a/fixed, metadata: {managedFields: [{fieldsV1: {"f:spec": {"f:clusterIP": {}}}}]}, spec: {clusterIP: 10.43.0.8}}
  new:
    - is: apps/v1 Deployment traefik-acme/issuer
      spec: {template: {spec: {containers: [{env: [{name: TRAEFIK_CERTIFICATESRESOLVERS_KNOWN_ACME_STORAGE}]}]}}}
  finds:
    - cert-resolver cased the new cluster lacks its certificate resolver Known
    - cert-resolver ssh the new cluster lacks its certificate resolver le
    - ingress-controller issued its certificate is not renewed without cert-manager
    - ingress-controller nginx the new cluster lacks its class nginx
    - ipv6 metal has an IPv6 address
    - load-balancer metal needs another controller for loadBalancerIP
    - traefik-2-kind former Traefik 3 does not have this group
    - traefik-2-rule two has the rule Host(`a`,`b`)
    - traefik-setting ssh the add-on lacks its entry point ssh
    - cluster-ip fixed asks for the address 10.43.0.8

# Storage.
- old:
    - {is: v1 Namespace a, metadata: {labels: {pod-security.kubernetes.io/enforce: restricted}}}
    - {is: v1 ResourceQuota a/cpu, spec: {hard: {requests.cpu: "1", pods: "1"}}}
    - {is: v1 ResourceQuota a/full, spec: {hard: {count/pods: "0"}}}
    - {is: storage.k8s.io/v1 StorageClass own, provisioner: rancher.io/local-path}
    - {is: storage.k8s.io/v1 StorageClass longhorn, provisioner: driver.longhorn.io}
    - is: v1 PersistentVolume kept
      metadata: {annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}}
      spec: {persistentVolumeReclaimPolicy: Retain, local: {path: /mnt/disk/kept}}
    - {is: v1 PersistentVolume nfs}
    - {is: v1 PersistentVolumeClaim a/kept, spec: {volumeName: kept, storageClassName: local-path}}
    - {is: v1 PersistentVolumeClaim a/nfs, spec: {volumeName: nfs, storageClassName: manual}}
    - {is: v1 PersistentVolumeClaim a/doomed, metadata: {deletionTimestamp: "2026-01-01T00:00:00Z"}}
    - {is: v1 PersistentVolumeClaim a/raw, spec: {volumeMode: Block, storageClassName: longhorn}}
    - {is: apps/v1 DaemonSet a/files, spec: {template: {spec: {volumes: [{hostPath: {path: /srv}}, {hostPath: {path: /proc}}]}}}}
  finds:
    - block-volume raw is a block device
    - cluster-object longhorn moves with no namespace, and needs the driver driver.longhorn.io
    - cluster-object own moves with no namespace
    - deleted-claim doomed is deleted as soon as its Pods stop, and does not move
    - host-path files mounts from the host /srv
    - pod-quota full has no room for the Pods that copy claims, which are 1
    - pod-security a enforces the level restricted
    - static-volume nfs the new cluster lacks its volume nfs, which no provisioner has created
    - storage-class raw the new cluster lacks its class longhorn
    - storage-path kept is in /mnt/disk/kept
    - no-workload a has claims, but no Deployment or StatefulSet
    - quota cpu limits requests.cpu
    - reclaim-policy kept its volume has the policy Retain

# Workloads.
- old:
    - is: apps/v1 Deployment a/picky
      metadata: {labels: {helm.toolkit.fluxcd.io/name: a}}
      spec:
        template:
          metadata: {annotations: {kubernetes.io/egress-bandwidth: 1M}}
          spec:
            runtimeClassName: nvidia
            priorityClassName: system-cluster-critical
            nodeSelector: {kubernetes.io/hostname: k3s-1, kubernetes.io/os: linux, disk: ssd}
            affinity:
              nodeAffinity:
                requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: gpu, operator: Exists}]}]}
    - {is: apps/v1 StatefulSet a/db, metadata: {ownerReferences: [{kind: Cluster, name: db}]}}
    - {is: apps/v1 ReplicaSet a/canary, metadata: {ownerReferences: [{kind: Rollout, name: web}]}, spec: {replicas: 1}}
    - {is: apps/v1 ReplicaSet a/picky-1, metadata: {ownerReferences: [{kind: Deployment, name: picky}]}, spec: {replicas: 1}}
    - {is: v1 Node off, status: {conditions: [{type: Ready, status: Unknown}]}}
    - {is: v1 Pod a/db-1, metadata: {ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: db}]}, spec: {nodeName: "off"}}
    - {is: batch/v1 Job a/once}
    - {is: v1 Pod a/bare}
    - {is: v1 Pod a/ended, status: {phase: Succeeded}}
    - {is: v1 Pod a/copier, metadata: {labels: {migrate.quilt.sh/copy: "true"}}}
    - is: v1 Pod a/once-1
      metadata: {ownerReferences: [{apiVersion: batch/v1, kind: Job, name: once}]}
      spec: &claim {volumes: [{persistentVolumeClaim: {claimName: data}}]}
    - {is: v1 Pod a/db-0, metadata: {ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: db}]}, spec: *claim}
  new: [{is: v1 Node one, metadata: {labels: {disk: ssd}}}]
  finds:
    - lost-node db-1 is on the node off, which does not answer
    - no-effect picky the annotation kubernetes.io/egress-bandwidth has no effect
    - node-selector picky no new node matches its affinity for gpu, kubernetes.io/hostname=k3s-1
    - operator canary belongs to Rollout web
    - operator db belongs to Cluster db
    - pod bare has no controller
    - pod once-1 belongs to Job once, and uses the claim data
    - pod-class picky the new cluster lacks its runtimeClassName nvidia
    - gitops picky is managed by Flux
    - job once does not move, because it would run again
