//! Tests what kubectl prints about the work of controllers: the same events, conditions and reasons as with upstream
//! Kubernetes.
//!
//! Each test replays a transcript. A line with `$` is a command, and the lines after it are its expected output, in
//! which `...` matches any text. `until` repeats a command until its output matches, and `< NAME` passes one of the
//! manifests below.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::transcript;
use cluster_tests::wait::until;

/// A Deployment that uses more memory than it requests.
const WEB: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: main, image: 'web:1', command: [sleep, '1000'], resources: {requests: {cpu: 200m, memory: 1Ki}}}
";

const AUTOSCALER: &str = r"
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 3
  metrics: [{type: Resource, resource: {name: memory, target: {type: Utilization, averageUtilization: 50}}}]
";

const SETS: &str = r"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: 'db:1', command: [sleep, '1000']}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: logs}
spec:
  selector: {matchLabels: {app: logs}}
  template:
    metadata: {labels: {app: logs}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: 'logs:1', command: [sleep, '1000']}]
";

const FAILING: &str = r"
apiVersion: batch/v1
kind: Job
metadata: {name: failing}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: none, command: ['false']}]
";

/// A policy that protects Secrets by their kind and their data, neither of which the garbage collector itself reads.
const POLICY: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: keep}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [secrets]}]
  validations: [{expression: "oldObject.kind == 'Secret' && !has(oldObject.data.keep)", message: it is still needed}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: keep}
spec: {policyName: keep, validationActions: [Deny]}
"#;

const ORPHANS: &str = r"
apiVersion: v1
kind: Secret
metadata: {name: kept, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: gone, uid: gone}]}
stringData: {keep: a}
---
apiVersion: v1
kind: Secret
metadata: {name: other, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: gone, uid: gone}]}
stringData: {other: a}
";

const PROTECTION: &str = r"
$ kubectl apply -f - < policy
...created
$ kubectl apply -f - < orphans
...created
$ until kubectl get events --field-selector=reason=FailedAdmission --no-headers
...secret/kept ...it is still needed
$ until kubectl get secrets -o name
secret/kept
$ kubectl delete validatingadmissionpolicybinding keep
...deleted
$ until kubectl get secrets
No resources found in default namespace.
";

const ROLLOUTS: &str = r#"
$ kubectl apply -f - < web
deployment.apps/web created
$ kubectl apply -f - < sets
statefulset.apps/db created
daemonset.apps/logs created
$ kubectl rollout status deployment/web --timeout=120s
...deployment "web" successfully rolled out
$ kubectl rollout status statefulset/db --timeout=120s
...partitioned roll out complete: 2 new pods have been updated...
$ kubectl rollout status daemonset/logs --timeout=120s
...daemon set "logs" successfully rolled out
$ kubectl rollout pause deployment/web
deployment.apps/web paused
$ kubectl set image deployment/web statefulset/db daemonset/logs main=next:2
deployment.apps/web image updated
statefulset.apps/db image updated
daemonset.apps/logs image updated
$ until kubectl describe deployment web
...Progressing    Unknown  DeploymentPaused...
$ kubectl rollout resume deployment/web
deployment.apps/web resumed
$ kubectl rollout status deployment/web --timeout=120s
...deployment "web" successfully rolled out
$ kubectl rollout status statefulset/db --timeout=120s
...partitioned roll out complete: 2 new pods have been updated...
$ kubectl rollout status daemonset/logs --timeout=120s
...daemon set "logs" successfully rolled out
$ kubectl rollout undo deployment/web statefulset/db daemonset/logs
...deployment.apps/web rolled back
statefulset.apps/db rolled back
daemonset.apps/logs rolled back...
$ until kubectl rollout history deployment/web statefulset/db daemonset/logs
deployment.apps/web
REVISION  CHANGE-CAUSE
2         <none>
3         <none>

statefulset.apps/db
REVISION  CHANGE-CAUSE
2         <none>
3         <none>

daemonset.apps/logs
REVISION  CHANGE-CAUSE
2         <none>
3         <none>
$ kubectl rollout undo deployment/web --to-revision=1
...error: unable to find specified revision 1 in history
exit status: 1
$ until kubectl get pods -o jsonpath={.items[*].spec.containers[0].image}
db:1 db:1 logs:1 web:1
$ until kubectl describe deployment web
...Available      True    MinimumReplicasAvailable...Normal  ScalingReplicaSet  ...deployment-controller  Scaled up replica set web-...
$ until kubectl describe replicasets
...Normal  SuccessfulCreate  ...replicaset-controller  Created pod: web-...
$ until kubectl describe statefulset db
...Normal  SuccessfulCreate  ...statefulset-controller  create Pod db-0 in StatefulSet db successful...
$ until kubectl describe daemonset logs
...Normal  SuccessfulDelete  ...daemonset-controller  Deleted pod: logs-...
$ until kubectl describe pod db-0
...Controlled By:  StatefulSet/db...Normal  Scheduled  ...default-scheduler  Successfully assigned default/db-0 to ...
$ until kubectl describe pod db-0
...Normal  Created  ...Created container: main...Normal  Started  ...Started container main...
$ kubectl describe nodes
...kubernetes.io/arch=...Lease:
  HolderIdentity:  ...
  AcquireTime:     <unset>
  RenewTime:       ...Ready   True ...Non-terminated Pods: ...
