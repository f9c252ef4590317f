# Certificates from Let's Encrypt for the routes that name a resolver. One further Traefik obtains and renews them, and serves
# no other traffic. Its sidecar stores them in Secrets, from which the Traefik of every node loads them.
#
# The namespace is its own, because whoever can write Secrets in kube-system can get the tokens of its service accounts.
apiVersion: v1
kind: Namespace
metadata: {name: traefik-acme}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: issuer, namespace: traefik-acme}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik-acme}
rules:
  - {apiGroups: [""], resources: [configmaps, namespaces, nodes, secrets, services], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [ingressclasses, ingresses], verbs: [get, list, watch]}
  - {apiGroups: [traefik.io], resources: ["*"], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik-acme}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik-acme}
subjects: [{kind: ServiceAccount, name: issuer, namespace: traefik-acme}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: issuer, namespace: traefik-acme}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create, patch]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses], resourceNames: [issuer], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: issuer, namespace: traefik-acme}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: issuer}
subjects: [{kind: ServiceAccount, name: issuer, namespace: traefik-acme}]
---
apiVersion: v1
kind: Service
metadata: {name: issuer, namespace: traefik-acme}
spec:
  # The issuer asks for certificates as soon as it starts.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: traefik-acme}
  ports: [{name: challenges, port: 80, targetPort: challenges}]
---
# Every node passes the challenges of the CA to the issuer. The sidecar lists the certificates in `spec.tls`, and Traefik uses
# the certificates of any Ingress for all routes.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: issuer
  namespace: traefik-acme
  annotations: {traefik.ingress.kubernetes.io/router.priority: "1000000"}
