# The Pods of `cargo xtask compare --node`. Each case changes a Pod with one container, `main`:
#
#   main, spec, metadata   are merged into it. Every container runs `run`, whose script is its first argument.
#   objects                are created before it. CASE stands for the Pod's name, NODE for that of its node.
#   then                   are patches, each sent when the Pod has settled. At last it is deleted.
#   until                  is a text that the kubelet needs time to show, in the case or after a patch.
#   unhealthy              compares the Events of failed probes, which otherwise depend on timing.
#   alone                  keeps the case out of mutants.

objects:
  - {kind: ConfigMap, metadata: {name: settings}, data: {MODE: live, "odd.key": "a b"}, binaryData: {BLOB: aGk=}}
  - {kind: Secret, metadata: {name: login}, stringData: {USER: ann, PASSWORD: "p$(MODE)"}}
  - {kind: ServiceAccount, metadata: {name: robot}}
  - {kind: Service, metadata: {name: web}, spec: {ports: [{name: http, port: 80}, {name: dns, port: 53, protocol: UDP}]}}
  - {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: heavy-NODE}, handler: runc,
     overhead: {podFixed: {cpu: 10m, memory: 8Mi}}}
  - {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: unknown-NODE}, handler: unknown}

cases:
  plain: {}

  # The process
  arguments:
    main:
      env: [{name: A, value: one}, {name: B, value: "$(A)-$$(A)-$(C)"}, {name: C, value: ""}, {name: "odd.na-me", value: x}]
      args: [idle, "$(A)", "$$(A)", "$(NONE)", "$(KUBERNETES_SERVICE_PORT)", "$(NGINX_VERSION)", "a b"]
  working-directory: {main: {workingDir: /var/new}}
  input: {main: {stdin: true, stdinOnce: true}}
  terminal: {main: {stdin: true, tty: true}}
  missing-program: {spec: {restartPolicy: Never}, main: {command: [/absent]}}
  missing-program-again: {main: {command: [/absent]}, until: CrashLoopBackOff}
  two-containers: {spec: {containers: [{name: second, image: "nginx:1.22"}]}}

  # Images
  pull-always: {main: {imagePullPolicy: Always}}
  pull-never: {main: {image: "absent:1", imagePullPolicy: Never}}
  missing-image: {main: {image: "absent:1"}, until: ImagePullBackOff, alone: true}
  bad-image: {main: {image: "Not:a:name"}}
  missing-pull-secret: {spec: {imagePullSecrets: [{name: absent}]}}
  new-image: {then: [{spec: {containers: [{name: main, image: "nginx:1.22"}]}, until: "restartCount 1"}]}

  # Variables
  fields:
    metadata: {labels: {app: shop}, annotations: {note: "a \"b\"\nc é"}}
    main:
      env:
        - {name: NAME, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
        - {name: SPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: ID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        - {name: LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
        - {name: ABSENT, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['absent']"}}}
        - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
        - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
        - {name: HOST_ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
  resource-fields:
    main:
      env: &amounts
        - {name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}
        - {name: CPU_REQUEST, valueFrom: {resourceFieldRef: {containerName: main, resource: requests.cpu}}}
        - {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
        - {name: MEMORY_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.memory}}}
  keys:
    main:
      env:
        - {name: M, valueFrom: {configMapKeyRef: {name: settings, key: MODE}}}
        - {name: P, valueFrom: {secretKeyRef: {name: login, key: PASSWORD}}}
        - {name: NO_KEY, valueFrom: {configMapKeyRef: {name: settings, key: absent, optional: true}}}
        - {name: NO_SECRET, valueFrom: {secretKeyRef: {name: absent, key: a, optional: true}}}
  all-keys:
    main:
      envFrom:
        - {configMapRef: {name: settings}}
        - {prefix: DB_, secretRef: {name: login}}
        - {configMapRef: {name: absent, optional: true}}
        - {secretRef: {name: absent, optional: true}}
      env: [{name: MODE, value: "$(MODE)-own"}]
  missing-config-map: {main: {env: [{name: M, valueFrom: {configMapKeyRef: {name: absent, key: a}}}]}}
  missing-key: {main: {env: [{name: M, valueFrom: {configMapKeyRef: {name: settings, key: absent}}}]}}
  missing-secret-key: {main: {env: [{name: M, valueFrom: {secretKeyRef: {name: login, key: absent}}}]}}
  missing-secret: {main: {envFrom: [{secretRef: {name: absent}}]}}
  no-links: {spec: {enableServiceLinks: false}}
  file-keys:
    spec:
      volumes: &env-volume [{name: env, emptyDir: {}}]
      initContainers: &env-writer
        - name: write
          args: ["printf '# A note\\n\\nONE=\\0471\\047\\nTWO=\\047a b\\047\\n' > /env/file"]
          volumeMounts: [{name: env, mountPath: /env}]
    main:
      env:
        - {name: A, valueFrom: {fileKeyRef: {volumeName: env, path: file, key: TWO}}}
        - {name: B, valueFrom: {fileKeyRef: {volumeName: env, path: file, key: THREE, optional: true}}}
    alone: true
  missing-file-key:
    spec: {volumes: *env-volume, initContainers: *env-writer}
    main: {env: [{name: A, valueFrom: {fileKeyRef: {volumeName: env, path: file, key: THREE}}}]}

  # Names and the network
  hostname: {spec: {hostname: db, subdomain: web}}
  full-hostname: {spec: {hostname: db, subdomain: web, setHostnameAsFQDN: true}}
  hostname-override: {spec: {hostnameOverride: other.example.com}}
  host-aliases: {spec: {hostAliases: [{ip: 192.0.2.1, hostnames: [a, b.example.com]}, {ip: "2001:db8::1", hostnames: [c]}]}}
  dns-default: {spec: {dnsPolicy: Default}}
  dns-none: {spec: {dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.53], searches: [example.com], options: [{name: edns0}]}}}
  dns-options: {spec: {dnsConfig: {nameservers: [192.0.2.53], searches: [example.com], options: [{name: ndots, value: "2"}]}}}
  dns-too-many: {spec: {dnsConfig: {nameservers: [192.0.2.1, 192.0.2.2, 192.0.2.3]}}}
  host-network: {spec: {hostNetwork: true}}
  host-network-dns: {spec: {hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet, hostAliases: [{ip: 192.0.2.1, hostnames: [a]}]}}
  host-namespaces: {spec: {hostPID: true, hostIPC: true}}
  shared-processes: {spec: {shareProcessNamespace: true}}
  host-port: {main: {ports: [{name: dns, containerPort: 53, hostPort: 5353, hostIP: 127.0.0.1, protocol: UDP}]}, alone: true}
  lookups:
    main:
      args: ["for host in web kubernetes.default.svc absent.cluster.local.; do
        show lookup $host `curl -sv -m 1 $host:1 2>&1 | grep -Eo 'Trying [0-9.]+|resolve host' | head -n 1`; done; idle"]
    until: lookup absent
    alone: true

  # Security
  user: {spec: {securityContext: {runAsUser: 1000, runAsGroup: 3000, runAsNonRoot: true, supplementalGroups: [4000]}}}
  own-user: {main: {securityContext: {runAsUser: 1001, runAsGroup: 1002, runAsNonRoot: true}}}
  only-group: {main: {securityContext: {runAsGroup: 1002}}}
  root-refused: {main: {securityContext: {runAsNonRoot: true}}}
  capabilities: {main: {securityContext: {capabilities: {drop: [ALL], add: [NET_ADMIN]}, allowPrivilegeEscalation: false}}}
  privileged: {main: {securityContext: {privileged: true}}}
  read-only-root: {main: {securityContext: {readOnlyRootFilesystem: true, procMount: Default}}}
  unconfined:
    spec: {securityContext: {seccompProfile: {type: RuntimeDefault}, appArmorProfile: {type: Unconfined}}}
    main: {securityContext: {seccompProfile: {type: Unconfined}, appArmorProfile: {type: Unconfined}}}
  missing-seccomp-profile: {main: {securityContext: {seccompProfile: {type: Localhost, localhostProfile: absent.json}}}}
  sysctl: {spec: {securityContext: {sysctls: [{name: net.ipv4.tcp_keepalive_probes, value: "3"}]}}}
  unsafe-sysctl: {spec: {securityContext: {sysctls: [{name: net.core.somaxconn, value: "100"}]}}}
  strict-groups: {spec: {securityContext: {supplementalGroupsPolicy: Strict}}}
  other-systems:
    spec: {securityContext: {seLinuxOptions: &labels {user: u, role: r, type: t, level: s0}, seLinuxChangePolicy: Recursive, windowsOptions: {}}}
    main:
      securityContext:
        seLinuxOptions: *labels
        windowsOptions: {gmsaCredentialSpec: a, gmsaCredentialSpecName: a, hostProcess: false, runAsUserName: a}
  host-users: {spec: {hostUsers: true, os: {name: linux}}}
  own-users: {spec: {hostUsers: false}}
  account: {spec: {serviceAccountName: robot, serviceAccount: robot}}
  no-token: {spec: {automountServiceAccountToken: false}}

  # Resources
  requests: {main: {resources: {requests: {cpu: 30m, memory: 1Mi, ephemeral-storage: 1Mi}}}}
  limits: {main: {resources: {requests: {cpu: 10m, memory: 1Mi}, limits: {cpu: 900m, memory: 64Mi}}, env: *amounts}}
  guaranteed: {main: {resources: {limits: {cpu: 200m, memory: 32Mi}}}, alone: true}
  pod-resources:
    spec:
      resources: {requests: {cpu: 40m, memory: 2Mi}, limits: {cpu: 500m, memory: 100Mi}}
      volumes: [{name: memory, emptyDir: {medium: Memory}}]
    main: {env: *amounts, volumeMounts: [{name: memory, mountPath: /mnt/memory}]}
  overhead: {spec: {runtimeClassName: heavy-NODE, overhead: {cpu: 10m, memory: 8Mi}}}
  unknown-handler: {spec: {runtimeClassName: unknown-NODE}}
  out-of-memory:
    spec: {restartPolicy: Never}
    main: {resources: {requests: {memory: 1Mi}, limits: {memory: 16Mi}}, args: ["exec awk 'BEGIN { for (s = 1; ; s = s s); }'"]}
    alone: true
  resize:
    main: {resources: &small {requests: {cpu: 10m, memory: 1Mi}, limits: {cpu: 500m, memory: 64Mi}}, args: [follow]}
    then:
      - {resize: {requests: {cpu: 40m, memory: 2Mi}, limits: {cpu: 600m, memory: 96Mi}}, until: cpu quota 60000}
      - {resize: {limits: {cpu: 400m, memory: 48Mi}}, until: cpu quota 40000}
  resize-with-restart:
    main: {resources: *small, resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]}
    then: [{resize: {limits: {memory: 96Mi}}, until: "restartCount 1"}]
  resize-too-large:
    main: {resources: {requests: {cpu: 10m}}}
    then: [{resize: {requests: {cpu: 500}}}, {resize: {requests: {cpu: 20m}}}]
    alone: true

  # The node's admission
  too-much-cpu: {main: {resources: {requests: {cpu: 500}}}}
  too-much-disk: {main: {resources: {requests: {ephemeral-storage: 900Ti}}}}
  unknown-resource: {main: {resources: {limits: {example.com/absent: 1}}}}
  huge-pages: {main: {resources: {limits: {hugepages-2Mi: 200Ti, memory: 1Mi}}}}
  other-node: {spec: {nodeSelector: {disk: none}}}
  other-affinity:
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]}
  windows: {spec: {os: {name: windows}}}
  scheduled:
    spec:
      nodeName: null
      nodeSelector: {kubernetes.io/hostname: NODE, beta.kubernetes.io/os: linux}
      schedulerName: default-scheduler
      preemptionPolicy: PreemptLowerPriority
      priority: 0
      tolerations: [{key: a, operator: Equal, value: b, effect: NoExecute, tolerationSeconds: 5}]
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}]
    alone: true
  # It never starts: the profile depends on the machine, and a kubelet mounts the image only with containerd 2.1.
  gated:
    spec:
      nodeName: null
      schedulingGates: [{name: example.com/wait}]
      securityContext: {appArmorProfile: {type: Localhost, localhostProfile: absent}}
      volumes: [{name: image, image: {reference: "nginx:1.22", pullPolicy: Never}}]
    alone: true
  critical: {spec: {priorityClassName: system-node-critical}, alone: true}

  # Volumes
  empty-directories:
    spec: {volumes: [{name: disk, emptyDir: {}}, {name: small, emptyDir: {medium: Memory, sizeLimit: 8Mi}}]}
    main:
      volumeMounts:
        - {name: disk, mountPath: /mnt/disk}
        - {name: small, mountPath: /mnt/small, readOnly: true, recursiveReadOnly: Disabled}
  sub-paths:
    spec: {volumes: [{name: parts, emptyDir: {medium: Memory}}, {name: map, configMap: {name: settings}}]}
    main:
      env: [{name: PART, value: two}]
      volumeMounts:
        - {name: parts, mountPath: /mnt/one, subPath: a/b}
        - {name: parts, mountPath: /mnt/two, subPathExpr: $(PART)}
        - {name: map, mountPath: /mnt/mode, subPath: MODE}
  missing-sub-path-variable:
    spec: {volumes: [{name: parts, emptyDir: {}}]}
    main: {volumeMounts: [{name: parts, mountPath: /mnt/one, subPathExpr: $(NONE)}]}
  files:
    spec:
      volumes: &files
        - {name: map, configMap: {name: settings}}
        - {name: some, configMap: {name: settings, defaultMode: 256, items: [{key: MODE, path: a/b}, {key: BLOB, path: c, mode: 493}]}}
        - {name: secret, secret: {secretName: login, defaultMode: 288, items: [{key: USER, path: user}]}}
    main:
      volumeMounts: &file-mounts [{name: map, mountPath: /mnt/map}, {name: some, mountPath: /mnt/some}, {name: secret, mountPath: /mnt/secret}]
  group:
    spec:
      securityContext: {fsGroup: 2000, fsGroupChangePolicy: OnRootMismatch, runAsUser: 1000}
      volumes: *files
    main: {volumeMounts: *file-mounts}
  group-of-directories:
    spec: {securityContext: {fsGroup: 2000}, volumes: [{name: disk, emptyDir: {}}, {name: parts, emptyDir: {medium: Memory}}]}
    main: {volumeMounts: [{name: disk, mountPath: /mnt/disk}, {name: parts, mountPath: /mnt/one, subPath: a}]}
  optional-files:
    spec:
      volumes:
        - {name: no-map, configMap: {name: absent, optional: true}}
        - {name: no-key, secret: {secretName: login, optional: true, items: [{key: absent, path: a}]}}
    main: {volumeMounts: [{name: no-map, mountPath: /mnt/no-map}, {name: no-key, mountPath: /mnt/no-key}]}
  missing-files: {spec: {volumes: [{name: v, secret: {secretName: absent}}]}, main: {volumeMounts: &v [{name: v, mountPath: /mnt/v}]}}
  missing-item: {spec: {volumes: [{name: v, configMap: {name: settings, items: [{key: absent, path: a}]}}]}, main: {volumeMounts: *v}}
  unused-volumes: {spec: {volumes: [{name: unused, secret: {secretName: absent}}, {name: socket, hostPath: {path: /absent, type: Socket}}]}}
  downward-files:
    metadata: {labels: {app: shop, tier: ""}}
    spec:
      volumes:
        - name: pod
          downwardAPI:
            defaultMode: 292
            items:
              - {path: labels, fieldRef: {fieldPath: metadata.labels}}
              - {path: limit, mode: 420, resourceFieldRef: {containerName: main, resource: limits.cpu, divisor: 1m}}
    main: {args: [follow], volumeMounts: [{name: pod, mountPath: /mnt/pod}]}
    then: [{metadata: {labels: {app: new}}, until: 'app="new"'}]
  projected:
    spec:
      volumes:
        - name: all
          projected:
            defaultMode: 420
            sources:
              - {configMap: {name: settings, optional: false, items: [{key: MODE, path: mode}]}}
              - {secret: {name: login, optional: false, items: [{key: USER, path: user, mode: 256}]}}
              - {downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
              - {serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}}
    main: {volumeMounts: [{name: all, mountPath: /mnt/all}]}
  host-paths:
    spec:
      volumes:
        - {name: directory, hostPath: {path: /var/lib/CASE-directory, type: DirectoryOrCreate}}
        - {name: file, hostPath: {path: /var/lib/CASE-file, type: FileOrCreate}}
    main: {volumeMounts: [{name: directory, mountPath: /mnt/directory, mountPropagation: HostToContainer}, {name: file, mountPath: /mnt/file}]}
  wrong-host-path: {spec: {volumes: [{name: v, hostPath: {path: /etc/hosts, type: Directory}}]}, main: {volumeMounts: *v}}
  recursive-read-only:
    spec: {volumes: [{name: v, emptyDir: {}}]}
    main: {volumeMounts: [{name: v, mountPath: /mnt/v, readOnly: true, recursiveReadOnly: IfPossible}]}
  claim:
    objects:
      - {kind: PersistentVolume, metadata: {name: CASE-NODE}, spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce],
         storageClassName: CASE-NODE, hostPath: {path: /var/lib/CASE-claim, type: DirectoryOrCreate}}}
      - {kind: PersistentVolumeClaim, metadata: {name: CASE}, spec: &claim {accessModes: [ReadWriteOnce], storageClassName: CASE-NODE,
         resources: {requests: {storage: 1Mi}}}}
    spec: {volumes: [{name: claim, persistentVolumeClaim: {claimName: CASE, readOnly: true}}]}
    main: {volumeMounts: [{name: claim, mountPath: /mnt/claim}]}
  ephemeral-claim:
    objects:
      - {kind: PersistentVolume, metadata: {name: CASE-NODE}, spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce],
         storageClassName: CASE-NODE, hostPath: {path: /var/lib/CASE-claim, type: DirectoryOrCreate}}}
    spec: {nodeName: null, nodeSelector: {kubernetes.io/hostname: NODE}, volumes: [{name: v, ephemeral: {volumeClaimTemplate: {spec: *claim}}}]}
    main: {volumeMounts: *v}
    alone: true
  # Neither node has a driver or `mount.nfs`. `cluster-tests/tests/cluster/cri/` has the volumes that are mounted.
  unmounted-csi: {spec: {volumes: [{name: v, csi: {driver: absent.example.com, fsType: ext4, readOnly: true,
     volumeAttributes: {a: b}, nodePublishSecretRef: {name: login}}}]}, main: {volumeMounts: *v}, alone: true}
  unmounted-nfs: {spec: {volumes: [{name: v, nfs: {server: 127.0.0.1, path: /, readOnly: true}}]}, main: {volumeMounts: *v}, alone: true}
  unmounted-device:
    objects:
      - {kind: PersistentVolume, metadata: {name: CASE-NODE}, spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce],
         storageClassName: CASE-NODE, hostPath: {path: /var/lib/CASE-claim, type: DirectoryOrCreate}}}
      - {kind: PersistentVolumeClaim, metadata: {name: CASE}, spec: *claim}
    spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: CASE}}]}
    main: {volumeDevices: [{name: v, devicePath: /dev/xvda}]}
    alone: true

  # Ends and restarts
  success: {spec: {restartPolicy: OnFailure}, main: {args: [exit 0]}}
  failure: {spec: {restartPolicy: Never}, main: {args: ["echo why > /mnt-message; exit 3"], terminationMessagePath: /mnt-message}}
  message-from-log: {spec: {restartPolicy: Never}, main: {args: ["echo why; exit 3"], terminationMessagePolicy: FallbackToLogsOnError}}
  restart: {main: {args: ["first && exit 0; idle"]}, until: "restartCount 1"}
  crash-loop: {main: {args: [exit 1]}, until: CrashLoopBackOff}
  deadline: {then: [{spec: {activeDeadlineSeconds: 1}, until: phase Failed}]}
  own-policy: {main: {restartPolicy: Never, args: [exit 0]}}
  own-policy-restarts: {spec: {restartPolicy: Never}, main: {restartPolicy: OnFailure, args: ["first && exit 1; exit 0"]}, until: Succeeded}
  restart-rule:
    spec: {restartPolicy: Never}
    main: {restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}], args: ["first && exit 42; exit 1"]}
    until: phase Failed
  restart-rule-not-in:
    main: {restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: NotIn, values: [0]}}], args: ["first && exit 1; exit 0"]}
    until: Succeeded

  # Init containers
  init: {spec: {initContainers: [{name: one, args: [note runs]}, {name: two, args: [note runs]}]}}
  init-waits: {spec: {initContainers: [{name: waits}, {name: later, args: [exit 0]}]}}
  init-fails: {spec: {restartPolicy: Never, initContainers: [{name: fails, args: [exit 1]}, {name: later, args: [exit 0]}]}}
  init-loop: {spec: {initContainers: [{name: fails, args: [exit 1]}]}, until: CrashLoopBackOff}
  init-once: {spec: {initContainers: [{name: fails, restartPolicy: Never, args: [exit 1]}]}}
  init-again: {spec: {restartPolicy: Never, initContainers: [{name: again, restartPolicy: OnFailure, args: ["first && exit 1; exit 0"]}]}, until: phase Running}
  sidecars:
    spec:
      initContainers:
        - {name: proxy, restartPolicy: Always, startupProbe: &up {exec: {command: [test, -e, /trace/proxy.view]}, periodSeconds: 1, timeoutSeconds: 60, failureThreshold: 60}}
        - {name: logger, restartPolicy: Always}
  sidecar-hook:
    spec: {initContainers: [{name: proxy, restartPolicy: Always, lifecycle: {preStop: {exec: {command: [sh, -c, "await() { until grep -q 'main got' /trace/journal; do sleep 0.2; done; }; await; echo proxy drains >> /trace/journal"]}}}}]}
    main: {args: ["stop() { await proxy drains; note ends; exit 0; }; idle"]}
    alone: true
  sidecar-of-job:
    spec: {restartPolicy: Never, initContainers: [{name: proxy, restartPolicy: Always, startupProbe: *up}]}
    main: {args: [exit 0]}
  debugger:
    then: [{ephemeralContainers: [{name: debugger, targetContainerName: main, args: [exit 0]}]}]

  # Probes and hooks
  probes:
    main:
      args: ["exec httpd -f -p 8080 -h /etc"]
      ports: [{name: http, containerPort: 8080}]
      startupProbe: {tcpSocket: {port: http}, periodSeconds: 1, timeoutSeconds: 60, failureThreshold: 60}
      readinessProbe: {httpGet: {port: http, path: /hosts, scheme: HTTP, httpHeaders: [{name: X, value: z}]}, successThreshold: 2, periodSeconds: 1, timeoutSeconds: 60}
    spec: {terminationGracePeriodSeconds: 1}
    alone: true
  probe-variables:
    main:
      env: [{name: WHO, value: app}]
      readinessProbe: {exec: {command: [test, $(WHO), =, app]}, periodSeconds: 2, timeoutSeconds: 60}
    until: Ready.status True
  unready:
    main: {readinessProbe: {exec: {command: [sh, -c, "echo not yet; exit 1"]}, initialDelaySeconds: 1, periodSeconds: 3, timeoutSeconds: 60}}
    unhealthy: true
    until: not yet
  closed-ports:
    main: {readinessProbe: {httpGet: {port: 81, host: 127.0.0.1}, periodSeconds: 3, timeoutSeconds: 60}}
    spec:
      containers:
        - {name: second, readinessProbe: {tcpSocket: {port: 81, host: 127.0.0.1}, periodSeconds: 3, timeoutSeconds: 60}}
        - {name: third, startupProbe: {grpc: {port: 81, service: a}, periodSeconds: 3, failureThreshold: 1000}}
    unhealthy: true
    until: Startup probe failed
    alone: true
  not-alive:
    main:
      args: ["first && : > /tmp/sick; idle"]
      livenessProbe: {exec: {command: [test, "!", -e, /tmp/sick]}, periodSeconds: 2, timeoutSeconds: 60, failureThreshold: 1, terminationGracePeriodSeconds: 20}
    unhealthy: true
    until: restartCount 1
  gates:
    spec: {readinessGates: [{conditionType: example.com/open}]}
    then:
      - {status: {conditions: [{type: example.com/open, status: "False"}]}}
      - {status: {conditions: [{type: example.com/open, status: "True"}]}}
  hooks:
    main:
      lifecycle:
        postStart: {exec: {command: [sh, -c, "echo postStart >> /trace/journal"]}}
        preStop: {exec: {command: [sh, -c, "echo preStop >> /trace/journal"]}}
  failed-hook:
    spec: {restartPolicy: Never}
    main: {lifecycle: {postStart: {exec: {command: [sh, -c, "until [ -e /trace/main.view ]; do sleep 0.2; done; exit 1"]}}}}
    until: FailedPostStartHook
  failed-stop-hook: {main: {lifecycle: {preStop: {httpGet: {port: 81}}}}}
  tcp-hook: {main: {lifecycle: {preStop: {tcpSocket: {port: 81}}}}}
  sleep-hook: {main: {lifecycle: {preStop: {sleep: {seconds: 1}}}}}
  stop-signal: {spec: {os: {name: linux}}, main: {lifecycle: {stopSignal: SIGUSR1}}}
  ignored-signal: {spec: {terminationGracePeriodSeconds: 3}, main: {args: ["stop() { :; }; idle"]}}
