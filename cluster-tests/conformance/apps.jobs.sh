# shellcheck shell=bash

ODD_ONES_FAIL='exit $((JOB_COMPLETION_INDEX % 2))'
INDEXED='completionMode: Indexed'

# _job_spec FIELDS SCRIPT [CONTAINER [SPEC]]
_job_spec() { echo "{$1, template: {spec: $(pod_spec "$2" "${3:-}" "restartPolicy: Never${4:+, $4}")}}"; }

_job() { create jobs/work "spec: $(_job_spec "$@")"; }

# _ends Complete|Failed REASON CONDITION: the condition is about the status.
_ends() {
    await "${job:-jobs/work}" 'any(condition("Complete", "Failed"); .status == "True")'
    check "(condition(\"$1\") | .status == \"True\", .reason == \"$2\"), (.status | $3)"
}

jobs_have_all_operations() {
    exercise jobs "spec: $(_job_spec 'suspend: true, completions: 2, parallelism: 2' true)" '{}' '{spec: {suspend: false}}'
    job=$first _ends Complete CompletionsReached '.succeeded == 2'
    dispose jobs
}

the_status_of_a_job_can_be_written() {
    _job 'completions: 2, parallelism: 1' ''
    await jobs/work '.status.ready == 1'
    write_status jobs/work "($(with_condition Custom) | .metadata.annotations.patched = \"yes\")" \
        "($(with_condition Custom) | .status.conditions[0].lastTransitionTime = \"2025-01-01T00:00:00Z\")"
    get jobs/work/status 'condition("Custom").lastTransitionTime == "2025-01-01T00:00:00Z"'
}

each_pod_of_an_indexed_job_has_its_index_and_host_name() {
    _job "$INDEXED, completions: 4, parallelism: 2, backoffLimit: 0" '[ "`hostname`" = "work-$JOB_COMPLETION_INDEX" ]'
    _ends Complete CompletionsReached '.completedIndexes == "0-3"'
    get pods '[.items[] | [(.metadata | .annotations, .labels)["batch.kubernetes.io/job-completion-index"], .spec.hostname]]
        | sort == [range(4) | ["\(.)", "\(.)", "work-\(.)"]]'
}

an_exit_code_fails_a_job_at_once() {
    _job 'completions: 3, parallelism: 1, backoffLimit: 6,
        podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [42]}}]}' 'exit 42'
    _ends Failed PodFailurePolicy '.failed == 1'
}

a_job_ignores_the_failures_of_evicted_pods() {
    # The first Pod of an index leaves a file on the node and waits. The second finds it and succeeds.
    _job "$INDEXED, completions: 2, parallelism: 2, backoffLimit: 0,
            podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}" \
        'mkdir /node/$JOB_COMPLETION_INDEX || exit 0; touch /tmp/waits; exec sleep 1000' \
        'volumeMounts: [{name: node, mountPath: /node}],
            readinessProbe: {exec: {command: [test, -e, /tmp/waits]}, periodSeconds: 1, timeoutSeconds: 10}' \
        "nodeSelector: {kubernetes.io/hostname: host-2},
            volumes: [{name: node, hostPath: {path: /tmp/$ns, type: DirectoryOrCreate}}]"
    await jobs/work '.status.ready == 2'
    get pods
    keep victims 'names | join(" ")'
    for victim in $victims; do
        post "pods/$victim/eviction" "{apiVersion: policy/v1, kind: Eviction, metadata: {name: $victim}}"
    done
    _ends Complete CompletionsReached '.succeeded == 2, (.failed // 0) == 0'
}

a_job_runs_all_indexes_although_some_fail() {
    _job "$INDEXED, completions: 4, parallelism: 4, backoffLimitPerIndex: 1" "$ODD_ONES_FAIL"
    _ends Failed FailedIndexes '.failedIndexes == "1,3", .completedIndexes == "0,2", .failed == 4, .succeeded == 2'
}

a_job_ends_when_too_many_indexes_have_failed() {
    _job "$INDEXED, completions: 4, parallelism: 1, backoffLimitPerIndex: 0, maxFailedIndexes: 0" false
    _ends Failed MaxFailedIndexesExceeded '.failedIndexes == "0", .failed == 1'
}