spec:
  ingressClassName: traefik
  rules:
    - http:
        paths:
          - path: /.well-known/acme-challenge/
            pathType: ImplementationSpecific
            backend: {service: {name: issuer, port: {name: challenges}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: issuer, namespace: traefik-acme}
spec:
  # Only the Pod that has ordered a certificate can answer its challenge.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: traefik-acme}
  template:
    metadata:
      labels: {app.kubernetes.io/name: traefik-acme}
      annotations: {kubectl.kubernetes.io/default-container: traefik}
    spec:
      serviceAccountName: issuer
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      tolerations:
        - {key: CriticalAddonsOnly, operator: Exists}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        - {key: node-role.kubernetes.io/master, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: state, secret: {secretName: state, optional: true}}
        - {name: ca, configMap: {name: ca, optional: true}}
      initContainers:
        - name: restore
          image: &curl curlimages/curl:8.14.1
          command:
            - sh
            - -ec
            - |
              cd /data; umask 077; mkdir -p retry
              [ ! -s acme.json ] || exit 0
              if [ -e /state/acme.json ]; then cat /state/acme.json; else echo '{}'; fi > saved.json
              cp saved.json acme.json
          volumeMounts: [&data {name: data, mountPath: /data}, {name: state, mountPath: /state}]
          resources: &small
            requests: {cpu: 5m, memory: 8Mi}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: traefik
          image: traefik:v3.7.1
          env:
            - {name: TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_STORAGE, value: /data/acme.json}
            - {name: TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_KEYTYPE, value: EC256}
            - {name: TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_HTTPCHALLENGE_ENTRYPOINT, value: challenges}
            # The other nodes need a moment to learn the address of a new Pod.
            - {name: TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_HTTPCHALLENGE_DELAY, value: 3s}
            - {name: TRAEFIK_ENTRYPOINTS_CHALLENGES_ADDRESS, value: ":8000"}
            # The routes need their entry points, but nobody reaches them here.
            - {name: TRAEFIK_ENTRYPOINTS_WEB_ADDRESS, value: "127.0.0.1:8001"}
            - {name: TRAEFIK_ENTRYPOINTS_WEB_ASDEFAULT, value: "true"}
            - {name: TRAEFIK_ENTRYPOINTS_WEBSECURE_ADDRESS, value: "127.0.0.1:8002"}
            - {name: TRAEFIK_ENTRYPOINTS_WEBSECURE_ASDEFAULT, value: "true"}
            - {name: TRAEFIK_ENTRYPOINTS_TRAEFIK_ADDRESS, value: ":8080"}
            - {name: TRAEFIK_PING, value: "true"}
            - {name: TRAEFIK_LOG_LEVEL, value: INFO}
            - {name: TRAEFIK_LOG_NOCOLOR, value: "true"}
            - {name: TRAEFIK_GLOBAL_CHECKNEWVERSION, value: "false"}
            # An application that has no ready Pod yet gets its certificate too.
            - {name: TRAEFIK_PROVIDERS_KUBERNETESCRD_ALLOWEMPTYSERVICES, value: "true"}
            - {name: TRAEFIK_PROVIDERS_KUBERNETESINGRESS_ALLOWEMPTYSERVICES, value: "true"}
            - {name: TRAEFIK_PROVIDERS_FILE_DIRECTORY, value: /data/retry}
            - {name: SSL_CERT_DIR, value: "/etc/ssl/certs:/ca"}
          ports: [{name: challenges, containerPort: 8000}]
          volumeMounts: [*data, {name: ca, mountPath: /ca}]
          readinessProbe: {httpGet: {path: /ping, port: 8080}, periodSeconds: 2, timeoutSeconds: 2}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          securityContext: *restricted
        - name: publish
          image: *curl
          env: [{name: RETRY_SECONDS, value: "1200"}]
          # If a write fails, the container ends with the API's message, and its restart tries again.
          command:
            - sh
            - -ec
            - |
              cd /data; umask 077; set -o pipefail
              account=/var/run/secrets/kubernetes.io/serviceaccount

              # apply API PLURAL KIND NAME FIELDS
              # A response may have keys, so only its message is printed.
              apply() {
                echo "Authorization: Bearer $(cat $account/token)" > header; : > response
                echo "{\"apiVersion\": \"${1#*/}\", \"kind\": \"$3\", \"metadata\": {\"name\": \"$4\"}, $5}" |
                  curl -sS --fail-with-body -m 30 -o response -X PATCH --data-binary @- --cacert $account/ca.crt \
                    -H @header -H 'Content-Type: application/apply-patch+yaml' \
                    "https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/$1/namespaces/traefik-acme/$2/$4?fieldManager=publish&force=true" ||
                  { grep -o '"message": *"[^{}]*' response; exit 1; }
              }

              # Traefik writes its file in place, so a copy counts only if all its braces are closed.
              save() {
                cp acme.json copy.json
                [ -s copy.json ] && [ "$(tr -cd '{' < copy.json | wc -c)" = "$(tr -cd '}' < copy.json | wc -c)" ] || return 0
                apply api/v1 secrets Secret state "\"data\": {\"acme.json\": \"$(base64 -w 0 copy.json)\"}"
                mv copy.json saved.json
                due=0
              }

              publish() {
                field() { echo "$entry" | sed "s/.*\"$1\":\"\([^\"]*\)\".*/\1/"; }
                list=
                for entry in $(tr -d ' \t\n' < saved.json | grep -o '"domain":{[^}]*}[^}]*"key":[^}]*'); do
                  name=$(field main | tr 'A-Z*' 'a-zx' | cut -c -200)-$(echo "${entry%%\}*}" | sha256sum | cut -c -6)
                  apply api/v1 secrets Secret "$name" "\"type\": \"kubernetes.io/tls\",
                    \"data\": {\"tls.crt\": \"$(field certificate)\", \"tls.key\": \"$(field key)\"}"
                  list="$list${list:+,}{\"secretName\": \"$name\"}"
                  echo "published $name"
                done
                apply apis/networking.k8s.io/v1 ingresses Ingress issuer "\"spec\": {\"tls\": [$list]}"
              }

              set -f; trap 'is_last=true' TERM; due=0; retried=$(date +%s)
              while :; do
                ends=${is_last:-false}
                cmp -s acme.json saved.json || save
                ! $ends || exit 0
                now=$(date +%s)
                [ "$now" -lt $due ] || { publish; due=$((now + RETRY_SECONDS)); }
                # Traefik repeats a failed order only when its configuration changes.
                if [ "$now" -ge $((retried + RETRY_SECONDS)) ]; then
                  echo "http: {middlewares: {retry-$now: {retry: {attempts: 1}}}}" > retry/retry.yaml
                  retried=$now
                fi
                sleep 2
              done
          volumeMounts: [*data]
          resources: *small
          securityContext: *restricted
