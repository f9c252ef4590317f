//! The scripts around the pages about the move from k3s and about certificates for Ingress, and their long form.
//!
//! host-2 stands in for k3s, and host-1 is the new cluster. The administrator's host runs Pebble, a CA for tests.

use anyhow::Result;

use super::Step::{Check, Follow};
use super::{CERTIFICATES, FROM_K3S, OFFLINE, run};

/// Installs an application with Helm, and adds what a plain export would lose or break. Later scripts have the
/// functions `old`, `new` and `kill_move`.
pub(super) const OLD_CLUSTER: &str = r#"ssh -n 10.0.0.2 quiltd kubeconfig > k3s.yaml; export KUBECONFIG=k3s.yaml
    old() { kubectl --kubeconfig k3s.yaml --namespace blog "$@"; }
    new() { kubectl --context quilt --namespace blog "$@"; }
    # kill_move PATTERN ARGUMENT… kills a move after the first kubectl whose arguments match.
    mkdir killer; printf '#!/bin/bash\n/usr/local/bin/kubectl "$@" || exit\n[[ $* != $last ]] || kill -9 $PPID' > killer/kubectl
    chmod +x killer/kubectl
    kill_move() {
        local code=0
        last=$1 PATH=$PWD/killer:$PATH quiltd migrate namespace "${@:2}" --from k3s.yaml --yes || code=$?
        [ $code = 137 ]
    }
    declare -f old new kill_move >> /run/variables

    mkdir -p chart/templates; echo '{apiVersion: v2, name: blog, version: 1.0.0}' > chart/Chart.yaml
    cat > chart/templates/all.yaml <<'END'
kind: PersistentVolumeClaim
apiVersion: v1
metadata: {name: posts}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
kind: Deployment
apiVersion: apps/v1
metadata: {name: blog}
spec:
  selector: {matchLabels: {app: blog}}
  template:
    metadata: {labels: {app: blog}}
    spec:
      containers:
        - name: main
          image: "nginx:{{ .Values.tag }}"
          resources: {requests: {cpu: 10m}}
          volumeMounts: [{name: posts, mountPath: /posts}]
      volumes: [{name: posts, persistentVolumeClaim: {claimName: posts}}]
---
kind: StatefulSet
apiVersion: apps/v1
metadata: {name: db}
spec:
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: "nginx:1.21", resources: {requests: {cpu: 10m}}}]}
  volumeClaimTemplates: [{metadata: {name: kept}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
---
kind: ClusterRoleBinding
apiVersion: rbac.authorization.k8s.io/v1
metadata: {name: blog}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: default, namespace: blog}]
END
    helm install blog chart -n blog --create-namespace --set tag=1.21
    old expose deployment blog --port 80; old create ingress blog --rule 'blog.example/*=blog:80'

    for kind in helm.cattle.io/v1/HelmChart traefik.containo.us/v1alpha1/Middleware traefik.io/v1alpha1/IngressRoute; do
        IFS=/ read -r group version kind <<< $kind
        echo "---
        {apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: ${kind,,}s.$group}, spec: {
            group: $group, scope: Namespaced, names: {kind: $kind, plural: ${kind,,}s}, versions: [{name: $version, served: true,
            storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}"
    done | old create -f -
    old create -f - <<END
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: blog}
spec: {chart: blog}
---
apiVersion: traefik.containo.us/v1alpha1
kind: Middleware
metadata: {name: former}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: blog}
spec:
  entryPoints: [websecure]
  routes: [{match: "Host(\`blog.example\`, \`news.example\`)", services: [{name: blog, port: 80}]}]
  tls: {certResolver: le}
---
apiVersion: v1
kind: Secret
metadata:
  name: owned
  ownerReferences: [{apiVersion: v1, kind: Service, name: blog, uid: $(old get service blog -o jsonpath={.metadata.uid})}]
END

    old rollout status deployment blog; old rollout status statefulset db; old create quota cpu --hard requests.cpu=1
    old patch pv "$(old get pvc posts -o jsonpath={.spec.volumeName})" -p 'spec: {persistentVolumeReclaimPolicy: Retain}'
    old exec deployment/blog -- sh -c 'seq 300000 > /posts/first; chown 7:8 /posts/first; chmod 640 /posts/first'
    ssh -n 10.0.0.1 'mkdir -p /var/lib/disk; echo default-local-storage-path: /var/lib/disk >> /etc/quiltd/agent.yaml'"#;