"#;

const AUTOSCALING: &str = r"
$ kubectl apply -f - < web
deployment.apps/web created
$ kubectl autoscale deployment web --min=2 --max=5
horizontalpodautoscaler.autoscaling/web autoscaled
$ until kubectl get deployment web --no-headers
web   2/2 ...
$ until kubectl describe hpa web
...AbleToScale True ...Normal SuccessfulRescale ...horizontal-pod-autoscaler  New size: 2; reason: Current number of replicas below Spec.MinReplicas...
$ kubectl replace -f - < autoscaler
horizontalpodautoscaler.autoscaling/web replaced
$ until kubectl get deployment web --no-headers
web   3/3 ...
$ until kubectl describe hpa web
...ScalingActive True ValidMetricFound ...ScalingLimited True TooManyReplicas ...New size: 3; reason: memory resource utilization (percentage of request) above target...
";

const JOBS: &str = r"
$ kubectl create cronjob report --image=none --schedule=@yearly -- echo done
cronjob.batch/report created
$ kubectl create job now --from=cronjob/report
job.batch/now created
$ kubectl wait --for=condition=Complete job/now --timeout=120s
job.batch/now condition met
$ kubectl logs job/now
done
$ kubectl get jobs --selector=job-name=now --no-headers
now   Complete   1/1 ...
$ until kubectl describe job now
...Controlled By: ...CronJob/report...1 Succeeded / 0 Failed...Normal  SuccessfulCreate ...job-controller  Created pod: now-...Normal  Completed ...job-controller  Job completed
$ kubectl apply -f - < failing
job.batch/failing created
$ kubectl wait --for=condition=Failed job/failing --timeout=120s
job.batch/failing condition met
$ until kubectl describe job failing
...Warning  BackoffLimitExceeded ...job-controller  Job has reached the specified backoff limit
$ kubectl delete cronjob report
...deleted...
$ until kubectl get jobs -o name
job.batch/failing
";

const REJECTIONS: &str = r#"
$ kubectl cordon node-1
node/node-1 cordoned
$ kubectl run late --image=late:1 --command -- sleep 1000
pod/late created
$ until kubectl get --raw /quilt/scheduling?pod=late
{"nodes":{"node-1":"node(s) were unschedulable"}}
$ kubectl get --raw /quilt/scheduling?pod=late&namespace=other
...pods "late" not found...
$ kubectl get --raw /quilt/scheduling
...query parameter pod is missing...
$ kubectl get --raw /quilt/scheduling?pod=late --as=ada
...cannot list resource "nodes"...
$ kubectl create clusterrole nodes --verb=list --resource=nodes
...created
$ kubectl create clusterrolebinding nodes --clusterrole=nodes --user=ada
...created
$ kubectl get --raw /quilt/scheduling?pod=late --as=ada
...cannot get resource "pods"...
$ kubectl uncordon node-1
node/node-1 uncordoned
$ kubectl wait --for=condition=PodScheduled pod/late --timeout=120s
pod/late condition met
$ kubectl cordon node-1
node/node-1 cordoned
$ kubectl get --raw /quilt/scheduling?pod=late
{"nodes":{}}
"#;

async fn replay(transcript: &str) -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    let inputs = [
        ("web", WEB),
        ("autoscaler", AUTOSCALER),
        ("sets", SETS),
        ("failing", FAILING),
        ("policy", POLICY),
        ("orphans", ORPHANS),
    ];

    transcript::replay(&cluster, &Kubectl::new(&cluster)?, transcript, &inputs).await?;
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_rolls_out_and_back() -> Result<()> {
    replay(ROLLOUTS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_autoscales() -> Result<()> {
    replay(AUTOSCALING).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_runs_jobs() -> Result<()> {
    replay(JOBS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn the_scheduler_tells_the_reason_of_each_node() -> Result<()> {
    replay(REJECTIONS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_policy_protects_a_secret_from_garbage_collection() -> Result<()> {
    replay(PROTECTION).await
}

/// The scheduler does this only while it is idle, so Pods are replaced until it has.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_replaced_pod_is_bound_together_with_its_creation() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let kubectl = Kubectl::new(&cluster)?;
    let admin = cluster.admin(1)?;
    kubectl.run_with(&["apply", "-f", "-"], WEB).await?;

    until("a Pod is bound in the entry that creates it", || async {
        kubectl.run(&["delete", "pods", "--selector=app=web", "--wait=false"]).await?;
        let metrics = admin.get("/api/admin/metrics").await?.expect(200)?;
        let mut lines = metrics.as_str().unwrap_or_default().lines();
        let count = lines.find_map(|line| line.strip_prefix("quiltd_scheduler_bound_new_pods_total "));
        ensure!(count.is_some_and(|count| count != "0"), "the count is {count:?}");
        Ok(())
    })
    .await?;

    kubectl.run(&["rollout", "status", "deployment/web", "--timeout=120s"]).await?;
    cluster.passed();
    Ok(())
}