an_exit_code_fails_an_index_without_another_try() {
    _job "$INDEXED, completions: 2, parallelism: 2, backoffLimitPerIndex: 1,
        podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [1]}}]}" "$ODD_ONES_FAIL"
    _ends Failed FailedIndexes '.failedIndexes == "1", .completedIndexes == "0", .failed == 1, .succeeded == 1'
}

# _succeeds_by COMPLETIONS RULE SCRIPT CONDITION
_succeeds_by() {
    _job "$INDEXED, completions: $1, parallelism: 2, successPolicy: {rules: [{$2}]}" "$3"
    _ends Complete SuccessPolicy "(.active // 0) == 0, .ready == 0, .terminating == 0, $4"
    check 'condition("SuccessCriteriaMet") | .status == "True", .reason == "SuccessPolicy"'
}

ONLY_THE_FIRST_ENDS='[ $JOB_COMPLETION_INDEX = 0 ] || exec sleep 1000'

a_success_policy_is_met_by_all_indexes() { _succeeds_by 2 'succeededCount: 2' true '.succeeded == 2, (.failed // 0) == 0'; }

a_success_policy_is_met_by_a_count_while_other_indexes_wait() {
    _succeeds_by 5 'succeededCount: 1' "$ONLY_THE_FIRST_ENDS" '.succeeded == 1, .completedIndexes == "0"'
}

a_success_policy_is_met_by_a_named_index_while_others_wait() {
    _succeeds_by 5 "succeededIndexes: '0'" "$ONLY_THE_FIRST_ENDS" '.succeeded == 1, .completedIndexes == "0"'
}

# ── CronJobs

# _cron_spec FIELDS [JOB_FIELDS]: a Job each minute, which never ends.
_cron_spec() {
    echo "spec: {schedule: '* * * * *', $1,
        jobTemplate: {metadata: {labels: {of: ${of:-cron}}}, spec: $(_job_spec "${2:-completions: 1}" '')}}"
}

# Returns when the controller has acted on two more minutes, so that it has been through all CronJobs for the first.
_let_two_minutes_begin() {
    create cronjobs/clock "$(of=clock _cron_spec 'concurrencyPolicy: Allow' 'suspend: true')"
    patience=300 await 'jobs?labelSelector=of=clock' 'count >= 2'
}

cron_jobs_have_all_operations() {
    exercise cronjobs "$(_cron_spec 'suspend: true')" '{spec: {concurrencyPolicy: "Forbid"}}' '{spec: {schedule: "0 0 * * *"}}'
    write_status "$first" '{metadata: {annotations: {status: "patched"}}, status: {lastScheduleTime: "2024-01-01T00:00:00Z"}}' \
        '{status: {lastScheduleTime: "2025-01-01T00:00:00Z"}}'
    dispose cronjobs
}

a_cron_job_runs_several_jobs_at_once() { # long
    create cronjobs/cron "$(_cron_spec 'concurrencyPolicy: Allow')"
    patience=300 await cronjobs/cron '.status.active | length >= 2'
    await jobs '[.items[] | select(.status.ready == 1)] | length >= 2'
}

a_cron_job_replaces_its_running_job() { # long
    create cronjobs/cron "$(_cron_spec 'concurrencyPolicy: Replace')"
    patience=300 await cronjobs/cron '.status.active | length == 1'
    keep old '.status.active[0].name'
    get jobs 'names == [env.old]'
    patience=300 await jobs 'count == 1, names != [env.old]'
}

a_cron_job_starts_no_job_beside_its_running_one() { # long
    create cronjobs/cron "$(_cron_spec 'concurrencyPolicy: Forbid')"
    patience=300 await cronjobs/cron '.status.active | length == 1'
    keep old '.status.active[0].name'
    _let_two_minutes_begin
    get 'jobs?labelSelector=of=cron' 'names == [env.old]'
    get cronjobs/cron '[.status.active[].name] == [env.old]'
}

a_suspended_cron_job_starts_no_job() { # long
    create cronjobs/cron "$(_cron_spec 'suspend: true')"
    _let_two_minutes_begin
    get 'jobs?labelSelector=of=cron' 'count == 0'
    get cronjobs/cron '.status.active | length == 0'
}