/// Runs the check as a user who can only read.
pub(super) const CHECK_AS_READER: &str = r#"old create clusterrole reader --verb get,list --resource '*.*'
    old create clusterrolebinding reader --clusterrole reader --user reader
    old config view --raw -o json | jq '.users[0].user.as = "reader"' > reader.yaml
    code=0; quiltd migrate check --from reader.yaml --namespace blog -o json > report || code=$?; cat report; [ $code = 5 ]
    [ "$(jq -r '.findings[].check' report | xargs)" = \
        'cert-resolver helm-chart traefik-2-kind traefik-2-rule chart-object owner quota reclaim-policy' ]"#;

/// Starts Pebble, whose certificates last ten minutes, and writes the `acme.json` of the old cluster. curl trusts both.
pub(super) const START_CA: &str = r#"sign() {
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 80 -subj /CN=$1 -addext subjectAltName=$2 \
            -keyout $1.key -out $1.crt
    }
    sign ca IP:10.0.0.254; sign blog DNS:blog.example,DNS:news.example
    jq -n --rawfile crt blog.crt --rawfile key blog.key '{le: {Account: null, Certificates: [{
        domain: {main: "blog.example", sans: ["news.example"]}, certificate: ($crt | @base64), key: ($key | @base64),
        Store: "default"}]}}' > acme.json

    jq -n '{pebble: {listenAddress: ":14000", managementListenAddress: ":15000", certificate: "ca.crt", privateKey: "ca.key",
        httpPort: 80, certificateValidityPeriod: 600, profiles: {default: {validityPeriod: 600}}}}' > pebble.json
    PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json &> /var/log/pebble.log &
    echo 10.0.0.1 www.blog.example >> /etc/hosts
    eventually curl -fs --cacert ca.crt -o trusted.crt https://10.0.0.254:15000/roots/0; cat blog.crt >> trusted.crt
    echo "export CURL_CA_BUNDLE=$PWD/trusted.crt" >> /run/variables"#;

/// Follows the remedies for the objects of Traefik 2.
pub(super) const REMEDIES: &str = r#"refused 5 'BREAKS traefik-2-rule' quiltd migrate namespace blog --from k3s.yaml --yes
    refused 1 NotFound new get namespace blog; [ "$(old get deployment blog -o jsonpath={.spec.replicas})" = 1 ]
    old delete middleware former
    old get ingressroute blog -o json | sed 's/`, `/`) || Host(`/' | old replace -f -"#;

/// Checks the new cluster after the move.
pub(super) const MOVED: &str = r#"old get pvc kept-db-0; [ -z "$(old get pods -o name)" ]
    new get clusterrolebinding blog; new get quota cpu
    new get pv "$(new get pvc posts -o jsonpath={.spec.volumeName})" | grep -w Retain
    [ "$(new get secret owned -o jsonpath={..ownerReferences[0].uid})" = "$(new get service blog -o jsonpath={..uid})" ]
    eventually curl -fs --resolve news.example:443:10.0.0.1 https://news.example/

    helm upgrade blog chart -n blog --set tag=1.22; new rollout status deployment/blog; eventually has_one_pod blog
    [ "$(new exec deployment/blog -- sh -c 'stat -c "%n %u:%g %a %s" /posts/*')" = '/posts/first 7:8 640 1988895' ]
    new get pods -o wide | grep -F ' 10.42.0.'; new get service blog | grep -F ' 10.43.'"#;

/// Takes the right to run commands in Pods away from the user of the old cluster.
const WITHOUT_EXEC: &str = r#"old create clusterrole all --verb get,list,watch --resource '*.*'
    old create role mover --verb create,patch,delete --resource pods
    old create clusterrolebinding all --clusterrole all --user mover; old create rolebinding mover --role mover --user mover
    old config view --raw -o json | jq '.users[0].user.as = "mover"' > mover.yaml
    refused 1 'cannot run tar' quiltd migrate namespace blog --from mover.yaml --ignore helm-chart,cluster-object --yes
    [ "$(old get deployment blog -o jsonpath={.spec.replicas})" = 1 ]"#;

/// Kills the move once in each of its steps. Each run resumes the former.
const KILLS: &str = r#"for last in '*--context*apply*--dry-run=none*' '*--kubeconfig*wait pods*' '*patch Deployment*' '* -xf -' \
        '*patch ClusterRoleBinding*'; do
        kill_move "$last" blog --ignore helm-chart
    done"#;

/// Moves a namespace that has only a CronJob and a claim, whose quota and twin are in the way at first.
const OBSTACLES: &str = r#"in_old() { old -n nightly "$@"; }; in_new() { new -n nightly "$@"; }
    move=(quiltd migrate namespace nightly --from k3s.yaml --yes)
    in_old create namespace nightly; in_old create cronjob report --image nginx:1.21 --schedule '0 0 29 2 *'
    in_old create -f - <<'END'
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: reports}
spec: {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  containers: [{name: main, image: "nginx:1.21", command: [touch, /data/report], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: reports}}]
END
    in_old wait pod writer --for=jsonpath={.status.phase}=Succeeded --timeout=2m

    in_old create quota none --hard pods=0
    refused 5 'BREAKS pod-quota' "${move[@]}"; refused 1 'this run has stopped nothing' "${move[@]}" --ignore pod-quota
    in_old delete quota none

    kill_move '*--context*wait pods*' nightly
    in_new exec "$(in_new get pods -o name)" -- sh -c ': > /data/foreign'
    refused 5 'is not empty in the new cluster' "${move[@]}"
    in_new get pv "$(in_new get pvc reports -o jsonpath={.spec.volumeName})" | grep -w Retain
    ssh -n 10.0.0.1 'rm /var/lib/disk/quilt-volumes/*/foreign'
    [ "$(in_old get cronjob report -o jsonpath={.spec.suspend})" = false ]

    "${move[@]}"; ssh -n 10.0.0.1 'ls /var/lib/disk/quilt-volumes/*/report'
    [ "$(in_old get cronjob report -o jsonpath={.spec.suspend}) $(in_new get cronjob report -o jsonpath={.spec.suspend})" = 'true false' ]"#;

/// With a duration of one hour, Traefik checks each minute for certificates that expire within 20 minutes.
const RENEWAL: &str = r#"quiltd setup token agent | ssh 10.0.0.3 sh dist/install.sh agent --join-file -
    issuer() { kubectl -n traefik-acme "$@"; }
    account() { issuer get secret state -o json | jq -er '.data["acme.json"] | @base64d | fromjson | .letsencrypt.Account.PrivateKey'; }
    serial() { curl -fs -w '%{certs}' --resolve www.blog.example:443:10.0.0.$1 https://www.blog.example/ | grep ^Serial; }
    is_renewed() { local now; now=$(serial 1) && [ "$now" != "$1" ] && [ "$(serial 3)" = "$now" ]; }

    first=$(serial 1); registered=$(account); kubectl cordon host-1
    issuer set env deployment/issuer -c '*' RETRY_SECONDS=5 TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_CERTIFICATESDURATION=1
    quiltd addon enable traefik-acme; issuer rollout status deployment/issuer; issuer get pods -o wide | grep host-3
    eventually is_renewed "$first"
    SECONDS=0; eventually is_renewed "$(serial 1)"
    [ "$(account)" = "$registered" ]"#;

const FAILED_ORDER: &str = r#"annotation=traefik.ingress.kubernetes.io/router.tls.certresolver
    refused 0 'no certificate resolver "other"' new create ingress a --rule a/=blog:80 --annotation $annotation=other --dry-run=server

    echo 10.0.0.2 late.example >> /etc/hosts
    new create ingress late --rule 'late.example/*=blog:80' --annotation $annotation=letsencrypt
    eventually sh -c 'kubectl -n traefik-acme logs deployment/issuer | grep "Unable to obtain.*late.example"'
    sed -i 's/10.0.0.2 late/10.0.0.3 late/' /etc/hosts
    eventually curl -fs https://late.example/"#;

#[tokio::test]
#[ignore = "takes minutes; needs root, nodes"]
async fn moves_resume_and_certificates_renew_in_the_long_form() -> Result<()> {
    let steps = [
        Follow(OFFLINE, ""),
        Check("the old cluster runs an application", OLD_CLUSTER),
        Follow(FROM_K3S, "#start-the-new-cluster..move-a-namespace"),
        Check("the CA runs", START_CA),
        Follow(CERTIFICATES, "#enable-the-add-on..ask-for-a-certificate"),
        Follow(CERTIFICATES, "#use-another-ca.."),
        Check("a namespace with a finding does not move", REMEDIES),
        Check("a copy that cannot work stops nothing", WITHOUT_EXEC),
        Check("the move can be killed in each step", KILLS),
        Check("the move resumes", "quiltd migrate namespace blog --from k3s.yaml --ignore helm-chart --yes"),
        Check("nothing is lost", MOVED),
        Check("obstacles are found before anything is stopped", OBSTACLES),
        Follow(CERTIFICATES, "#ask-for-a-certificate..use-another-ca"),
        Check("an issuer on another host renews the certificate by itself, for all nodes", RENEWAL),
        Check("a failed order is repeated", FAILED_ORDER),
    ];
    run(3, &steps).await
}
